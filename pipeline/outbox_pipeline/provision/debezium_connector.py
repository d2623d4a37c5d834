"""Compare the Debezium connector in Kafka Connect with the definition, and register its configuration.

`client.config` returns the definition's values for the properties in `connect.preserve`, so that they compare
as equal. `client.to_store` converts them back to the form that Connect stores.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

from confluent_kafka import KafkaError, KafkaException
from confluent_kafka.admin import (
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    ResourcePatternType,
    ResourceType,
)

from outbox_connectors import checks
from outbox_connectors.connector.harmless_values import shown_config
from outbox_connectors.connector.profile import render
from outbox_connectors.connector.versions import PROVISIONING
from outbox_connectors.definition import Definition, ManagedBy
from outbox_connectors.errors import Failed, OutboxError, Unreachable
from outbox_connectors.findings import Finding
from outbox_connectors.shared.kafka.kafka_refusals import missing_acl
from outbox_connectors.shared.text.shell import outboxctl, sentence
from outbox_pipeline.connect import offsets, restart_guard
from outbox_pipeline.connect.client import (
    DELETED_BY_ANOTHER,
    OWNED_BY_ANOTHER,
    ConnectClient,
    ConnectorStatus,
    FieldError,
)
from outbox_pipeline.connect.new_topics import with_replicas
from outbox_pipeline.connect.registration import (
    await_restart,
    differences,
    foreign,
    is_working,
    require_debezium,
)
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.provision import external_connector
from outbox_pipeline.servers import Connection, postgres, time_limits
from outbox_pipeline.servers.kafka import open_administrator
from outbox_pipeline.servers.plan import ChangeKind, FieldChange, ObjectPlan, State, blocked
from outbox_pipeline.servers.postgres.positions import never_started

KIND = external_connector.KIND
ABSENT = "absent"

COMMIT_RESOURCE = sentence(
    "give the Kubernetes operator the output of {}, then run {} again",
    outboxctl("render --format kafkaconnector"),
    outboxctl("apply"),
)

HALTED = ("PAUSED", "STOPPED")

# If one of these differs, the connector reads a different source, and its stored offset is not valid.
_IDENTITY = ("connector.class", "database.dbname", "slot.name")
_ENABLE_EXACTLY_ONCE: Final = (
    "set exactly.once.source.support=preparing on every worker and restart the workers. Then set it to "
    "enabled and restart them again. Alternatively, remove connect.exactly_once"
)
_EXACTLY_ONCE: Final = "exactly.once.support"
_KAFKA_CLIENTS: Final = ("admin.override.", "consumer.override.", "producer.override.")
_LEADER: Final = "connect-cluster-"


def plan(
    live: Mapping[str, str] | None, status: ConnectorStatus | None, wanted: Mapping[str, str], name: str
) -> ObjectPlan:
    """Compare a connector's live configuration with the wanted one, and return its plan. Performs no I/O.

    The plan masks secret values.
    """
    statement = json.dumps(shown_config(wanted), indent=2)
    if live is None:
        return ObjectPlan(KIND, name, State.MISSING, statement=statement)

    changes = tuple(_changes(live, wanted))
    source_changes = [change for change in changes if change.subject in _IDENTITY]
    if source_changes:
        first = source_changes[0]
        return blocked(
            KIND,
            name,
            f"reads a different source: {first.field} is {first.have}, expected {first.want}",
            "choose another connect.connector: the existing connector of that name may belong to another "
            "pipeline",
            changes=changes,
        )

    if status is not None and status.state in HALTED:
        return blocked(
            KIND,
            name,
            f"is {status.state} at a user's request",
            str(outboxctl("connectors resume {}", name)),
            changes=(*changes, FieldChange("state", status.state, "RUNNING", ChangeKind.CONNECTOR_STATE)),
        )

    if status is not None and status.failed:
        changes = (*changes, FieldChange("state", f"FAILED: {status.trace_line}", "RUNNING"))
    if not changes:
        return ObjectPlan(KIND, name, State.PRESENT)
    return ObjectPlan(KIND, name, State.DIFFERENT, changes=changes, statement=statement)


def halted(planned: ObjectPlan) -> bool:
    """Return whether `planned` describes a connector that somebody has paused or stopped."""
    return planned.kind == KIND and any(
        change.kind is ChangeKind.CONNECTOR_STATE and change.have in HALTED for change in planned.changes
    )


def differs_in_database(planned: ObjectPlan) -> bool:
    """Return whether the connector's source differs only in the database name."""
    return {change.subject for change in planned.changes if change.subject in _IDENTITY} == {
        "database.dbname"
    }


def is_left_to_operator(definition: Definition, kind: str = KIND) -> bool:
    """Return whether objects of type `kind` are created by a Kubernetes operator or an external service."""
    return kind == KIND and definition.connect.managed_by is not ManagedBy.OUTBOXCTL


def compare(pipeline: Pipeline) -> ObjectPlan:
    """Read the connector and compare it with the definition. Raises Unreachable if no worker responds.

    Without Connect's API, only PostgreSQL is queried. The connector is present if its slot is in use.
    """
    client, definition = pipeline.client, pipeline.definition
    if not definition.connect.has_api:
        return external_connector.compare(pipeline)

    name = definition.connect.connector
    version = client.debezium_version()
    if version is None:
        return blocked(
            KIND,
            name,
            f"{client.where} has no Debezium PostgreSQL connector installed",
            "unpack debezium-connector-postgres into a folder under plugin.path, then restart the worker",
        )

    live, major = client.config(name), postgres.server_major(pipeline.conn)
    wanted = render(with_replicas(definition, live), debezium=version, postgres_major=major)
    status = None if live is None else client.status(name)
    planned = plan(live, status, wanted, name)

    if wanted.get(_EXACTLY_ONCE, "").lower() == "required":
        if complaint := _why_not_exactly_once(client, wanted):
            return blocked(KIND, name, complaint, _ENABLE_EXACTLY_ONCE)
        if planned.state is not State.PRESENT or status is None or not is_working(status):
            planned = replace(planned, warnings=_check_acls(definition))

    if is_left_to_operator(definition) and planned.state is not State.PRESENT:
        return replace(planned, remedy=str(COMMIT_RESOURCE))
    if planned.state is State.DIFFERENT and live is not None and status is not None and is_working(status):
        return _block_if_foreign(planned, foreign(live, wanted, definition))
    return planned


def refuse_old_versions(pipeline: Pipeline) -> None:
    """Raise Unsupported if Debezium or Kafka Connect is too old for provisioning and recovery."""
    if pipeline.definition.connect.has_api:
        pipeline.client.refuse_below(PROVISIONING)


def check_versions(client: ConnectClient, definition: Definition) -> list[Finding]:
    """Return a warning if Kafka Connect or Debezium is too old, or if Debezium is known to lose rows.

    There is at most one warning. `plan`, `doctor` and `adopt` show it.
    """
    if not definition.connect.has_api:
        return []
    return checks.releases(
        debezium=client.debezium_version(),
        connect=client.connect_version(),
        has_outbox=definition.ownership.has_outbox,
    )


def compare_registered(pipeline: Pipeline) -> ObjectPlan:
    """Check that the connector still has the configuration that `register` just set, and return its plan.

    Raises Failed if another client has deleted or reconfigured the connector in the meantime.
    """
    wanted = fetch_wanted_config(pipeline)
    return plan(refuse_undone(pipeline, wanted), None, wanted, pipeline.connector)


def _block_if_foreign(planned: ObjectPlan, keys: Sequence[str]) -> ObjectPlan:
    """Mark the plan as blocked if it would change what a working connector reads or writes.

    `outboxctl apply` refuses a blocked plan, which protects connectors that were not created from this
    definition.
    """
    if not keys:
        return planned

    others = f" and {len(keys) - 1} more properties" if len(keys) > 1 else ""
    return replace(
        planned,
        state=State.BLOCKED,
        why=f"works, but was not created from this definition: changing {keys[0]}{others} would change "
        "its source or its records",
        remedy=f"compare: {outboxctl('connectors register {} --dry-run', planned.name)}; "
        "to replace the configuration, use --accept-change instead of --dry-run (the old one is saved)",
        guarded=True,
    )


def check(pipeline: Pipeline, *, logs_in: bool) -> None:
    """Raise an error if `register` would fail. Changes nothing.

    To validate the configuration, Connect logs in to the database with the connector's role. If that role is
    not ready yet, pass `logs_in=False` to skip the validation. Raises Refused if updating the connector would
    restart it at a moment when that could lose rows. Raises Failed if Kafka Connect finds the configuration
    invalid.
    """
    client, definition = pipeline.client, pipeline.definition
    if is_left_to_operator(definition):
        return

    name, wanted = pipeline.connector, fetch_wanted_config(pipeline)
    live = client.config(name)
    status = client.status(name) if live is not None else None

    will_register = live is None or any(_changes(live, wanted)) or (status is not None and status.failed)
    if will_register and logs_in:
        _refuse_invalid(pipeline, client.to_store(name, wanted))

    if live is not None and status is not None and status.state == "RUNNING" and any(_changes(live, wanted)):
        restart_guard.protect_offset(client, name, "apply", partial(_connect_as_admin, definition))


def check_start(pipeline: Pipeline) -> None:
    """Raise Refused if it is unsafe for `apply` to start or restart the existing connector.

    The slot need not exist yet, because `apply` creates it before the connector starts.
    """
    client, definition = pipeline.client, pipeline.definition
    name = definition.connect.connector
    if not definition.connect.has_api:
        external_connector.check_start(pipeline)  # refuses if the slot has existed and is gone
    if is_left_to_operator(definition) or compare(pipeline).state is not State.DIFFERENT:
        return

    restart_guard.protect_slot(client, name, "apply")  # refuses if the task drops its slot when it stops
    _check_positions(pipeline)


def check_restart(pipeline: Pipeline) -> None:
    """Raise Refused if it is unsafe for `apply` to restart a working connector that needs no update."""
    connect = partial(_connect_as_admin, pipeline.definition)
    restart_guard.protect(pipeline.client, pipeline.connector, "apply", connect)
    _check_positions(pipeline)


def _check_positions(pipeline: Pipeline) -> None:
    positions = _read_positions_before_update(pipeline)
    if not never_started(offsets.state_of(positions)):
        offsets.refuse_unsafe_start("apply", positions, may_force=False)


def _read_positions_before_update(pipeline: Pipeline) -> offsets.Positions:
    """Read the slot and the stored offset before an update.

    Kafka Connect reads the offset with the connector's Kafka settings, so the read fails if the credentials
    are wrong. If the read fails and the update changes those settings, only the slot is read.
    """
    live = pipeline.client.config(pipeline.connector) or {}
    try:
        return pipeline.read_positions(live)
    except (Failed, Unreachable) as error:
        changes = _changes(live, fetch_wanted_config(pipeline))
        if not any(change.subject.startswith(_KAFKA_CLIENTS) for change in changes):
            raise
        pipeline.on_progress(
            f"warning: connector {pipeline.connector}: only its slot is checked before the update, because "
            f"its stored offset cannot be read with its current Kafka settings: {error.problem}"
        )
        return replace(pipeline.read_positions(None), offset_known=False)


def register(pipeline: Pipeline, *, start: bool = True) -> None:
    """Create or update the connector, and restart the connector or its tasks if they are FAILED.

    Without `start`, a new connector is created in the state STOPPED.

    Does not wait for the task to start. Raises Failed, without changing anything, if Kafka Connect rejects
    the configuration. Raises Refused if the connector exists and a restart could lose rows now, even if its
    configuration is unchanged.
    """
    client, definition = pipeline.client, pipeline.definition
    name, wanted = pipeline.connector, fetch_wanted_config(pipeline)
    _refuse_invalid(pipeline, client.to_store(name, wanted))

    live = client.config(name)
    if live is None and not start:
        client.create(name, client.to_store(name, wanted), "STOPPED")
        return
    if live is None:
        client.put_config(name, client.to_store(name, wanted))
        return

    # Connect restarts the task whenever its configuration changes.
    restart_guard.protect(client, name, "apply", partial(_connect_as_admin, definition))
    if any(_changes(live, wanted)):
        client.put_config(name, client.to_store(name, wanted))

    status = client.status(name)
    if status is not None and status.failed:
        client.restart(name, only_failed=True)
        await_restart(client, name)  # waits up to 5 s for FAILED to go away; no error if it stays


def fetch_wanted_config(pipeline: Pipeline) -> dict[str, str]:
    """Render the connector configuration for the Debezium version installed on the worker.

    Raises Failed if Debezium is not installed.
    """
    return render(
        with_replicas(pipeline.definition, pipeline.client.config(pipeline.connector)),
        debezium=require_debezium(pipeline.client),
        postgres_major=postgres.server_major(pipeline.conn),
    )


def refuse_undone(pipeline: Pipeline, wanted: Mapping[str, str]) -> dict[str, str]:
    """Check that the connector's live configuration still matches `wanted`, and return it.

    Raises Failed if another client deleted the connector or replaced its configuration since `register`.
    """
    name = pipeline.connector
    live = pipeline.client.config(name)
    if live is None:
        raise Failed(DELETED_BY_ANOTHER, where=f"connector {name}", remedy=str(OWNED_BY_ANOTHER))

    changes = _changes(live, wanted)
    if changes:
        first = changes[0]
        more = f" (and {len(changes) - 1} more)" if len(changes) > 1 else ""
        raise Failed(
            "its configuration was replaced by another client after apply: "
            f"{first.field} is {first.have}, expected {first.want}{more}",
            where=f"connector {name}",
            remedy=str(OWNED_BY_ANOTHER),
        )
    return live


def _connect_as_admin(definition: Definition, database: str) -> Connection:
    return postgres.open_admin_session(definition.postgres.admin, database)


def _changes(live: Mapping[str, str], wanted: Mapping[str, str]) -> tuple[FieldChange, ...]:
    changes = []
    for difference in differences(live, wanted):
        have = ABSENT if difference.have is None else difference.have
        want = ABSENT if difference.want is None else difference.want
        changes.append(FieldChange.of_property(difference.field, have, want))
    return tuple(changes)


def rejects_password(complaint: FieldError) -> bool:
    """Return whether a validation error from Connect means that PostgreSQL rejected the password."""
    return "password authentication failed" in complaint.message


def refuse_wrong_password(definition: Definition, complaints: Sequence[FieldError]) -> None:
    """Raise Failed, with a remedy, if Connect's validation shows that PostgreSQL rejected the password."""
    login = definition.postgres.connector
    for complaint in complaints:
        if rejects_password(complaint):
            raise Failed(
                f"Kafka Connect cannot log in as {login.user}, so the task fails when it next connects: "
                f"{complaint.message}",
                where=f"connector {definition.connect.connector}",
                remedy="set postgres.connector.role_password to the workers' password (apply sets it on the "
                "role if it runs as a superuser), or give the workers the role's password. Then run "
                + str(outboxctl("apply").with_options(definition.selected_by)),
            )


def _refuse_invalid(pipeline: Pipeline, wanted: Mapping[str, str]) -> None:
    client = pipeline.client
    complaints = client.validate(wanted)
    refuse_wrong_password(pipeline.definition, complaints)
    if complaints:
        first = complaints[0]
        more = f" (and {len(complaints) - 1} more)" if len(complaints) > 1 else ""
        raise Failed(
            f"Connect rejects {first.field}: {first.message}{more}",
            where=client.where,
            remedy="correct the definition; nothing was registered",
        )


def _why_not_exactly_once(client: ConnectClient, config: Mapping[str, str]) -> str | None:
    """Return why the worker cannot deliver exactly once; "" if it can. Does not log in to the database."""
    errors = client.validate({key: config[key] for key in ("connector.class", _EXACTLY_ONCE)})
    for error in errors:
        if error.field == _EXACTLY_ONCE:
            return f"needs exactly-once: {error.message.rstrip('.')}"
    return ""


def _check_acls(definition: Definition) -> tuple[str, ...]:
    """Return a warning if Kafka's ACLs do not cover the task's transactional id, or cannot be read.

    There is no warning if the Connect leader has no ACL either, because the workers must then be super users.
    """
    anything: Any = None  # as documented; the library's annotation allows only text
    allowed = AclBindingFilter(
        *(ResourceType.TRANSACTIONAL_ID, anything, ResourcePatternType.ANY, anything, anything),
        *(AclOperation.ANY, AclPermissionType.ALLOW),
    )

    admin = open_administrator(definition.kafka)
    try:
        admin.read_metadata(time_limits.KAFKA_ADMIN)  # describe_cluster crashes unless a broker is listed
        # Without this right, librdkafka 2.16 reports an empty list instead of an error.
        cluster = admin.client.describe_cluster(include_authorized_operations=True)
        if AclOperation.DESCRIBE not in (
            admin.wait(cluster, time_limits.KAFKA_ADMIN).authorized_operations or ()
        ):
            raise missing_acl("DESCRIBE", "the cluster", admin.servers)
        acls = admin.wait(admin.client.describe_acls(allowed), time_limits.KAFKA_ADMIN)
    except (OutboxError, KafkaException) as error:
        if isinstance(error, KafkaException) and error.args[0].code() == KafkaError.SECURITY_DISABLED:
            return ()
        return (f"the ACL for the connector's transactional id was not checked: {error}",)

    writable = [
        acl.name + ("*" if acl.resource_pattern_type is ResourcePatternType.PREFIXED else "")
        for acl in acls
        if AclOperation(acl.operation) in (AclOperation.WRITE, AclOperation.ALL)
    ]
    name = forbidden_id(writable, definition.connect.connector)
    return (f"no ACL allows WRITE on transactional id {name}: the task will fail at startup",) if name else ()


def forbidden_id(writable: Collection[str], connector: str) -> str:
    """Return the task's transactional id if `writable` does not cover it, or else an empty string.

    An entry of `writable` that ends with * is a prefix. The task's id is `GROUP-CONNECTOR-0`, where GROUP is
    the workers' group.id (Kafka documentation, "Exactly-once support"). GROUP is taken from the ACL for the
    leader's id, `connect-cluster-GROUP`. If there is no such ACL, the workers are assumed to be super users.
    """
    prefixes = tuple({name[:-1] for name in writable if name.endswith("*")})
    groups = [name.removeprefix(_LEADER).rstrip("*") for name in writable if name.startswith(_LEADER)]
    if any(name.endswith(f"-{connector}-0") for name in writable):
        return ""
    if "" in groups:  # `connect-cluster-*`: any other prefix may be the group
        return "" if len(prefixes) > 1 else f"GROUP-{connector}-0"

    ids = sorted(f"{group}-{connector}-0" for group in groups)
    if not ids or any(task_id.startswith(prefixes) for task_id in ids):
        return ""
    return ids[0]

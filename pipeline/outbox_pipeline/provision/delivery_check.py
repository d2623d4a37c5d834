"""Check that a pipeline really delivers events.

The connector's task must stay RUNNING, the replication slot must be in use, and a canary must reach Kafka.

The RUNNING state alone proves nothing. A task can stay RUNNING for half an hour, or indefinitely, even if the
slot is lost, the role lacks privileges, or the table is missing from the publication (measured on Debezium
3.7.0.Final).
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass

from outbox_connectors.connector.ownership import has_heartbeat_table
from outbox_connectors.definition import Definition
from outbox_connectors.errors import AccessDenied, Failed
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.connect import canary
from outbox_pipeline.connect.client import ConnectorStatus
from outbox_pipeline.connect.registration import is_working
from outbox_pipeline.connect.transport import NoConnectApi, ReadOnlyConnect
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.provision import debezium_connector, roles
from outbox_pipeline.servers import time_limits
from outbox_pipeline.servers.plan import Plan, State
from outbox_pipeline.servers.postgres import catalog
from outbox_pipeline.servers.state import gap_table

STEADY_SECONDS = 15.0
TIMEOUT_SECONDS = 120.0
POLL_SECONDS = 0.5


@dataclass(frozen=True, slots=True)
class DeliveryCheck:
    """The timings of a successful delivery check."""

    # How long the wait for stable tasks took. None: an external connector, whose task cannot be seen.
    steady_seconds: float | None
    canary_seconds: float | None  # None: an adopted connector that captures no canary


def has_changed_password(definition: Definition, done: Plan) -> bool:
    """Return whether applying `done` has replaced the password of the connector's role."""
    for planned in done.objects:
        if (planned.kind, planned.name) == (roles.KIND, definition.postgres.connector.user):
            return roles.replaces_password(planned)
    return False


def check_login(pipeline: Pipeline, done: Plan) -> None:
    """Check that Kafka Connect can still log in to the database after `done` was applied, or raise Failed.

    A running task does not prove that its password is valid, because open sessions survive a password change.
    If Connect cannot run the check, Failed is raised only if `done` changed the password.
    """
    shard, client = pipeline.shards[0], pipeline.client  # all shards have one login
    where = f"connector {shard.connector}"
    try:
        complaints = client.validate(client.stored_config(shard.connector) or {})
    except (NoConnectApi, ReadOnlyConnect, AccessDenied) as error:
        if not has_changed_password(pipeline.definition, done):
            return
        raise Failed(
            f"role {pipeline.definition.postgres.connector.user} has a new password, but outboxctl cannot "
            "check that Kafka Connect can log in with it",
            where=where,
            remedy=f"give the connector that password and restart it, then run {outboxctl('apply')} again",
        ) from error

    debezium_connector.refuse_wrong_password(shard.definition, complaints)
    for complaint in complaints:
        if complaint.field.startswith("database."):
            raise Failed(
                f"Kafka Connect cannot log in, so the task fails when it next connects: {complaint.message}",
                where=where,
                remedy=f"fix the cause, then run {outboxctl('apply')} again",
            )


def check_after_apply(pipeline: Pipeline, done: Plan) -> DeliveryCheck:
    """Check delivery after `done` was applied. If nothing changed, skip the wait for a stable task."""
    if not pipeline.definition.connect.has_api:
        return check_delivery(pipeline)

    if all(planned.state is State.PRESENT for planned in done.objects):
        pipeline.on_progress("waiting until the task runs")
        return check_delivery(pipeline, steady_seconds=0.0)

    pipeline.on_progress(f"waiting until the task runs for {STEADY_SECONDS:.0f} s without interruption")
    return check_delivery(pipeline, steady_seconds=STEADY_SECONDS)


def check_delivery(
    pipeline: Pipeline,
    *,
    steady_seconds: float = STEADY_SECONDS,
    timeout_seconds: float = TIMEOUT_SECONDS,
) -> DeliveryCheck:
    """Wait until the connector's task is stable, then verify that a canary message reaches Kafka.

    A task is stable once it has held the slot for `steady_seconds` without reconnecting. With several shards,
    all tasks must be stable at the same time, and the highest canary latency is returned.

    Each canary then has a separate timeout of CANARY_AFTER_APPLY seconds. An external connector's task cannot
    be observed, so only the canary is checked. A pipeline without a heartbeat table gets no canary. If its
    connector is also external, the function succeeds without checking anything.

    Raises Failed immediately if a task is FAILED, or if another client, such as a Kubernetes operator, has
    deleted or reconfigured the connector. Also raises Failed, with the last observed state, if a task is not
    stable after `timeout_seconds`.
    """
    if not pipeline.definition.connect.has_api:
        return _check_canary_alone(pipeline)

    started = time.monotonic()
    shards = [(shard, debezium_connector.fetch_wanted_config(shard)) for shard in pipeline.shards]
    since: dict[tuple[str, int], float] = {}  # when each session of a slot was first seen
    for _ in time_limits.poll(
        timeout_seconds, POLL_SECONDS, "the task to hold its slot", pipeline.on_progress
    ):
        before = since
        since = {}
        failure: Failed | None = None
        for shard, wanted in shards:
            debezium_connector.refuse_undone(shard, wanted)
            status = shard.client.status(shard.connector)
            _refuse_failed(status, shard)

            # A task that reconnects can stay RUNNING, but its slot then has another pid.
            slot = catalog.read_slot(shard.conn, shard.slot)
            if slot is not None and slot.active_pid is not None and status and is_working(status):
                session = (shard.slot, slot.active_pid)
                since[session] = before.get(session, time.monotonic())
                if session in before and time.monotonic() - since[session] >= steady_seconds:
                    continue
            failure = failure or _not_steady(status, slot, shard, timeout_seconds)

        if failure is None:
            break

    if failure is not None:
        raise failure

    seconds = time.monotonic() - started
    if not has_heartbeat_table(pipeline.definition):
        return DeliveryCheck(seconds, None)
    return DeliveryCheck(seconds, max(_send_timed_canary(shard, wanted) for shard, wanted in shards))


def _check_canary_alone(pipeline: Pipeline) -> DeliveryCheck:
    if not has_heartbeat_table(pipeline.definition):
        return DeliveryCheck(None, None)
    arrivals = [send_canary(shard, time_limits.CANARY_AFTER_APPLY) for shard in pipeline.shards]
    return DeliveryCheck(None, max(arrival.seconds for arrival in arrivals))


def send_canary(shard: Pipeline, seconds: float = time_limits.CANARY_AFTER_START) -> canary.CanaryArrival:
    """Commit a canary for one connector, and wait up to `seconds` for it to arrive in Kafka.

    Raises Failed if the canary does not arrive. If a canary could block the connector, nothing is sent and
    Refused is raised.
    """
    diverged = gap_table.read_diverged_offsets(shard.conn, shard.definition)
    return canary.send_and_wait(
        shard.conn,
        shard.definition,
        timeout_seconds=seconds,
        diverged=diverged,
        on_progress=shard.on_progress,
    )


def _send_timed_canary(shard: Pipeline, wanted: Mapping[str, str]) -> float:
    try:
        return send_canary(shard, time_limits.CANARY_AFTER_APPLY).seconds
    finally:  # if the connector was deleted, report that rather than the missing canary
        debezium_connector.refuse_undone(shard, wanted)


def _refuse_failed(status: ConnectorStatus | None, shard: Pipeline) -> None:
    if status is not None and status.failed:
        raise Failed(
            f"FAILED: {status.trace_line}",
            where=f"connector {shard.connector}",
            remedy=f"fix the cause, then run {outboxctl('apply')} again",
        )


def _not_steady(
    status: ConnectorStatus | None, slot: catalog.Slot | None, shard: Pipeline, seconds: float
) -> Failed:
    if status is None:
        state = "not registered"
    else:
        tasks = ", ".join(task.state for task in status.tasks)
        state = f"{status.state}, task {tasks or 'not started'}"

    if slot is None:
        use = "missing"
    elif slot.active:
        use = "in use"
    else:
        use = "not in use"

    return Failed(
        f"was not running steadily after {seconds:.0f} s: {state}, slot {shard.slot} {use}",
        where=f"connector {shard.connector}",
        remedy=f"see the log of the Connect worker; {outboxctl('doctor')} checks for known problems",
    )

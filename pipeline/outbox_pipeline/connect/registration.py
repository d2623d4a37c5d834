"""Register a connector: validate its configuration, assess the changes, and monitor its startup.

The relay, replay, recover and switch commands write to Kafka themselves, in the format that the definition
specifies. If the connector used a different format, the same event could appear with two keys, in two
partitions and in two formats.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from outbox_connectors.connector import changes, wire_form
from outbox_connectors.connector.config_view import FILTER_LISTS, View, passes_filters
from outbox_connectors.connector.harmless_values import shown_name, shown_values
from outbox_connectors.connector.profile import render_for_oldest
from outbox_connectors.connector.versions import Version
from outbox_connectors.connector.wire_form import deviations
from outbox_connectors.definition import Definition
from outbox_connectors.errors import AccessDenied, Failed, LoginFailed, Refused, Unreachable
from outbox_connectors.findings import Finding, FindingKind, Severity
from outbox_connectors.shared.service import backoff
from outbox_connectors.shared.text import masking
from outbox_connectors.shared.text.formatting import OnProgress
from outbox_connectors.shared.text.masking import Secret
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.connect.client import ConnectClient, ConnectorStatus, FieldError
from outbox_pipeline.connect.source_server import is_same_server
from outbox_pipeline.servers.postgres.positions import publication_of

POLL_SECONDS = 0.5
RESTART_SECONDS = 5.0  # time allowed for a restart to appear in Connect's status
# Most mistakes that pass Connect's validation fail the task within 0.3 to 12 s (Debezium 3.7.0.Final).
SETTLED_SECONDS: Final = 15.0
_FAILS_EVERY_ROW: Final = ("missing_column", "column_type", "no_predicate")
# Warnings caused by ordinary tuning or by a table's setup. They must not block an update.
_OF_TUNING: Final = ("heartbeat_too_often", "snapshot_threads", "no_row_trigger")


@dataclass(frozen=True, slots=True)
class Difference:
    """A property that differs between two configurations. A value of None means that it is not set."""

    field: str
    have: str | None
    want: str | None


def differences(have: Mapping[str, str], want: Mapping[str, str]) -> tuple[Difference, ...]:
    """Return the properties that differ between two configurations, in alphabetical order.

    Ignores `name`, which Connect adds to a stored configuration. A value that is not known to be harmless is
    masked as `***`; a reference such as `${env:PASSWORD}` is shown.
    """
    fields = sorted({*have, *want} - {"name"})
    before, after = shown_values(have), shown_values(want)
    return tuple(
        Difference(shown_name(field), before.get(field), after.get(field))
        for field in fields
        if have.get(field) != want.get(field)
    )


def fingerprint(config: Mapping[str, str]) -> str:
    """Return a hash that identifies a configuration in `register --replaces`. Excludes known secrets."""
    masked = {key: masking.without_secret(key, value) for key, value in config.items() if key != "name"}
    return hashlib.sha256(json.dumps(masked, sort_keys=True).encode()).hexdigest()[:8]


@dataclass(frozen=True, slots=True)
class CheckedConfig:
    """A configuration, and the problems that our own checks found in it."""

    config: Mapping[str, str] = dataclasses.field(repr=False)
    findings: tuple[Finding, ...] = ()


@dataclass(frozen=True, slots=True)
class Registration:
    """A plan for creating or updating a connector, with the results of validating its configuration."""

    name: str
    config: Mapping[str, str] = dataclasses.field(repr=False)
    live: Mapping[str, str] | None = dataclasses.field(repr=False)  # None: no such connector, or not asked
    errors: tuple[FieldError, ...]  # with any of these, Connect refuses the configuration
    findings: tuple[Finding, ...]  # from our own checks: mistakes that Connect's validation does not find
    objections: tuple[str, ...] = ()  # what the action would do that the user has to accept
    has_failed: bool = False  # the live connector or its task is FAILED
    has_run: bool = True  # False: it has failed before it stored an offset or wrote a record
    undo_needs_consent: bool = False  # reverting to `live` would also need the user's consent
    login: Secret | None = None  # a libpq conninfo for the database that the stored offset belongs to

    @property
    def changes(self) -> tuple[Difference, ...]:
        return differences(self.live or {}, self.config)

    @property
    def action(self) -> str:
        """The required action: `create`, `update`, `restart` (unchanged but failed) or `none`."""
        if self.live is None:
            return "create"
        if self.changes:
            return "update"
        return "restart" if self.has_failed else "none"


def require_debezium(client: ConnectClient) -> Version:
    """Return the version of Debezium's PostgreSQL connector on the worker. Raises Failed if there is none."""
    version = client.debezium_version()
    if version is None:
        raise Failed(
            "Debezium's PostgreSQL connector is not installed",
            where=client.where,
            remedy="put it in a separate folder under the worker's plugin.path and restart the worker",
        )
    return version


def validate(client: ConnectClient, name: str, config: Mapping[str, str]) -> tuple[FieldError, ...]:
    """Have Connect validate a configuration, which makes Debezium log in to its database."""
    try:
        return client.validate({**config, "name": name})
    except Failed as error:  # as for a ${file:...} reference to a file that the worker lacks
        return (FieldError("config", error.problem),)


def is_working(status: ConnectorStatus) -> bool:
    """Return whether a connector and all of its tasks are RUNNING."""
    states = {status.state, *(task.state for task in status.tasks)}
    return bool(status.tasks) and states == {"RUNNING"}


def foreign(live: Mapping[str, str], wanted: Mapping[str, str], definition: Definition) -> tuple[str, ...]:
    """List the properties that indicate that a connector belongs to another application. No I/O.

    Such a connector reads a different source or tables, or writes a different format than `definition`.
    """
    keys = [*changes.source_changes(live, wanted), "publication.name"]

    if definition.ownership.our_connector:
        reads_our_table = View(live).tables == View(wanted).tables
    else:
        reads_our_table = passes_filters(live, str(definition.outbox.table))
    if not reads_our_table:
        keys.append("table.include.list")

    keys += [deviation.key for deviation in deviations(live, definition)]
    return tuple(dict.fromkeys(shown_name(key) for key in keys if live.get(key) != wanted.get(key)))


def objections(
    live: CheckedConfig,
    wanted: CheckedConfig,
    tables: Sequence[str] | None = None,
    *,
    is_other_server: bool = False,
    has_run: bool = True,
) -> tuple[str, ...]:
    """List the effects of an update that require the user's consent. Performs no I/O.

    Each entry completes the sentence "The update would ...". `tables` lists the tables of the database, if
    known. If `has_run` is False, no offset or consumer depends on the configuration yet, so only newly
    introduced problems are listed.
    """
    added = [
        f"introduce a problem: {finding.cause}" for finding in _only_in(wanted, live) if _is_grave(finding)
    ]
    if not has_run:
        return tuple(added)

    reasons = []
    if keys := changes.source_changes(live.config, wanted.config):
        reasons.append(f"point the stored offset at another source ({', '.join(keys)})")
    elif publication_of(live.config) != publication_of(wanted.config):
        reasons.append(
            "change publication.name, so WAL from before that publication would cause an error or be skipped"
        )
    if is_other_server:
        old, new = changes.server_of(live.config), changes.server_of(wanted.config)
        reasons.append(f"point the stored offset at {new}, which may not be the same server as {old}")

    # If a property made every row fail, no consumer can depend on the format that it specified.
    mended: set[str] = set()
    for finding in _only_in(live, wanted):
        if finding.code in _FAILS_EVERY_ROW and _is_grave(finding):
            mended.update(finding.assumes)  # the names of the properties on which the finding rests
    format_keys = changes.format_changes(live.config, wanted.config, tables)
    if keys := [shown_name(key) for key in format_keys if key not in mended]:
        reasons.append(f"change the format of its records ({', '.join(keys)})")

    return (*reasons, *added)


def _only_in(checked: CheckedConfig, other: CheckedConfig) -> list[Finding]:
    known = {fault for finding in other.findings for fault in _faults(finding)}
    return [finding for finding in checked.findings if not _faults(finding) <= known]


def _faults(finding: Finding) -> set[tuple[object, ...]]:
    """Split a finding into one entry per table, because its `cause` lists only the first few tables."""
    tables = finding.evidence.get("tables")
    subjects = tables if tables and isinstance(tables, list) else [finding.cause]
    return {(finding.code, finding.severity, finding.kind, subject) for subject in subjects}


def _is_grave(finding: Finding) -> bool:
    """Return whether a problem can stop the connector or lose events, even if only after another failure."""
    can_lose = finding.kind is FindingKind.LOSES_EVENTS and finding.code not in _OF_TUNING
    can_stop = finding.kind is FindingKind.STOPS and finding.code in _FAILS_EVERY_ROW
    return can_lose or can_stop or finding.severity is Severity.CRITICAL


def contend_for_publication(first: Mapping[str, str], second: Mapping[str, str]) -> bool:
    """Return whether one of two connectors may remove the other's tables from a shared publication."""
    if publication_of(first) is None or publication_of(first) != publication_of(second):
        return False
    if first.get("database.dbname") != second.get("database.dbname"):
        return False
    return (_unpublishes(first, second) or _unpublishes(second, first)) and is_same_server(first, second)


def _unpublishes(config: Mapping[str, str], other: Mapping[str, str]) -> bool:
    # In this mode, Debezium replaces the publication's tables with its own whenever it starts.
    if View(config).get("publication.autocreate.mode") != "filtered":
        return False

    if tables := changes.named_tables(other):
        return not all(passes_filters(config, table) for table in tables)
    return any(config.get(key) and config[key] != other.get(key) for key in FILTER_LISTS)


def await_worker(client: ConnectClient, name: str, seconds: float, on_progress: OnProgress) -> None:
    """Wait up to `seconds` for a worker to respond. Raises Unreachable if it does not."""
    problem = None
    for _ in backoff.pace_attempts(seconds, POLL_SECONDS):
        try:
            client.stored_config(name)
        except (LoginFailed, AccessDenied):
            raise
        except Unreachable as error:
            if problem is None and seconds:
                on_progress(f"waiting up to {seconds:g} s for {client.where}")
            problem = error
        else:
            return

    assert problem is not None  # there is at least one attempt
    raise problem


def await_restart(client: ConnectClient, name: str, seconds: float = 0.0) -> None:
    """Wait until Connect stops reporting the old FAILED status after a restart or update.

    A task that fails again stays FAILED, so the wait has a limit: `seconds`, but at least RESTART_SECONDS.
    Reaching the limit is not an error.
    """
    for _ in backoff.pace_attempts(max(seconds, RESTART_SECONDS), 0.2):
        status = client.status(name)
        if status is None or not status.failed:
            return


def watch_start(client: ConnectClient, names: Sequence[str], seconds: float) -> dict[str, ConnectorStatus]:
    """Monitor the startup of several connectors for up to `seconds`, and return the last status of each.

    A misconfigured connector often reports RUNNING at first. Each connector is therefore polled until it
    fails, is stopped or paused, or has been running for SETTLED_SECONDS.
    """
    statuses = {}
    running_since = dict.fromkeys(names, time.monotonic())
    for _ in backoff.pace_attempts(seconds, POLL_SECONDS):
        for name in list(running_since):
            status = client.status(name)
            if status is None:
                raise Failed(f"connector {name} disappeared", where=client.where)

            statuses[name] = status
            if not is_working(status):
                running_since[name] = time.monotonic()
            has_settled = time.monotonic() - running_since[name] >= SETTLED_SECONDS
            if has_settled or status.failed or status.state in ("STOPPED", "PAUSED"):
                del running_since[name]

        if not running_since:
            break
    return statuses


def explain(status: ConnectorStatus) -> str:
    """Return a one-line explanation of why the connector is not working, or "" if it and its tasks run."""
    if status.failed:
        return status.trace_line or "failed with no stack trace; see the worker's log"
    if status.state == "STOPPED":
        return "no task runs; the slot is not in use and keeps WAL"
    if status.state == "PAUSED":
        return "delivers nothing; its replication connection stays open, and the slot keeps WAL"
    if not status.tasks:
        return (
            "no task: Debezium is still starting, creating its slot (which waits for open transactions), or "
            f"retrying a slot that it cannot read; run {outboxctl('status')} to find out"
        )

    for task in status.tasks:
        if task.state != "RUNNING":
            return f"task {task.id} is {task.state}: the workers are rebalancing, or no worker is free"
    return ""


def read_expected_config(shard: Definition, client: ConnectClient) -> dict[str, str] | None:
    """Return the live connector's configuration, or None if there is no such connector.

    An external connector cannot be queried, so it is assumed to match the definition.
    """
    if not shard.connect.has_api:
        return render_for_oldest(shard)
    return client.config(shard.connect.connector)


def refuse_other_form(definition: Definition, client: ConnectClient | None) -> None:
    """Raise Refused if the connector's record format differs from the format that the definition specifies.

    Two connector configurations are checked:

    - The one generated from the definition, because overrides in `connect.config` can change the format.
    - The one registered in Kafka Connect. Pass None as `client` to skip this one.

    Raises Unreachable if Connect does not respond.
    """
    for shard in definition.shards:
        refuse_form(render_for_oldest(shard), shard, "connect.config")
        live = read_expected_config(shard, client) if client is not None else None
        if live is not None:
            refuse_form(live, shard, f"connector {shard.connect.connector}")


def refuse_form(config: Mapping[str, str], definition: Definition, where: str) -> None:
    """Raise Refused if `config` produces a different record format than the definition specifies. No I/O."""
    deviating = deviations(config, definition)
    if not deviating:
        return

    first, *others = deviating
    problem = f"the connector's records cannot be reproduced: {first}"
    if others:
        problem += f" (also {', '.join(shown_name(deviation.key) for deviation in others)})"
    raise Refused(problem, where=where, remedy=f"nothing was changed; {wire_form.remedy(first, definition)}")

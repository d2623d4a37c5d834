"""Check a connector against its database. All commands run these checks through `connector_checks.run`.

The checks evaluate the database as it will be once the task has started. A finding is critical if the task
cannot start, if changes do not arrive, or if the application's writes fail. A critical finding about tables
lists all of them in its evidence, under `tables`.

`apply` creates the role, grants, publication and slot itself, so it uses only the server checks.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final

from outbox_connectors.connector.config_view import CapturedTable, View, passes_filters, unevaluated_filter
from outbox_connectors.connector.versions import OLDEST_DECODING_STANDBY, Version
from outbox_connectors.errors import OutboxError
from outbox_connectors.findings import Finding, FindingKind, NextStep, Severity
from outbox_connectors.shared.text.quantities import some_of
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.database_checks import (
    autocreate,
    captured_table,
    column_notes,
    connector_privileges,
    record_keys,
    routed_table,
    server,
    wide_publication,
)
from outbox_pipeline.database_checks.server import LiveServer
from outbox_pipeline.servers import Connection, time_limits
from outbox_pipeline.servers.plan import quoted
from outbox_pipeline.servers.postgres import captured_tables, lsn, positions, slots
from outbox_pipeline.servers.postgres.captured_tables import (
    CapturedTables,
    ConnectorPrivileges,
    PublishingRights,
)
from outbox_pipeline.servers.postgres.catalog import Slot
from outbox_pipeline.servers.postgres.positions import PLUGIN, PositionCode, SlotAndOffset
from outbox_pipeline.servers.postgres.shell_commands import NEW_SNAPSHOT, psql
from outbox_pipeline.servers.postgres.step_sql import VIA_ROOT, create_publication, fail_if

LATE_PUBLICATION: Final = "publication_late"
_HAS_MOVED: Final = (
    "NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = '{}' AND confirmed_flush_lsn = '{}')"
)
_DISABLE: Final = 'set publication.autocreate.mode="disabled"'
_NEED_A_KEY: Final = (
    "First make sure that each table has a primary key or a replica identity. Otherwise, UPDATE and DELETE "
    "on the table will fail"
)
_OF_THE_PUBLICATION: Final = ("plugin.name", "publication.name", "publication.autocreate.mode")


@dataclass(frozen=True, slots=True)
class SourceDatabase:
    """The state of the database that a connector's configuration refers to.

    `privileges` and `rights` are None if `database.user` is an unresolved reference or does not match any
    role. Some proxies use user names that are not roles.
    """

    name: str
    view: View
    server: LiveServer
    tables: CapturedTables
    privileges: ConnectorPrivileges | None
    rights: PublishingRights | None
    outbox: CapturedTable | None = None  # the table that its Event Router gets, if it has one
    slot_predates_publication: bool | None = False  # see `slots.predates_publication`
    columns: Sequence[column_notes.CapturedColumn] = ()

    @property
    def slot(self) -> Slot | None:
        """The slot specified in the configuration, if it exists."""
        name = self.view.get("slot.name", "debezium")
        return next((slot for slot in self.server.slots if slot.name == name), None)

    @property
    def is_slot_active(self) -> bool:
        return self.slot is not None and self.slot.active


@dataclass(frozen=True, slots=True)
class ConnectorState:
    """A connector's state in Kafka Connect, including whether it is about to be created or updated."""

    is_new: bool = False
    is_updated: bool = False
    has_offset: bool | None = None  # an offset past its first snapshot; None if unknown


def read(
    conn: Connection,
    config: Mapping[str, str],
    debezium: Version | None,
    *,
    decode: bool = True,
    with_columns: bool = True,
) -> SourceDatabase:
    """Read the system catalogs to check a connector's configuration. This is read-only and unprivileged.

    If `decode` is True, an idle slot may be in use briefly; see `slots.predates_publication`. The columns
    are needed only for notes.
    """
    view = View(config, debezium)
    # If the plug-in's name is a reference, assume the plug-in that uses a publication.
    tables = captured_tables.read(conn, {**config, "plugin.name": _plugin(view) or PLUGIN})
    role = view.get("database.user")
    database = SourceDatabase(
        conn.info.dbname,
        view,
        server.read(conn),
        tables,
        captured_tables.read_privileges(conn, view, snapshot_tables(tables)),
        captured_tables.read_publishing_rights(conn, role, tables.publication),
        routed_table.read(conn, config) if view.routers else None,
        columns=column_notes.read(conn, tables) if with_columns else (),
    )
    if not (decode and view.streams and _has_known_publication(database)):
        return database

    predates = slots.predates_publication(
        conn, database.slot, tables.publication or "", time_limits.PEEK_SAMPLE
    )
    return replace(database, slot_predates_publication=predates)


def fetch_state(client: ConnectClient, name: str) -> ConnectorState:
    """Read an existing connector's state from Kafka Connect. An unreadable offset is treated as unknown."""
    with suppress(OutboxError):
        offset = client.offsets(name)
        return ConnectorState(has_offset=offset is not None and not offset.snapshot)
    return ConnectorState()


def snapshot_tables(live: CapturedTables) -> list[int]:
    """Return the oids of the tables that a snapshot is known to read, whether or not they are published."""
    chosen = {"table.include.list": live.config.get("snapshot.include.collection.list", "")}
    if unevaluated_filter(live.config) or unevaluated_filter(chosen):
        return []

    signal_table = View(live.config).get("signal.data.collection")
    with_data = (table for table in autocreate.listed_tables(live) if table.name != signal_table)
    return [table.oid for table in with_data if passes_filters(chosen, table.name)]


def findings(database: SourceDatabase, state: ConnectorState) -> list[Finding]:
    """Run all checks. Performs no I/O."""
    # A connector that only takes a snapshot uses neither a slot nor a publication.
    checks = CHECKS if database.view.streams else (_role, _columns, _not_checked)
    return [finding for check in checks for finding in check(database, state)]


def _late_publication(database: SourceDatabase, slot: Slot, step: NextStep) -> Finding:
    """Report a slot that is older than its publication. The finding is critical only if this is proven."""
    is_proven, skips = bool(database.slot_predates_publication), database.server.major >= 18
    effect = (
        "PostgreSQL skips such changes without an error"
        if skips
        else "PostgreSQL cannot decode such changes, so the connector retries forever and delivers nothing"
    )
    publication = f"publication {database.tables.publication}"
    cause = f"slot {slot.name} may hold changes from before {publication} was created"
    if is_proven:
        cause = f"{publication} did not exist when some changes in slot {slot.name} were made"
    return Finding(
        cause,
        step,
        explanation=(effect,),
        code=LATE_PUBLICATION,
        severity=Severity.CRITICAL if is_proven else Severity.WARNING,
        kind=FindingKind.LOSES_EVENTS if skips else FindingKind.STOPS,
    )


def _past_publication(database: SourceDatabase, slot: Slot) -> NextStep:
    """Return the step that makes an existing connector skip the changes that PostgreSQL cannot send."""
    if database.server.major >= 18:
        return NEW_SNAPSHOT
    if database.server.in_recovery:  # the statement below needs a primary
        return NextStep(
            "register the connector with a new name and slot.name, so that it takes a new snapshot. Then "
            "delete the old connector and drop its slot"
        )

    advice = (
        "stop the connector, advance its slot to the end of the WAL, reset its offset and resume it. This "
        "skips all changes in the slot. With snapshot.mode=initial, a new snapshot then sends the current "
        "rows, but no deletes. If snapshot.mode disables snapshots, use an incremental snapshot instead"
    )
    position = lsn.text(slot.confirmed_lsn or 0)
    commands = (
        psql(fail_if(_HAS_MOVED.format(slot.name, position), "the slot has moved")),
        outboxctl("connectors stop"),
        psql(slots.advance_to_end(slot)),
        outboxctl("connectors offsets reset"),
        outboxctl("connectors resume"),
    )
    return NextStep(advice, commands)


def _will_start(database: SourceDatabase, state: ConnectorState) -> bool:
    return state.is_new or state.is_updated or not database.is_slot_active


def _server(database: SourceDatabase, _: ConnectorState) -> Iterator[Finding]:
    """Report the settings that keep the connector from creating or reading its slot."""
    if database.is_slot_active:
        return

    live, view = database.server, database.view
    if live.in_recovery and live.major < OLDEST_DECODING_STANDBY:
        cause = (
            f"the server is a standby, and PostgreSQL {live.major} does not support logical slots on standbys"
        )
        yield _stopping("server_is_standby", cause, NextStep("point database.hostname at the primary"))

    is_slot_known = "slot.name" not in view.references
    for wrong in server.wrong_settings(
        live,
        plugin=_plugin(view),
        new_slots=int(is_slot_known and database.slot is None),
        new_senders=int(is_slot_known),
    ):
        problem = wrong.problem.introduced("the task cannot start because ")
        yield _stopping(server.WRONG_SETTING, problem.summary, problem.next_step)


def _slot(database: SourceDatabase, state: ConnectorState) -> Iterator[Finding]:
    """Report an existing slot that the connector cannot read."""
    slot, tables = database.slot, database.tables
    if slot is None:
        return

    plugin = _plugin(database.view) or str(slot.plugin)
    worst, *_ = positions.judge(SlotAndOffset(slot.name, database.name, slot, None, None, plugin))
    other_name = NextStep("set slot.name to an unused name", (positions.show_slot(slot.name),))
    if worst.severity is Severity.CRITICAL:
        yield replace(worst, next_step=other_name) if state.is_new else worst
    elif state.is_new and slot.active:
        yield _stopping(PositionCode.SLOT_TAKEN, f"slot {slot.name} is held by {slot.sender}", other_name)
    elif state.is_new and _has_known_publication(database) and not tables.publication_exists:
        yield _late_publication(database, slot, other_name)
    elif database.slot_predates_publication is False or _starts_after_snapshot(database, state):
        return
    elif database.slot_predates_publication:
        step = other_name if state.is_new else _past_publication(database, slot)
        yield _late_publication(database, slot, step)
    elif state.is_new:
        advice = f"if the publication was created before the slot, do nothing. Otherwise, {other_name.advice}"
        yield _late_publication(database, slot, replace(other_name, advice=advice))


def _starts_after_snapshot(database: SourceDatabase, state: ConnectorState) -> bool:
    """Return whether the task will take a snapshot and skip the slot's changes (as in Debezium 3.7.1)."""
    is_deployed = state.is_new or state.is_updated
    has_offset = not is_deployed if state.has_offset is None else state.has_offset
    return database.view.takes_snapshot(has_offset=has_offset)


def _role(database: SourceDatabase, state: ConnectorState) -> Iterator[Finding]:
    """Report the privileges that the connector's role lacks for its slot and its snapshot."""
    if database.privileges is None:
        return

    view = database.view
    has_offset = database.slot is not None if state.has_offset is None else state.has_offset
    takes_snapshot = _will_start(database, state) and view.takes_snapshot(has_offset=has_offset)
    is_mode_known = view.get("snapshot.mode", "initial") not in ("", "custom")
    yield from connector_privileges.findings(
        database.privileges, streams=view.streams, takes_snapshot=takes_snapshot and is_mode_known
    )
    if takes_snapshot and is_mode_known:
        yield from connector_privileges.hidden_rows(database.privileges, database.tables)
        short = connector_privileges.SHORT_TIMEOUT_SECONDS
        yield from filter(None, [connector_privileges.snapshot_timeouts(database.privileges, short)])
    if view.streams:
        yield from connector_privileges.unusable_features(database.privileges, view)


def _autoset_identities(database: SourceDatabase, _: ConnectorState) -> Iterator[Finding]:
    """Report tables on which `replica.identity.autoset.values` has no effect for lack of ownership."""
    wanted = autocreate.with_autoset_identities(database.tables, None).tables
    possible = autocreate.with_autoset_identities(database.tables, database.rights).tables
    unchanged = [
        table.name
        for table, actual in zip(wanted, possible, strict=True)
        if (table.has_identity, table.full_identity) != (actual.has_identity, actual.full_identity)
    ]
    if unchanged:
        cause = (
            f"role {database.view.get('database.user')} does not own {some_of(unchanged)}, so "
            "replica.identity.autoset.values has no effect on these tables"
        )
        step = NextStep(
            "remove these tables from replica.identity.autoset.values, and ask their owner to set the "
            "replica identity"
        )
        yield Finding(
            cause, step, code="missing_privilege", severity=Severity.WARNING, kind=FindingKind.STOPS
        )


def _publication(database: SourceDatabase, state: ConnectorState) -> Iterator[Finding]:
    """Report a publication that the task needs but cannot find, create or alter."""
    live, view = database.tables, database.view
    mode = f"The connector uses publication.autocreate.mode={view.autocreate_mode}"
    is_missing = _has_known_publication(database) and not live.publication_exists

    name = live.publication or ""
    if is_missing and name != _folded(name):
        # A task that creates it does so twice, and fails the second time (measured with Debezium 3.7.1).
        cause = (
            f"the task cannot use publication {name}, because Debezium does not quote names with "
            "capital letters"
        )
        yield _stopping("publication_refused", cause, NextStep(f'set publication.name="{_folded(name)}"'))
    elif _changes_publication(database, state):
        reason = autocreate.obstacle(live, view, database.rights)
        if reason and live.publication_exists:
            cause = f"the task cannot alter publication {live.publication}, because {reason}"
            yield _stopping(
                "publication_refused",
                cause,
                NextStep(f"{_DISABLE} to use the publication unchanged"),
                (mode,),
            )
        elif reason:
            cause = f"the task cannot create publication {live.publication}, because {reason}"
            yield _stopping("publication_refused", cause, _create_publication(database), (mode,))
    elif is_missing and not _may_write_publication(database, state):
        cause = f"publication {live.publication} does not exist, and the task will not create it"
        yield _stopping("publication_missing", cause, _create_publication(database))


def _publication_case(database: SourceDatabase, _: ConnectorState) -> Iterator[Finding]:
    """Report a publication name with capital letters, which Debezium passes to pgoutput without quotes.

    PostgreSQL 18 only logs a warning, and sends no changes (measured with Debezium 3.7.1).
    """
    name = database.tables.publication or ""
    folded = _folded(name)
    if name == folded or not database.tables.publication_exists:
        return

    cause = (
        f"publication {name} delivers no changes, because Debezium does not quote the name and reads "
        f"{folded} instead"
    )
    step = NextStep(
        "if no other subscriber uses the publication, connect as its owner and rename it. Then set "
        f'publication.name="{folded}"',
        (psql(f"ALTER PUBLICATION {quoted(name)} RENAME TO {quoted(folded)}", writes=True),),
    )
    yield Finding(
        cause, step, code="publication_case", severity=Severity.CRITICAL, kind=FindingKind.LOSES_EVENTS
    )


def _unknown_publication(database: SourceDatabase, state: ConnectorState) -> Iterator[Finding]:
    """Report that unresolved references prevent the publication check, and list any tables at risk."""
    live, view = database.tables, database.view
    keys = ", ".join(_publication_references(view))
    if not keys or live.publication is None:
        return

    cause = f"the publication was not checked, because only the worker can resolve {keys}"
    at_risk = []
    if _may_write_publication(database, state) and not state.has_offset:
        outcomes = autocreate.possible_changes(live, view, database.rights)
        at_risk = sorted({table.name for one in outcomes for table in captured_table.without_identity(one)})
    if not at_risk:
        yield Finding(cause, code="not_checked", severity=Severity.OK)
        return

    yield Finding(
        f"there is no replica identity on {some_of(at_risk)}, so UPDATE and DELETE will fail if the task "
        "publishes these tables",
        NextStep(f"use literal values for {keys}, or create the publication yourself and {_DISABLE}"),
        explanation=(f"The publication was not checked, because only the worker can resolve {keys}",),
        code="no_replica_identity",
        severity=Severity.CRITICAL if state.is_new else Severity.WARNING,
        evidence={"tables": at_risk},
        kind=FindingKind.STOPS,
    )


def _tables(database: SourceDatabase, state: ConnectorState) -> Iterator[Finding]:
    """Report tables with changes that will not be delivered, and tables on which writes will fail."""
    if not _plugin(database.view):
        return

    live, started = database.tables, _tables_after_start(database, state)
    is_created = started.publication_exists and not live.publication_exists
    failing_now = {table.name for table in captured_table.without_identity(live)}
    failing = captured_table.without_identity(started)
    broken_by_task = {table.name for table in failing} - failing_now

    for finding in captured_table.findings(started, broken_by_task):
        # The usual steps alter the publication, and so need one that exists.
        needs_publication = finding.code in ("not_published", "partition_root")
        if finding.code == "no_replica_identity":
            # If the connector does not include a table, leaving it unpublished is better than altering it.
            needs_publication = not all(map(started.is_wanted, failing))

        step = _create_publication(database) if is_created and needs_publication else finding.next_step
        yield replace(finding, next_step=step)
    yield from record_keys.findings(started)


def _wide_publication(database: SourceDatabase, state: ConnectorState) -> Iterator[Finding]:
    """Suggest a narrower publication, unless the connector is about to be created or updated."""
    slot = database.slot
    if slot is None or state.is_new or state.is_updated or not _has_known_publication(database):
        return

    readers = [other for other in database.server.slots if other.database == database.name]
    others = [other.name for other in readers if other.plugin == PLUGIN and other != slot]
    yield from wide_publication.findings(database.tables, slot.active_pid, others)


def _columns(database: SourceDatabase, _: ConnectorState) -> Iterator[Finding]:
    return column_notes.findings(database.columns, database.view)


def _not_checked(database: SourceDatabase, _: ConnectorState) -> Iterator[Finding]:
    """Yield a note for each check that was skipped because it requires the worker or a running task."""
    view = database.view

    def note(summary: str, *explanation: str) -> Finding:
        return Finding(summary, explanation=explanation, code="not_checked", severity=Severity.OK)

    if database.privileges is None:
        yield note(
            "the privileges of database.user were not checked, because no role with that name was found"
        )
    if entry := unevaluated_filter(view.config):
        yield note(f"the captured tables were not checked, because only the worker can evaluate {entry}")

    known_plugins = ("", PLUGIN, *(slot.plugin for slot in database.server.slots))
    lists_plugins = database.server.text("output_plugin_libraries") is not None
    if view.streams and not lists_plugins and _plugin(view) not in known_plugins:
        yield note(
            f"could not check whether plug-in {_plugin(view)} is installed",
            f"{PLUGIN} is the only supported plug-in that is built into PostgreSQL",
        )


CHECKS: Final = (
    _server,
    _slot,
    _role,
    _autoset_identities,
    _publication,
    _publication_case,
    _unknown_publication,
    _tables,
    _wide_publication,
    _columns,
    _not_checked,
)


def _plugin(view: View) -> str:
    """Return the connector's output plug-in, or "" if only the worker can resolve its name."""
    return "" if "plugin.name" in view.references else positions.expected_plugin(view.config)


def _folded(name: str) -> str:
    """Fold a name to lower case as PostgreSQL does for unquoted names. Only ASCII letters are folded."""
    return name.encode().lower().decode()


def _has_known_publication(database: SourceDatabase) -> bool:
    return database.tables.publication is not None and not _publication_references(database.view)


def _publication_references(view: View) -> list[str]:
    return [key for key in _OF_THE_PUBLICATION if key in view.references]


def _may_write_publication(database: SourceDatabase, state: ConnectorState) -> bool:
    if database.server.in_recovery:  # Debezium writes nothing to a standby
        return False
    return _will_start(database, state) and database.view.autocreate_mode != "disabled"


def _changes_publication(database: SourceDatabase, state: ConnectorState) -> bool:
    """Return True if the task is expected to create or alter the publication soon."""
    live, view = database.tables, database.view
    if not _may_write_publication(database, state) or not _has_known_publication(database):
        return False
    if view.autocreate_mode == "filtered" and unevaluated_filter(view.config):
        return live.all_tables
    return autocreate.changes_publication(live, view)


def _tables_after_start(database: SourceDatabase, state: ConnectorState) -> CapturedTables:
    tables, view = database.tables, database.view
    if _changes_publication(database, state) and not autocreate.obstacle(tables, view, database.rights):
        tables = autocreate.with_changed_publication(tables, view)
    if _will_start(database, state) and not database.server.in_recovery:
        tables = autocreate.with_autoset_identities(tables, database.rights)

    # A publication may omit some of the tables that the filters accept, but omitting all is a mistake.
    if not tables.captured and not view.is_for_messages:
        tables = replace(tables, required=frozenset(table.name for table in tables.tables))
    return tables


def _create_publication(database: SourceDatabase) -> NextStep:
    """Return the step that creates a publication containing only the connector's tables."""
    live, view = database.tables, database.view
    then = f", then {_DISABLE}" if view.autocreate_mode == "filtered" else ""
    listed = [table for table in autocreate.listed_tables(live) if table.logged]
    if unevaluated_filter(view.config):
        return NextStep(
            f"on the primary, run CREATE PUBLICATION ... FOR TABLE for the connector's tables{then}. "
            f"{_NEED_A_KEY}"
        )
    if not listed and not view.is_for_messages:
        return NextStep("first create the connector's tables, or correct its include and exclude lists")

    listed += [table for table in live.heartbeat_tables if table not in listed]
    members = autocreate.with_descendants(live, listed)
    partitions = [table for table in members if table.root != table.name]
    via_root = autocreate.asks_for_root(view) or not all(map(live.is_wanted, partitions))
    options = [VIA_ROOT] if via_root else []
    create = create_publication(live.publication or "", (table.quoted for table in listed), options)

    advice = (
        f"as the table owner, create a publication that contains only the connector's tables{then}. New "
        "tables must be added to the publication manually"
    )
    if live.hides_heartbeat_table:
        advice += f". Also add any table that {captured_tables.HEARTBEAT_QUERY} writes to"
    return captured_table.publishing_step(live, advice, create, listed)


def _stopping(code: str, summary: str, step: NextStep, explanation: tuple[str, ...] = ()) -> Finding:
    return Finding(
        summary, step, explanation=explanation, code=code, severity=Severity.CRITICAL, kind=FindingKind.STOPS
    )

"""Plan the outbox's auxiliary tables: heartbeats, dedup keys, checkpoint and gaps.

The heartbeat table holds one row for each shard, and no events. It can therefore be added to a live
publication without any risk of loss, and `destroy` drops it even without `--data`.

Dedup keys cannot be stored in the outbox itself, because its daily partitions have no common unique index and
the relay deletes its rows. Writers get only INSERT, so they cannot read or remove each other's keys.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from typing import Final

from psycopg import sql

from outbox_connectors.definition import Definition, TableName
from outbox_connectors.shared.postgres.table_upgrades import AddedColumn
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline import sql as statements
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.provision import monitoring, tables
from outbox_pipeline.provision.tables import Change
from outbox_pipeline.reconciliation.reconciler import count_stored_missing
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.plan import (
    FieldChange,
    ObjectPlan,
    State,
    blocked,
    not_permitted,
    on_one_line,
    text_of,
)
from outbox_pipeline.servers.postgres import (
    auxiliary_tables,
    catalog,
    live_table,
    server_major,
    step_sql,
    wide_publications,
)
from outbox_pipeline.servers.postgres.live_table import LiveTable
from outbox_pipeline.servers.postgres.positions import RECOVER
from outbox_pipeline.servers.state import gap_table, origin
from outbox_pipeline.servers.state.format_number import UnknownFormat

# The kinds of objects, which are also the suffixes of the tables.
HEARTBEAT, DEDUP, CHECKPOINT, GAP = "heartbeat", "dedup", "checkpoint", "gap"
KEPT_AT_LEAST: Final = timedelta(days=1)
_NAME_BYTES: Final = 63
_TO_WRITE: Final = frozenset({"SELECT", "INSERT", "DELETE"})
_PRUNED_AT_ONCE: Final = 5000


def read(conn: Connection, outbox: TableName, suffix: str) -> tuple[LiveTable | None, bool]:
    """Read an auxiliary table. The second result is True if an unrelated table has taken its name.

    Only the column names are compared, not the owner.
    """
    live = live_table.read(conn, auxiliary_tables.name(outbox, suffix))
    if live is None:
        return None, False

    added = {column.name for column in auxiliary_tables.added_columns(outbox, suffix)}
    have = [column["name"] for column in live.columns if column["name"] not in added]
    want = auxiliary_tables.original_columns(suffix)
    if suffix in (HEARTBEAT, DEDUP):
        return live, have != want
    return live, not set(have) >= set(want)  # the other tables may have further columns


def _plan(
    conn: Connection,
    outbox: TableName,
    *suffixes: str,
    needed: Sequence[Change] = (),
    obstacle: str = "",
    monitoring_roles: Sequence[str] = (),
) -> ObjectPlan:
    """Plan a group of tables. The plan is named after the first table, and `needed` lists changes to it.

    `obstacle` explains why the current role cannot make the changes, for reasons other than ownership. The
    `monitoring_roles` get their grants on each new table.
    """
    kind = suffixes[0]
    name = str(auxiliary_tables.name(outbox, kind))

    missing = []
    for suffix in suffixes:
        table = auxiliary_tables.name(outbox, suffix)
        if kind in (HEARTBEAT, DEDUP) and len(table.name.encode()) > _NAME_BYTES:
            return blocked(kind, name, f"is longer than {_NAME_BYTES} bytes", "use a shorter outbox name")

        live, foreign = read(conn, outbox, suffix)
        if foreign:
            why = "is a table that apply did not create"
            return blocked(kind, str(table), why, "rename that table")
        if live is None:
            missing.append(suffix)

    create = (statement for suffix in missing for statement in auxiliary_tables.ddl(outbox, suffix))
    ddl = (*create, *(statement for _, statement in needed))
    if not ddl:
        return ObjectPlan(kind, name, State.PRESENT)

    # A publication of all tables, or of the schema, would get a new table, and its subscriber would stop.
    if harm := wide_publications.read(conn, outbox, *suffixes).harm:
        return replace(blocked(kind, name, harm, wide_publications.REMEDY), guarded=True)

    rights = catalog.read_rights(conn, outbox.schema)
    others = (auxiliary_tables.name(outbox, suffix) for suffix in missing if suffix != kind)
    new_tables = tuple(FieldChange(f"table {other}", "missing", "created") for other in others)
    changes = new_tables if missing else tuple(change for change, _ in needed)
    if missing and rights.schema_exists and not rights.create_in_schema:
        obstacle = f"{rights.role} may not create tables in schema {outbox.schema}"
    elif not missing and live and not live.ours:
        obstacle = f"belongs to {live.owner}, so {rights.role} cannot change it"

    state = State.MISSING if missing else State.DIFFERENT
    with_grants = (*ddl, *monitoring.grants_on_new_tables(outbox, missing, monitoring_roles))
    planned = ObjectPlan(kind, name, state, changes, text_of(with_grants), sql=with_grants)
    if not obstacle:
        return planned
    script = step_sql.script(on_one_line(ddl)) if missing else tables.alter_script(table, on_one_line(ddl))
    return not_permitted(planned, obstacle, script)


def find_missing_columns(conn: Connection, outbox: TableName, suffix: str) -> list[AddedColumn]:
    """Return the columns that one of our tables lacks because an earlier release created it.

    The list is empty if the table does not exist, or is somebody else's table with the same name.
    """
    added = auxiliary_tables.added_columns(outbox, suffix)
    if not added:
        return []

    live, foreign = read(conn, outbox, suffix)
    if live is None or foreign:
        return []
    present = {column["name"] for column in live.columns}
    return [column for column in added if column.name not in present]


def plan_upgrade(suffix: str, conn: Connection, definition: Definition) -> ObjectPlan:
    """Plan to add the columns that one of our tables lacks. Only the table's owner may do that."""
    outbox = definition.outbox.table
    table = auxiliary_tables.name(outbox, suffix)
    missing = find_missing_columns(conn, outbox, suffix)
    live = live_table.read(conn, table)
    if not missing or live is None:
        return ObjectPlan(tables.KIND, str(table), State.PRESENT)

    changes = tuple(FieldChange(f"column {column.name}", "missing", "added") for column in missing)
    ddl = tuple(column.statement for column in missing)
    why = "is out of date, because an earlier release created it"
    planned = ObjectPlan(tables.KIND, str(table), State.DIFFERENT, changes, text_of(ddl), why, sql=ddl)
    if not live.ours:
        remedy = f"as its owner {live.owner}, run: {tables.alter_script(table, on_one_line(ddl))}"
        return not_permitted(planned, why, remedy)
    return planned


def read_heartbeat(conn: Connection, definition: Definition) -> tuple[dict[str, list[str]], list[str]]:
    """Read the privileges on the heartbeat table, by role, and the publications that list the table.

    Only the connector's role and the heartbeat senders are included, and only if they exist.
    """
    name, roles = (
        definition.heartbeat_table,
        [definition.postgres.connector.user, *_heartbeat_senders(definition)],
    )
    values = {"schema": name.schema, "table": name.name, "roles": roles}
    statement = catalog.publication_statement("heartbeat_read", server_major(conn))
    ((privileges, named_by),) = conn.execute(statement, values)
    return privileges, named_by


def plan_heartbeat(conn: Connection, definition: Definition) -> ObjectPlan:
    """Plan the table, its grants and its entry in each shard's publication.

    The plan is blocked if the new table would stop another reader of the database, such as a subscription.
    """
    outbox, table, obstacle = definition.outbox.table, definition.heartbeat_table, ""
    privileges, _ = read_heartbeat(conn, definition)
    wide = wide_publications.read(conn, outbox, HEARTBEAT)  # those that get every table of the schema
    needed = list(_grants(privileges, definition))
    own = {shard.postgres.publication: shard for shard in definition.shards}

    for name in own:
        live = catalog.read_publication(conn, name, outbox)
        if live is not None and str(table) in live.excluded:
            why = f"is in the EXCEPT list of publication {name}, which only a superuser may change"
            return blocked(HEARTBEAT, str(table), why, live.ending_exclusion(name, [str(table)]))
        if (live is not None and live.covers_heartbeat) or name in wide.publications:
            continue
        if wide.is_subscribed(name) and not wide.harm:  # with `harm`, `_plan` blocks it for that reason
            why = f"would be added to publication {name}, which would stop a subscriber that also reads it"
            return blocked(HEARTBEAT, str(table), why, "give the subscriber a separate publication")

        if live is not None and not live.ours and not obstacle:
            role = catalog.read_rights(conn, outbox.schema).role
            obstacle = f"{role} cannot add it to publication {name}, which belongs to {live.owner}"

        entry = sql.Composed([tables.identifier(table)])
        if own[name].shard is not None:  # a canary then proves that this shard delivers
            entry += sql.SQL(" WHERE (shard = {})").format(own[name].heartbeat_shard)
        add = statements.compose("add_table_to_publication", publication=sql.Identifier(name), table=entry)
        needed.append((FieldChange(f"entry in publication {name}", "missing", "added"), add))

    planned = _plan(conn, outbox, HEARTBEAT, needed=needed, obstacle=obstacle)
    warnings = tuple(
        f"publication {publication} will publish {table} too: its readers must ignore that table, "
        "or accept its rows"
        for publication in wide.publications
        if publication not in own and planned.state is State.MISSING
    )
    return replace(planned, warnings=warnings)


def drop_heartbeat(conn: Connection, definition: Definition) -> None:
    """Drop the heartbeat table."""
    conn.execute(statements.compose("heartbeat_drop", table=definition.heartbeat_table))


def _heartbeat_senders(definition: Definition) -> tuple[str, ...]:
    """List the roles that write to the heartbeat table, besides its owner.

    If `watch.heartbeat_interval` is off, the connector writes the heartbeats, unless it is adopted.
    """
    if definition.watch.heartbeat_interval is not None:
        return definition.watch.roles or definition.outbox.writers
    return (definition.postgres.connector.user,) if definition.ownership.our_connector else ()


def _grants(privileges: Mapping[str, Sequence[str]], definition: Definition) -> Iterator[Change]:
    """Yield the missing grants on the heartbeat table, for the heartbeat senders and the connector's role."""
    connector, heartbeat_senders = definition.postgres.connector.user, _heartbeat_senders(definition)
    for role in dict.fromkeys((connector, *heartbeat_senders)):
        if role not in (connector, *definition.watch.roles, *privileges):
            continue  # the role does not exist, and apply does not create it

        want, text = (
            (_TO_WRITE, "heartbeat_grant") if role in heartbeat_senders else ({"SELECT"}, "grant_select")
        )
        if lacking := sorted(want - set(privileges.get(role, ()))):
            change = FieldChange(f"{', '.join(lacking)} for {role}", "missing", "granted")
            yield (
                change,
                statements.compose(text, role=sql.Identifier(role), table=definition.heartbeat_table),
            )


def _read_dedup(conn: Connection, table: TableName, roles: list[str]) -> tuple[list[str], bool | None]:
    """Return the `roles` that lack INSERT on the dedup table, and whether the current role may prune it.

    Superusers and nonexistent roles are omitted. If the table does not exist yet, the second value is None,
    and the current role is omitted because it will own the table.
    """
    values = {"schema": table.schema, "table": table.name, "roles": roles}
    ((lacking, may_prune),) = conn.execute(statements.get("dedup_read"), values)
    return lacking, may_prune


def plan_dedup(conn: Connection, definition: Definition) -> ObjectPlan:
    """Plan the table of dedup keys and the writers' grants. The outbox's owner is treated as a writer."""
    outbox = definition.outbox
    table, events = auxiliary_tables.name(outbox.table, DEDUP), live_table.read(conn, outbox.table)
    lacking, _ = _read_dedup(conn, table, [*outbox.writers, *([events.owner] if events else [])])
    grant = partial(statements.compose, "grant_insert", table=table)
    needed = [
        (FieldChange(f"INSERT for {role}", "missing", "granted"), grant(role=sql.Identifier(role)))
        for role in lacking
    ]
    return _plan(conn, outbox.table, DEDUP, needed=needed)


def prune_dedup(pipeline: Pipeline, now: datetime) -> None:
    """Delete the keys that are older than both `outbox.retention` and KEPT_AT_LEAST, committing each batch.

    Keys are not events, so no proof of delivery is required.
    """
    conn, outbox = pipeline.conn, pipeline.definition.outbox
    (live, foreign), name = read(conn, outbox.table, DEDUP), auxiliary_tables.name(outbox.table, DEDUP)
    if live is None or foreign:
        return
    if not _read_dedup(conn, name, [])[1]:
        pipeline.on_progress(
            f"old dedup keys are kept: role {conn.info.user} lacks SELECT or DELETE on {name}"
        )
        return
    values = {"before": now - max(outbox.retention, KEPT_AT_LEAST), "rows": _PRUNED_AT_ONCE}
    while conn.execute(statements.compose("dedup_prune", table=name), values).rowcount == _PRUNED_AT_ONCE:
        pass


def plan_checkpoint(conn: Connection, definition: Definition) -> ObjectPlan:
    """Plan the checkpoint table, the table of written-off events, and the record of the database's identity.

    If only the table's owner could record the identity, the plan has a warning instead.
    """
    outbox = definition.outbox.table
    needed, warnings = [], []
    if origin.read(conn, definition).recorded is None:
        live, _ = read(conn, outbox, CHECKPOINT)
        if live is None or live.ours:
            change = FieldChange("identity of the database", "missing", "recorded")
            needed.append((change, origin.record_statement(definition)))
        else:
            warnings.append(
                "copies of this database cannot be detected, because its identity is not recorded; run "
                f"{outboxctl('apply')} as the owner of {auxiliary_tables.name(outbox, CHECKPOINT)}"
            )

    is_final_step = not definition.ownership.our_connector  # see `pipeline.final_steps`
    roles = definition.watch.roles if is_final_step else ()
    planned = _plan(conn, outbox, CHECKPOINT, "write_off", needed=needed, monitoring_roles=roles)
    if is_final_step:
        planned = _optional(planned, f"no checkpoint can be stored in table {planned.name}")
    return replace(planned, warnings=tuple(warnings))


def plan_gaps(conn: Connection, definition: Definition) -> ObjectPlan:
    """Plan the gap table."""
    planned = _plan(conn, definition.outbox.table, GAP, monitoring_roles=definition.watch.roles)
    return _optional(planned, "periods in which events may have been skipped cannot be recorded")


def _optional(planned: ObjectPlan, consequence: str) -> ObjectPlan:
    """Mark a table that delivery does not depend on. `consequence` describes what fails without it."""
    return replace(planned, optional=True, why=planned.why and f"{consequence}: {planned.why}")


def describe_recorded_loss(pipeline: Pipeline) -> str | None:
    """Summarize the losses recorded in the checkpoint or gap table. Returns None if no loss is visible."""
    if missing := count_stored_missing(pipeline.conn, pipeline.definition):
        return f"{missing:,} {'event is' if missing == 1 else 'events are'} not in any topic"
    gaps = gap_table.read_open_gaps(pipeline.conn, pipeline.definition)
    return gap_table.described(gaps).cause if gaps else None


def read_loss_warnings(pipeline: Pipeline) -> tuple[str, ...]:
    """Return a warning about events that are recorded as missing, with the command that recovers them.

    The result is empty if no loss is recorded, or if a recovery is in progress. A checkpoint in an unknown
    format also produces a warning.
    """
    if pipeline.recovering:
        return ()
    try:
        cause = describe_recorded_loss(pipeline)
    except UnknownFormat as error:
        return (str(error),)
    return (f"{cause}; run {RECOVER}",) if cause else ()

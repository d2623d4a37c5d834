"""Read and plan the publication, which determines the rows that the connector receives.

A new publication publishes only inserts. The outbox therefore needs no replica identity, and deleting old
rows sends nothing to the connector. Extra tables and operations in an existing publication are never removed.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from datetime import datetime
from typing import Any

from psycopg import sql

from outbox_connectors.definition import Definition, Partitioning
from outbox_connectors.shared.text.quantities import some_of
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline import sql as statements
from outbox_pipeline.provision.tables import Change, identifier, plan_changes
from outbox_pipeline.servers.plan import (
    FieldChange,
    ObjectPlan,
    State,
    blocked,
    not_permitted,
    quoted,
    text_of,
)
from outbox_pipeline.servers.postgres import lsn, shard_layout, step_sql
from outbox_pipeline.servers.postgres.catalog import Publication, Rights, Slot
from outbox_pipeline.servers.postgres.positions import PLUGIN
from outbox_pipeline.servers.postgres.publication_faults import PublicationFault, faults_of
from outbox_pipeline.servers.postgres.slots import steps_past_publication

KIND = "publication"


def plan(
    live: Publication | None,
    definition: Definition,
    rights: Rights,
    *,
    owns_table: bool,
    slot: Slot | None,
    now: datetime,
    table_exists: bool = True,
) -> ObjectPlan:
    """Plan the changes that make the PostgreSQL publication match the definition. Performs no I/O.

    Pass `owns_table=True` if the current role owns the outbox table or is about to create the table.
    """
    wrong_filter = live and _wrong_filter(live, definition)
    faults = faults_of(live, str(definition.outbox.table), wrong_filter=wrong_filter is not None)
    if live is None:
        planned = _plan_missing(definition, rights, owns_table)
    elif table_exists and PublicationFault.NOT_COVERED in faults and contains(live, definition):
        planned = _plan_left_out(live, definition, faults)
    elif partial := wrong_filter or _column_list(live, definition):
        return replace(_plan_partial(definition, partial), has_verdict=bool(faults))
    else:
        # This is blocked if there are changes and the current role does not own the publication.
        changes = list(_safe_changes(live, definition, faults))
        planned = plan_changes(KIND, definition.postgres.publication, live, rights, changes)
        if definition.ownership.our_connector:
            planned = replace(planned, warnings=tuple(surplus(live, definition)))
        if not changes:
            return planned

    missed = _missed_rows_warnings(planned, definition, rights.server_major, slot, now)
    return replace(planned, warnings=(*planned.warnings, *missed), has_verdict=bool(faults))


def contains(live: Publication, definition: Definition) -> bool:
    """Return whether the publication includes the outbox, by name, by schema or with FOR ALL TABLES."""
    return (
        live.all_tables
        or definition.outbox.table.schema in live.schemas
        or _entry(live, definition) is not None
    )


def member(definition: Definition) -> sql.Composed:
    """Return the outbox's table entry for CREATE or ALTER PUBLICATION, including any shard row filter."""
    row_filter = shard_layout.where(definition.shard, shard_layout.key_of(definition))
    return identifier(definition.outbox.table) + row_filter


def needs_root(definition: Definition) -> bool:
    """Return whether a new publication must publish the rows of partitions under the outbox's own name.

    This is required for daily partitions, and for a table that `apply` did not create, which may be
    partitioned. The second case does not apply to an adopted connector, which may capture the partitions by
    name.
    """
    existing = not definition.ownership.our_table and definition.ownership.our_connector
    return existing or definition.outbox.partition is Partitioning.DAILY


def _plan_partial(definition: Definition, change: FieldChange) -> ObjectPlan:
    """Return a blocked plan for a publication that has the wrong row filter, or a column list."""
    name, shard = definition.postgres.publication, definition.shard
    problem = f"does not publish exactly {shard}" if shard else "publishes only part of the outbox"
    script = _checked_script(
        definition,
        f"ALTER PUBLICATION {quoted(name)} DROP TABLE {_table(definition)}",
        f"ALTER PUBLICATION {quoted(name)} ADD TABLE {member(definition).as_string(None)}",
    )
    return blocked(KIND, name, f"{problem}: {change.field} {change.have}", script, changes=[change])


def _plan_left_out(live: Publication, definition: Definition, faults: list[PublicationFault]) -> ObjectPlan:
    """Return a blocked plan for a publication that `contains` the outbox but does not actually publish it."""
    name, outbox = definition.postgres.publication, str(definition.outbox.table)
    if PublicationFault.EXCLUDED in faults:
        why = f"has {outbox} in its EXCEPT list, which only a superuser may change"
        return blocked(KIND, name, why, _checked_script(definition, live.ending_exclusion(name, [outbox])))
    remedy = "make sure that neither the table nor one of its partitions is unlogged"
    return blocked(KIND, name, f"does not publish all rows of {outbox}", remedy)


def _plan_missing(definition: Definition, rights: Rights, owns_table: bool) -> ObjectPlan:
    name = definition.postgres.publication
    text = "create_publication_via_root" if needs_root(definition) else "create_publication"
    to_execute = (statements.compose(text, publication=sql.Identifier(name), table=member(definition)),)
    planned = ObjectPlan(KIND, name, State.MISSING, statement=text_of(to_execute), sql=to_execute)

    if not rights.create_in_database:
        database = quoted(definition.postgres.database)
        return not_permitted(
            planned,
            f"{rights.role} may not create publications in this database",
            rights.remedy(f"GRANT CREATE ON DATABASE {database} TO {quoted(rights.role)}"),
        )
    if not owns_table:
        return not_permitted(
            planned,
            f"only the owner of {definition.outbox.table} may publish it, and {rights.role} does not own it",
            rights.remedy(f"ALTER TABLE {_table(definition)} OWNER TO {quoted(rights.role)}"),
        )
    return planned


def _missed_rows_warnings(
    planned: ObjectPlan, definition: Definition, major: int, slot: Slot | None, now: datetime
) -> Iterator[str]:
    """Yield a warning about rows that were written while the publication was missing or incomplete.

    An existing replication slot will not deliver those rows, even after the publication is repaired.
    """
    database = definition.postgres.database
    if slot is None or slot.lost or (slot.plugin, slot.database) != (PLUGIN, database):
        return  # the slot does not decode this publication; the slot's own plan reports the problem

    rows = f"rows of {definition.outbox.table} that were written while the table was not published"
    period = (
        f"The affected period began when publication {planned.name} was dropped or changed, and ended at "
        f"{now:%Y-%m-%d %H:%M:%S} UTC"
    )

    if State.MISSING in (planned.state, planned.state_if_permitted) and major <= 17:
        yield (
            f"PostgreSQL {major} cannot decode {rows}. {period}. Slot {definition.postgres.slot} is older "
            f"than the publication and has reached {lsn.shown(slot.confirmed_lsn)}. If the connector stops "
            "with 'publication does not exist', skip the rows with these commands: "
            f"{steps_past_publication(definition, slot)}  # then run {outboxctl('recover')} to publish the "
            "skipped rows"
        )
    else:
        yield (
            f"slot {definition.postgres.slot} skips, without any error, {rows}. {period}. To publish the "
            f"skipped rows, run {outboxctl('recover')}"
        )


def _entry(live: Publication, definition: Definition) -> Mapping[str, Any] | None:
    table = definition.outbox.table
    for entry in live.tables:
        if (entry["schema"], entry["name"]) == (table.schema, table.name):
            return entry
    return None


def _wrong_filter(live: Publication, definition: Definition) -> FieldChange | None:
    """Return how the outbox's row filter differs from the expected one, if it does."""
    entry = _entry(live, definition)
    if not contains(live, definition):
        return None

    shard, key = definition.shard, shard_layout.key_of(definition)
    # PostgreSQL ignores a table's row filter if the publication also contains the table's schema.
    ignored = shard is not None and definition.outbox.table.schema in live.schemas
    have = None if entry is None or ignored else entry["filter"]
    if not shard_layout.filter_matches(have, shard, key):
        want = shard_layout.condition(shard, key).as_string(None) if shard else "none"
        return FieldChange("row filter", have or "none", want)
    return None


def _column_list(live: Publication, definition: Definition) -> FieldChange | None:
    entry = _entry(live, definition)
    if entry is not None and entry["columns"] is not None:
        return FieldChange("column list", f"only the columns at positions {entry['columns']}", "none")
    return None


def _safe_changes(
    live: Publication, definition: Definition, faults: list[PublicationFault]
) -> Iterator[Change]:
    """Yield the changes that `apply` makes to an existing publication. Nothing is ever removed."""
    publication = sql.Identifier(definition.postgres.publication)
    if not contains(live, definition):
        change = FieldChange("tables", other_tables(live, definition) or "none", str(definition.outbox.table))
        add = statements.compose(
            "add_table_to_publication", publication=publication, table=member(definition)
        )
        yield change, add
        if "update" in live.operations or "delete" in live.operations:
            yield change, sql.Composed([sql.SQL(step_sql.write_check([_table(definition)]))])

    if PublicationFault.NO_INSERTS in faults:
        operations = ", ".join(("insert", *live.operations))
        yield (
            FieldChange("publish", ", ".join(live.operations) or "nothing", operations),
            statements.compose("publish_operations", publication=publication, operations=operations),
        )

    if definition.outbox.partition is Partitioning.DAILY and not live.via_root:
        yield (
            FieldChange("publish_via_partition_root", "false", "true"),
            statements.compose("publish_via_root", publication=publication),
        )


def other_tables(live: Publication, definition: Definition) -> str:
    """Return the published tables other than the outbox and its heartbeat table, separated by commas."""
    if live.all_tables:
        return f"all tables except {some_of(sorted(live.excluded))}" if live.excluded else "all tables"
    own = (str(definition.outbox.table), str(definition.heartbeat_table))
    named = [f"{entry['schema']}.{entry['name']}" for entry in live.tables]
    schemas = [f"all tables of schema {schema}" for schema in live.schemas]
    return ", ".join([*(name for name in named if name not in own), *schemas])


def surplus(live: Publication, definition: Definition) -> Iterator[str]:
    """Yield warnings if the publication includes other tables, or operations other than insert."""
    name, table = definition.postgres.publication, definition.outbox.table
    more = other_tables(live, definition)
    if more:
        yield f"{name} publishes more than {table}: {more}; the slot decodes and sends their changes too"
    if "insert" in live.operations and len(live.operations) > 1:
        yield (
            f"{name} publishes {', '.join(live.operations)}: only insert is needed, and the other "
            "operations make the slot decode every pruned row"
        )


def _table(definition: Definition) -> str:
    return identifier(definition.outbox.table).as_string(None)


def _checked_script(definition: Definition, *changes: str) -> str:
    """Return a script that changes the publication, and rolls back if writes to the outbox would fail."""
    return step_sql.script(step_sql.with_one_lock(*changes, step_sql.write_check([_table(definition)])))

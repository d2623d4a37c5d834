"""Generate the outbox table's DDL, compare it with the existing table, and plan safe changes.

A change is safe if it does not affect applications that write to the table:

- adding the column of an optional header, or its default;
- adding the outbox's triggers, as the definition requires;
- setting storage parameters;
- adding a partition.

If any other change is needed, the plan marks the table as blocked and shows the SQL statement to
run by hand. The exceptions are the changes requested by `outbox.add_position` and `outbox.add_constraints`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, date, datetime, time, timedelta

from psycopg import sql

from outbox_connectors import record
from outbox_connectors.definition import Definition, Outbox, Partitioning, Payload, RowPolicy, TableName
from outbox_connectors.errors import Refused
from outbox_connectors.shared.text.quantities import some_of
from outbox_connectors.shared.text.shell import outboxctl, sentence
from outbox_pipeline import sql as statements
from outbox_pipeline.provision import header_columns
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.plan import (
    ChangeKind,
    FieldChange,
    ObjectPlan,
    State,
    blocked,
    dollar_quote,
    not_permitted,
    quoted,
    text_of,
)
from outbox_pipeline.servers.postgres import catalog, delete_trigger, position_column, server_major, step_sql
from outbox_pipeline.servers.postgres.catalog import Publication, Rights
from outbox_pipeline.servers.postgres.live_table import LiveTable
from outbox_pipeline.servers.postgres.trust import Untrusted
from outbox_pipeline.servers.state.relay_names import relay_names

Change = tuple[FieldChange, sql.Composed]  # a difference, and the statement that removes it
KIND = "table"
TRIGGER = "keep_copy_rows_apart"
DAYS_AHEAD = 8  # partitions are created for a week in advance, and for one spare day

_OTHER_TABLE = sentence(
    "choose another outbox.table, or describe this one with {} (--table if it has no connector)",
    outboxctl("adopt"),
)
_ADDED_CHECKS = (  # name, statement, column, limit
    ("aggregate_type_fits_a_topic", "add_topic_check", "aggregate_type", record.MAX_AGGREGATE_TYPE),
    ("aggregate_id_fits_a_key", "add_size_check", "aggregate_id", record.MAX_AGGREGATE_ID),
    ("payload_fits_a_record", "add_size_check", "payload", record.MAX_PAYLOAD_BYTES),
)
_TYPE_NAMES = {"timestamptz": "timestamp with time zone"}  # as format_type() spells them
_CHECK = re.compile(r"CONSTRAINT (\w+) (CHECK \(.*?\))(?=,\n|\n\))", re.DOTALL)
_OPTION = re.compile(r"(autovacuum_\w+) = ([\d.]+)")


def identifier(table: TableName) -> sql.Identifier:
    """Quote a table's name."""
    return sql.Identifier(table.schema, table.name)


def block_renamed(conn: Connection, definition: Definition) -> ObjectPlan | None:
    """Return a blocked plan if the outbox table is missing because it was renamed, otherwise None.

    A new, empty table would look healthy while the application writes to the renamed one.
    """
    names = relay_names(definition)
    known_by = {
        "publications": [shard.postgres.publication for shard in definition.shards],
        "relay_index": names.qualified(names.index).as_string(conn),
    }
    statement = catalog.publication_statement("read_renamed_outbox", server_major(conn))
    row = conn.execute(statement, known_by).fetchone()
    if row is None:
        return None
    why = f"does not exist: this pipeline's outbox is now called {row[0]}"
    return blocked(
        KIND, str(definition.outbox.table), why, "rename it back, or set outbox.table to the new name"
    )


def refuse_referenced(conn: Connection, table: TableName) -> None:
    """Raise Refused if a foreign key refers to the table. Call this before removing rows from it.

    Removing a row would fail, or would delete or change the rows that refer to it.
    """
    name = {"table": identifier(table).as_string(None)}
    for schema, other, key in conn.execute(statements.get("read_foreign_key_to_table"), name):
        drop = f"ALTER TABLE {quoted(schema)}.{quoted(other)} DROP CONSTRAINT {quoted(key)}"
        raise Refused(
            f"foreign key {key} of table {schema}.{other} refers to it, so removing published rows would "
            "fail or change that table",
            where=f"table {table}",
            remedy=f"if it is not needed: {step_sql.script(step_sql.with_several_locks([drop]))}",
        )


def read_days_in_default(
    conn: Connection, live: LiveTable | None, outbox: Outbox, today: date
) -> frozenset[str]:
    """Return the days (YYYYMMDD), from `today` onwards, that have rows in the default partition.

    PostgreSQL cannot create a partition for such a day.
    """
    name = f"{outbox.table.name}_default"
    if live is None or not live.ours or name not in live.partitions:
        return frozenset()
    query = statements.compose("read_days_in_default_partition", table=TableName(outbox.table.schema, name))
    return frozenset(day for (day,) in conn.execute(query, {"first": datetime.combine(today, time(), UTC)}))


def plan(
    live: LiveTable | None,
    outbox: Outbox,
    rights: Rights,
    today: date,
    taken: frozenset[str] = frozenset(),
    *,
    require_spare: bool = False,
) -> ObjectPlan:
    """Compare the outbox table with the definition and plan the changes it needs. Performs no I/O.

    Daily partitions are created DAYS_AHEAD days in advance. Every midnight, one more partition becomes
    due, and it is missing until maintenance next runs. If only that partition is missing, the table
    is up to date, unless `require_spare` is set. The days in `taken` get no partition; see
    `read_days_in_default`.

    A table with `outbox.columns` is adopted, and its structure is not compared.
    """
    if outbox.columns is not None:
        return _plan_adopted(live, outbox, rights)
    if live is None:
        return _plan_missing(outbox, rights, today)

    unsafe = [*_shape(live, outbox), *_columns(live, outbox), *_checks(live, outbox)]
    if unsafe:
        changes = [difference.change for difference in unsafe]
        listed = some_of([f"{change.field} is {change.have}, expected {change.want}" for change in changes])
        why = f"exists with a different structure: {listed}"
        return blocked(KIND, str(outbox.table), why, _remedy(unsafe, outbox), changes=changes)

    safe = list(_safe_changes(live, outbox, today, taken))
    spare = expected_partitions(outbox, today)[-1]
    if not require_spare and all(change.subject == spare for change, _ in safe):
        safe = []

    warnings = tuple(
        f"rows dated {day} are in {outbox.table.name}_default, so no partition can be created for that day: "
        f"run {outboxctl('watch')} with maintenance enabled, or run {outboxctl('prune')} every day"
        for day in sorted(taken)
    )
    return replace(plan_changes(KIND, str(outbox.table), live, rights, safe), warnings=warnings)


def plan_changes(
    kind: str, name: str, live: LiveTable | Publication, rights: Rights, safe: Sequence[Change]
) -> ObjectPlan:
    """Plan the changes to an existing object, which only its owner may make."""
    if not safe:
        return ObjectPlan(kind, name, State.PRESENT)

    changes = tuple(dict.fromkeys(change for change, _ in safe))  # one may take several statements
    to_execute = tuple(statement for _, statement in safe)
    planned = ObjectPlan(kind, name, State.DIFFERENT, changes, text_of(to_execute), sql=to_execute)
    if not live.ours:
        why = f"belongs to {live.owner}, so {rights.role} cannot change it"
        return not_permitted(planned, why, f"run the command as {live.owner}")
    return planned


def block_untrusted(outbox: Outbox, untrusted: Untrusted) -> ObjectPlan:
    """Return a plan that makes `apply` refuse the outbox table, because using it could run untrusted code."""
    is_outbox = untrusted.object == str(outbox.table)
    return blocked(
        KIND,
        str(outbox.table),
        untrusted.why if is_outbox else f"{untrusted.object}: {untrusted.why}",
        untrusted.remedy_in_outbox,
    )


def ddl(outbox: Outbox, today: date | None) -> tuple[sql.Composed, ...]:
    """Return the statements that create the table, its triggers, parameters and partitions.

    Without `today`, the server chooses the days of the partitions when it runs the statements.
    """
    created = _create(outbox)
    triggers = [statements.compose("create_copy_trigger", table=outbox.table)]
    if outbox.rows is RowPolicy.KEPT:
        triggers += delete_trigger.ddl(outbox.table)
        triggers.append(delete_trigger.statement("delete_trigger_mark_original", outbox.table))

    columns: list[sql.Composed] = []
    for column in header_columns.declared(outbox):
        columns.extend(header_columns.add(outbox.table, column))

    if outbox.partition is Partitioning.NONE:
        return created, *columns, *triggers, _autovacuum(outbox.table)

    names = expected_partitions(outbox, today) if today else (f"{outbox.table.name}_default",)
    partitions = []
    for name in names:
        partitions.append(_partition(outbox, name))
        partitions.append(_autovacuum(TableName(outbox.table.schema, name)))
    if today is None:
        partitions.append(_coming_days(outbox))
    return created, *columns, *triggers, *partitions


def _coming_days(outbox: Outbox) -> sql.Composed:
    name = TableName(outbox.table.schema, f"{outbox.table.name}_<YYYYMMDD>")
    template = text_of([_day_partition(outbox, name.name, "<day>", "<next day>"), _autovacuum(name)])
    return statements.compose("migration_of_days", days=DAYS_AHEAD, template=template)


def _create(outbox: Outbox) -> sql.Composed:
    """Return the CREATE TABLE statement of the outbox."""
    daily = outbox.partition is Partitioning.DAILY
    binary = outbox.payload is Payload.BYTEA
    return statements.compose(
        "create_outbox",
        table=outbox.table,
        primary_key=sql.SQL(", ").join(map(sql.Identifier, _primary_key(outbox))),
        partition_by=sql.SQL("PARTITION BY RANGE (occurred_at)" if daily else ""),
        payload_type=sql.SQL("bytea" if binary else "jsonb"),
        payload_on_the_wire=sql.SQL("payload" if binary else "payload::text"),
        aggregate_type_pattern=record.AGGREGATE_TYPE_PATTERN,
        max_aggregate_type=record.MAX_AGGREGATE_TYPE,
        max_aggregate_id=record.MAX_AGGREGATE_ID,
        max_event_type=record.MAX_EVENT_TYPE,
        max_trace_text=record.MAX_TRACE_TEXT,
        max_headers_bytes=record.MAX_HEADERS_BYTES,
        max_payload_bytes=record.MAX_PAYLOAD_BYTES,
    )


def _autovacuum(table: TableName) -> sql.Composed:
    return statements.compose("set_outbox_autovacuum", table=table)


def _plan_missing(outbox: Outbox, rights: Rights, today: date) -> ObjectPlan:
    name, schema, role = str(outbox.table), outbox.table.schema, quoted(rights.role)
    to_execute = ddl(outbox, today)
    if not rights.schema_exists:
        to_execute = (statements.compose("create_schema", schema=sql.Identifier(schema)), *to_execute)
    planned = ObjectPlan(KIND, name, State.MISSING, statement=text_of(to_execute), sql=to_execute)

    if not rights.schema_exists and not rights.create_in_database:
        why = f"{rights.role} may not create schema {schema}"
        return not_permitted(
            planned, why, rights.remedy(f"CREATE SCHEMA {quoted(schema)} AUTHORIZATION {role}")
        )
    if rights.schema_exists and not rights.create_in_schema:
        why = f"{rights.role} may not create tables in schema {schema}"
        return not_permitted(
            planned, why, rights.remedy(f"GRANT CREATE ON SCHEMA {quoted(schema)} TO {role}")
        )
    return planned


def _plan_adopted(live: LiveTable | None, outbox: Outbox, rights: Rights) -> ObjectPlan:
    if live is not None:
        changes = [*_trigger(live, outbox), *_delete_trigger(live, outbox), *_requested(live, outbox)]
        return plan_changes(KIND, str(outbox.table), live, rights, changes)
    why = "does not exist, and apply does not create the table if outbox.columns is set"
    return blocked(KIND, str(outbox.table), why, "correct outbox.table, or leave out outbox.columns")


# -- differences that only an operator may change ----------------------------------------------------


@dataclass(frozen=True, slots=True)
class _Difference:
    """A difference that blocks `apply`, with either the ALTER TABLE action that removes it, or advice."""

    change: FieldChange
    action: str = ""
    advice: str = ""


def alter_script(table: TableName, changes: str) -> str:
    """Return a script with which an operator can safely run ALTER TABLE statements on a table in use."""
    return step_sql.script(step_sql.altering(identifier(table).as_string(None), changes))


def _remedy(differences: Sequence[_Difference], outbox: Outbox) -> str:
    if len(differences) > 3:
        return str(_OTHER_TABLE)
    if advice := [difference.advice for difference in differences if difference.advice]:
        return "; ".join(dict.fromkeys(advice))
    changes = (f"ALTER TABLE {_name(outbox)} {difference.action}" for difference in differences)
    return alter_script(outbox.table, "; ".join(changes))


def _shape(live: LiveTable, outbox: Outbox) -> Iterator[_Difference]:
    """Yield each difference in the table's kind or keys, with a remedy. Any difference blocks `apply`."""
    want_kind = {Partitioning.NONE: "r", Partitioning.DAILY: "p"}[outbox.partition]
    if live.kind != want_kind:
        kinds = {"r": "table", "p": "partitioned table", "v": "view", "m": "materialized view"}
        have, want = kinds.get(live.kind, f"relation of kind {live.kind}"), kinds[want_kind]
        advice = "choose another outbox.table, or set outbox.partition to match"
        yield _Difference(FieldChange("kind", have, want), advice=advice)
        return

    if outbox.partition is Partitioning.DAILY and live.partition_key != "RANGE (occurred_at)":
        change = FieldChange("partition key", str(live.partition_key), "RANGE (occurred_at)")
        yield _Difference(change, advice="choose another outbox.table")

    want_key = _primary_key(outbox)
    if list(live.primary_key) != want_key:
        columns = ", ".join(want_key)
        change = FieldChange("primary key", ", ".join(live.primary_key) or "none", columns)
        if live.primary_key:
            advice = f"replace the primary key with one on ({columns}), or choose another outbox.table"
            yield _Difference(change, advice=advice)
        else:
            yield _Difference(change, f"ADD PRIMARY KEY ({columns})")


def _columns(live: LiveTable, outbox: Outbox) -> Iterator[_Difference]:
    """Yield the differences in columns that block `apply`, each with a remedy.

    Missing nullable columns are not reported, except for the payload column.
    """
    remaining = {column["name"]: column for column in live.columns}

    def differs(name: str, have: str, want: str, remedy: str) -> _Difference:
        return _Difference(FieldChange(f"column {name}", have, want), f"ALTER COLUMN {remedy}")

    for name, sql_type, nullable, default in _wanted_columns(outbox):
        column = remaining.pop(name, None)
        if column is None:
            if not nullable or name == "payload":
                advice = f"ALTER TABLE {_name(outbox)} ADD COLUMN {name} …"
                yield _Difference(_missing_column(name, sql_type), advice=advice)
            continue

        if column["type"] != sql_type:
            yield differs(name, column["type"], sql_type, f"{name} TYPE {sql_type}")
        if nullable and column["not_null"]:
            yield differs(name, "NOT NULL", "nullable", f"{name} DROP NOT NULL")
        if not nullable and not column["not_null"]:
            yield differs(name, "nullable", "NOT NULL", f"{name} SET NOT NULL")
        if nullable and column["default"] not in (None, default):
            # Debezium emits the default instead of NULL (measured on 3.7.0.Final).
            change = f"SET DEFAULT {default}" if default else "DROP DEFAULT"
            want = f"DEFAULT {default}" if default else "no default"
            yield differs(name, f"DEFAULT {column['default']}", want, f"{name} {change}")
        if name == "position" and not column["identity"]:
            identity = "GENERATED ALWAYS AS IDENTITY"
            yield differs(name, "no identity", identity, f"{name} ADD {identity}")

    # The remaining columns are the application's. Our INSERT gives them no value, so none may require one.
    for name, column in remaining.items():
        if column["not_null"] and column["default"] is None and not column["identity"]:
            remedy = f"{quoted(name)} DROP NOT NULL"
            yield differs(name, "NOT NULL without default", "absent or nullable", remedy)


def _checks(live: LiveTable, outbox: Outbox) -> Iterator[_Difference]:
    """Yield each missing or different CHECK constraint, with a remedy. Any difference blocks `apply`."""
    have = {_normalized(definition) for definition in live.checks.values()}
    columns = {column["name"] for column in live.columns}
    for name, definition in expected_checks(outbox).items():
        column = name.split("_fit")[0]
        if _normalized(definition) in have or column not in columns:
            continue

        action = f"ADD CONSTRAINT {name} {definition} NOT VALID"
        if name in live.checks:
            action = f"DROP CONSTRAINT {name}, {action}"
        yield _Difference(FieldChange(f"check {name}", live.checks.get(name, "missing"), definition), action)


# -- changes that apply makes ------------------------------------------------------------------------


def _safe_changes(live: LiveTable, outbox: Outbox, today: date, taken: frozenset[str]) -> Iterator[Change]:
    """Yield the changes that `apply` makes to an existing table. The days in `taken` get no partition."""
    yield from _header_columns(live, outbox)
    yield from _trigger(live, outbox)
    yield from _delete_trigger(live, outbox)
    if outbox.partition is Partitioning.NONE:
        yield from _options(live.options, outbox.table)
        return

    yield from missing_partitions(live, outbox, today, taken)
    for name, partition in live.partitions.items():
        yield from _options(partition["options"], TableName(outbox.table.schema, name))


def missing_partitions(
    live: LiveTable, outbox: Outbox, today: date, taken: frozenset[str]
) -> Iterator[Change]:
    """Yield the changes that create the missing daily partitions, except for the days in `taken`. No I/O.

    A partition is given to the table's owner. Otherwise only the role that created it could drop it, and
    other roles might not trust it.
    """
    owner = sql.Identifier(live.owner)
    for name in expected_partitions(outbox, today):
        table = TableName(outbox.table.schema, name)
        if name not in live.partitions and name.rpartition("_")[2] not in taken:
            made = FieldChange(f"partition {name}", "missing", "present", ChangeKind.MISSING_PARTITION, name)
            yield made, _partition(outbox, name)
            field, kind = f"partition {name} parameters", ChangeKind.PARTITION_PARAMETERS
            configured = FieldChange(field, "missing", "set", kind, name)
            yield configured, _autovacuum(table)
            yield (
                configured,
                sql.SQL("ALTER TABLE {} OWNER TO {}").format(sql.Identifier(table.schema, name), owner),
            )


def _requested(live: LiveTable, outbox: Outbox) -> Iterator[Change]:
    """Yield the changes to an adopted table for `outbox.add_position` and `outbox.add_constraints`.

    Adding `position` rewrites the table, and readers and writers wait until that is done. The constraints do
    not check existing rows.
    """
    table = outbox.table
    if adds_position(live, outbox):
        yield _missing_column("position", "bigint"), _position_column(live, outbox)

    if not outbox.add_constraints:
        return
    for check, statement, name, limit in _ADDED_CHECKS:
        if check not in live.checks:
            binary = name == "payload" and outbox.payload is Payload.BYTEA
            added = statements.compose(
                statement,
                table=table,
                check=sql.Identifier(check),
                column=sql.Identifier(outbox.column(name)),
                type=sql.SQL("bytea" if binary else "text"),
                aggregate_type_pattern=record.AGGREGATE_TYPE_PATTERN,
                limit=limit,
            )
            yield FieldChange(f"check {check}", "missing", "NOT VALID"), added


def adds_position(live: LiveTable | None, outbox: Outbox) -> bool:
    """Return whether `apply` would add the column `position` to an adopted table. Performs no I/O."""
    if live is None or outbox.columns is None or not outbox.add_position:
        return False
    return all(column["name"] != "position" for column in live.columns)


def check_added_position(conn: Connection, outbox: Outbox, planned: ObjectPlan) -> ObjectPlan:
    """Warn how long adding the `position` column will take, and block the plan if adding it would fail."""
    estimate = position_column.estimate_rewrite(conn, outbox.table)
    planned = replace(planned, warnings=(*planned.warnings, estimate))

    obstacle = position_column.find_obstacle(conn, outbox.table)
    if obstacle is None or (obstacle.lacks_privilege and planned.state is State.BLOCKED):
        return planned
    if obstacle.lacks_privilege:
        return not_permitted(planned, obstacle.cause, str(obstacle.next_step))
    return blocked(KIND, planned.name, obstacle.cause, str(obstacle.next_step), changes=planned.changes)


def _position_column(live: LiveTable, outbox: Outbox) -> sql.Composed:
    """Return the statement that adds `position` and numbers the existing rows, oldest first."""
    types = {column["name"]: column["base_type"] for column in live.columns}
    time_column = outbox.column("occurred_at")
    has_times = types.get(time_column, "").startswith("timestamp")

    return statements.compose(
        "add_position",
        quote=sql.SQL(dollar_quote(f"{outbox.table} {time_column}")),
        table=outbox.table,
        name=identifier(outbox.table).as_string(None),
        occurred_at=sql.Identifier(time_column) if has_times else sql.SQL("NULL::timestamptz"),
    )


def _header_columns(live: LiveTable, outbox: Outbox) -> Iterator[Change]:
    """Yield the missing parts of the header columns. A declared column is added to the relay's tables too."""
    defaults = {column["name"]: column["default"] for column in live.columns}
    declared = header_columns.declared(outbox)
    for column in (*header_columns.STANDARD, *declared):
        check = header_columns.check_name(column)
        if column.name not in defaults:
            change = _missing_column(column.name, column.sql_type)
            yield from ((change, statement) for statement in header_columns.add(outbox.table, column))
        elif column in declared and check not in live.checks:  # the application has added it
            change = FieldChange(f"check {check}", "missing", "NOT VALID")
            yield from ((change, statement) for statement in header_columns.add(outbox.table, column))
        elif defaults[column.name] is None:
            change = FieldChange(f"column {column.name}", "no default", f"DEFAULT '{column.unset}'")
            yield change, header_columns.set_default(outbox.table, column)


def _missing_column(name: str, sql_type: str) -> FieldChange:
    return FieldChange(f"column {name}", "missing", sql_type, ChangeKind.MISSING_COLUMN, name)


def _trigger(live: LiveTable, outbox: Outbox) -> Iterator[Change]:
    """Yield a change that adds or enables a BEFORE INSERT row trigger, unless the outbox already has one.

    With such a trigger, each row of a COPY gets its own LSN, as Debezium requires. The trigger need not fire,
    and ours never does.
    """
    if any(live.row_triggers.values()):
        return

    table = outbox.table
    if TRIGGER in live.row_triggers:
        statement = statements.compose("enable_row_trigger", table=table, trigger=sql.Identifier(TRIGGER))
        yield FieldChange(f"trigger {TRIGGER}", "disabled", "enabled", ChangeKind.ROW_TRIGGER), statement
        return

    statement = statements.compose("create_copy_trigger", table=table)
    yield (
        FieldChange(f"trigger {TRIGGER}", "missing", "BEFORE INSERT FOR EACH ROW", ChangeKind.ROW_TRIGGER),
        statement,
    )


def _delete_trigger(live: LiveTable, outbox: Outbox) -> Iterator[Change]:
    """Yield the changes that enable the delete trigger if rows are kept, and disable it otherwise."""
    field, wanted = f"trigger {delete_trigger.NAME}", outbox.rows is RowPolicy.KEPT
    enabled = live.keep_rows is not None and live.keep_rows.enabled
    if wanted and live.keep_rows is None:
        create_function, create_trigger = delete_trigger.ddl(outbox.table)
        yield FieldChange(f"function of {field}", "unused or missing", "present"), create_function
        yield FieldChange(field, "missing", "AFTER DELETE FOR EACH ROW"), create_trigger
    elif wanted and not enabled:
        statement = delete_trigger.statement("enable_row_trigger", outbox.table)
        yield FieldChange(field, "disabled", "enabled"), statement
    elif enabled and not wanted:
        statement = delete_trigger.statement("delete_trigger_disable", outbox.table)
        yield FieldChange(field, "enabled", "disabled"), statement


def _options(options: Sequence[str], table: TableName) -> Iterator[Change]:
    have = dict(option.split("=", 1) for option in options)
    want = expected_options()
    # A different value is assumed to be deliberate.
    if missing := ", ".join(f"{name} = {value}" for name, value in want.items() if name not in have):
        statement = statements.compose("set_table_parameters", table=table, parameters=sql.SQL(missing))
        yield FieldChange(f"parameters of {table.name}", "not set", missing), statement


# -- the structure of the definition -----------------------------------------------------------------


def _wanted_columns(outbox: Outbox) -> Iterator[tuple[str, str, bool, str | None]]:
    for column in (*record.COLUMNS, *header_columns.declared(outbox)):
        sql_type = outbox.payload.value if column.name == "payload" else column.sql_type
        yield column.name, _TYPE_NAMES.get(sql_type, sql_type), column.nullable, column.default


def _primary_key(outbox: Outbox) -> list[str]:
    # The key of a partitioned table has to contain the column that chooses the partition.
    return ["id", "occurred_at"] if outbox.partition is Partitioning.DAILY else ["id"]


def expected_checks(outbox: Outbox) -> dict[str, str]:
    """Return the CHECK constraints that the outbox table should have, as SQL text by constraint name."""
    return {name: " ".join(text.split()) for name, text in _CHECK.findall(_create(outbox).as_string(None))}


def expected_options() -> dict[str, str]:
    """Return the autovacuum storage parameters that the outbox table should have, keyed by name."""
    return dict(_OPTION.findall(statements.get("set_outbox_autovacuum")))


def expected_partitions(outbox: Outbox, today: date) -> tuple[str, ...]:
    """Return the names of the default partition and the partitions for today and the next DAYS_AHEAD days."""
    days = (today + timedelta(days=ahead) for ahead in range(DAYS_AHEAD + 1))
    return f"{outbox.table.name}_default", *(f"{outbox.table.name}_{day:%Y%m%d}" for day in days)


def _partition(outbox: Outbox, name: str) -> sql.Composed:
    partition = sql.Identifier(outbox.table.schema, name)
    suffix = name.removeprefix(f"{outbox.table.name}_")
    if suffix == "default":
        return statements.compose("create_outbox_default_partition", partition=partition, table=outbox.table)
    day = date.fromisoformat(suffix)
    return _day_partition(outbox, name, str(day), str(day + timedelta(days=1)))


def _day_partition(outbox: Outbox, name: str, day: str, next_day: str) -> sql.Composed:
    return statements.compose(
        "create_outbox_partition",
        partition=sql.Identifier(outbox.table.schema, name),
        table=outbox.table,
        first=f"{day} 00:00:00+00",
        behind=f"{next_day} 00:00:00+00",
    )


def _normalized(check: str) -> str:
    """Strip whitespace, parentheses, casts and NOT VALID so that CHECK constraints can be compared."""
    return re.sub(r"::\w+|NOT VALID$|[\s()]", "", check)


def _name(outbox: Outbox) -> str:
    return identifier(outbox.table).as_string(None)

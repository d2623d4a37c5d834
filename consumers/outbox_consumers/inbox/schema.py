"""The tables that a consumer needs in its own database, created by `outboxctl inbox init` or a migration."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import date, timedelta
from typing import Any, Final

import psycopg
from psycopg import errors
from psycopg.sql import SQL, Composable, Identifier, Literal

from outbox_connectors.shared.postgres import table_upgrades
from outbox_connectors.shared.postgres.table_upgrades import AddedColumn
from outbox_consumers import sql
from outbox_consumers.errors import InboxUnusable
from outbox_consumers.inbox import discard_index
from outbox_consumers.inbox.claims import DEFAULT_TABLE, cursor_of
from outbox_consumers.inbox.retention import AHEAD, create_day_statement

RELATIONS = ("table", "partition", "index", "view")  # steps of other kinds are applied anew each time
# Maps the kind of job that an index covers to the statement that creates the index.
INDEXES: Final = {
    "ready": "durable_create_ready_index",
    "head": "durable_create_head_index",
    "behind": "durable_create_behind_index",
    "new": "durable_create_new_index",
    "later": "durable_create_later_index",
    "timer": "durable_create_timer_index",
    "leased": "durable_create_leased_index",
    "ended": "durable_create_ended_index",
    "id": "durable_create_id_index",
    "incompatible": "durable_create_incompatible_index",
}
# PostgreSQL truncates names to 63 bytes; two truncated names could be the same.
_MAX_BASE_BYTES: Final = 40


@dataclass(frozen=True, slots=True)
class Step:
    """One or more SQL statements that set up an object of the inbox, with its kind and name."""

    kind: str
    name: str
    statement: str


def steps(
    table: str = DEFAULT_TABLE, roles: Sequence[str] = (), *, daily_from: date | None = None
) -> tuple[Step, ...]:
    """Return the idempotent steps that create the inbox, in order.

    `roles` are granted the rights that a consumer needs. The inbox is a plain table, because
    `pg_restore --clean` fails on the primary key of a partition. If `daily_from` is given, the inbox has
    daily partitions instead, starting around that day.
    """
    return (
        *_inbox_steps(table, daily_from),
        Step("partial index", f"of {table}", discard_index.statement_for_small_inbox(table)),
        Step("table", f"{table}_dead_letter", _filled("create_dead_letter", table)),
        *_job_steps(table),
        Step("table", f"{table}_journal", _filled("create_journal", table)),
        Step("replica identity", f"of {table}_journal", _replica_identity(table, f"{table}_journal")),
        Step("table", f"{table}_member", _filled("create_member", table)),
        Step("table", f"{table}_attempt", _filled("create_attempt", table)),
        Step("table", f"{table}_group", _filled("create_group", table)),
        Step(
            "format",
            f"of {table}_group",
            _filled("upgrade_groups", table, group_name=sql.table_name(f"{table}_group")),
        ),
        Step("table", f"{table}_position", _position_table(table)),
        *(
            Step("rights", f"of {role} on {table}", _filled("grant_inbox", table, role=sql.role(role)))
            for role in roles
        ),
        *(Step("rights", f"of {role} on {table}_journal", _journal_rights(table, role)) for role in roles),
    )


def added_columns(todo: Iterable[Step]) -> Iterator[tuple[str, AddedColumn]]:
    """Yield (table name, column) for each column that an earlier release's tables may lack."""
    for step in todo:
        if step.kind == "table":
            for column in table_upgrades.added_columns(sql.table(step.name), step.statement):
                yield step.name, column


def find_missing_columns(conn: psycopg.Connection[Any], todo: Iterable[Step]) -> tuple[Step, ...]:
    """Return the steps that add missing columns to the existing tables in `todo`."""
    cursor = cursor_of(conn)
    return tuple(
        Step("column", f"{table}.{column.name}", column.statement.as_string(None))
        for table, column in added_columns(todo)
        if cursor.execute(column.is_missing_query).fetchone() is not None
    )


def without_days(todo: Iterable[Step]) -> tuple[Step, ...]:
    """Leave out the daily partitions, so that the statements are the same on any day."""
    return tuple(step for step in todo if step.kind != "partition" or step.name.endswith("_default"))


def _inbox_steps(table: str, daily_from: date | None) -> Iterator[Step]:
    create = _filled("create_inbox", table)
    if daily_from is None:
        yield Step("table", table, create)
        return

    yield Step("table", table, f"{create.rstrip()} PARTITION BY RANGE (event_id)")

    default = f"{table}_default"
    yield Step("partition", default, _filled("create_inbox_default", table, partition=sql.table(default)))

    for days_ahead in range(-1, AHEAD.days + 1):
        day = daily_from + timedelta(days=days_ahead)
        yield Step("partition", f"{table}_p{day:%Y%m%d}", create_day_statement(table, day).decode())


def _job_steps(table: str) -> Iterator[Step]:
    yield Step("table", f"{table}_job", _filled("durable_create_job", table))
    for statement, name in zip(INDEXES.values(), index_names(table), strict=True):
        yield Step("index", name, _filled(statement, table, index=Identifier(name)))

    values = {
        "job_name": sql.table_name(f"{table}_job"),
        "webhooks": Literal(sql.WEBHOOKS_CONSUMER),
        "suffix": Literal(sql.PARKED_SUFFIX),
        "suffix_length": Literal(len(sql.PARKED_SUFFIX)),
    }
    yield Step("trigger", f"of {table}_job", _filled("durable_create_trigger", table, **values))


def index_names(table: str) -> tuple[str, ...]:
    """Return the names of the job table's indexes, in the order of INDEXES."""
    return tuple(index_name(table, f"job_{kind}") for kind in INDEXES)


def index_name(table: str, suffix: str) -> str:
    """Return an index name of the form `<table>_<suffix>`, without the table's schema.

    PostgreSQL limits names to 63 bytes. A long table name is therefore shortened with a hash, and `suffix`
    must not exceed 22 bytes.
    """
    base = table.split(".", 1)[-1]
    if len(base.encode()) > _MAX_BASE_BYTES:
        base = f"{base[:10]}_{hashlib.sha256(base.encode()).hexdigest()[:16]}"
    return f"{base}_{suffix}"


def _filled(name: str, table: str, /, **parts: Composable) -> str:
    return sql.compose(name, table, **parts).decode()


def _replica_identity(table: str, name: str) -> str:
    return _filled("create_replica_identity", table, name=sql.table_name(name), table=sql.table(name))


def _position_table(table: str) -> str:
    names = {f"{kind}_name": sql.table_name(f"{table}_{kind}") for kind in ("group", "position")}
    create = SQL(sql.get("create_position").rstrip()).format(**sql.tables(table))
    return _filled("create_position_with_rights", table, create=create, **names)


def _journal_rights(table: str, role: str) -> str:
    revoke, grant = (
        _filled(name, table, role=sql.role(role)) for name in ("revoke_journal_changes", "grant_journal")
    )
    return f"{revoke.rstrip()};\n{grant}"


def find_missing_tables(conn: psycopg.Connection[Any], tables: Iterable[str]) -> tuple[str, ...]:
    """Return the names in `tables` that do not exist in the database."""
    names = {sql.table(name).as_string(None): name for name in tables}
    present = {name for (name,) in cursor_of(conn).execute(sql.get("find_tables"), {"tables": list(names)})}
    return tuple(name for quoted, name in names.items() if quoted not in present)


def find_in_later_schema(conn: psycopg.Connection[Any], table: str) -> str | None:
    """Return the schema of a table that search_path finds, unless new tables are created in that schema."""
    query = sql.get("find_table_in_later_schema")
    row = cursor_of(conn).execute(query, {"table": sql.table(table).as_string(None)}).fetchone()
    return str(row[0]) if row else None


def relation(table: str, step: Step) -> Identifier:
    """Return the quoted name of the table, partition, index or view that a step creates."""
    schema = table[: table.find(".") + 1]  # an index is in the schema of its table
    return sql.table(schema + step.name if step.kind == "index" else step.name)


def find_existing(conn: psycopg.Connection[Any], table: str, todo: Sequence[Step]) -> set[Step]:
    """Return the steps whose table, partition, index or view already exists."""
    names = {relation(table, step).as_string(None): step for step in todo if step.kind in RELATIONS}
    rows = cursor_of(conn).execute(sql.get("find_tables"), {"tables": list(names)})
    return {names[name] for (name,) in rows}


def build_indexes(
    conn: psycopg.Connection[Any], table: str, todo: Sequence[Step], on_progress: Callable[[str], None]
) -> None:
    """Build the missing indexes of existing tables CONCURRENTLY, so that their writers do not wait.

    This waits indefinitely for older transactions. An invalid index left by an interrupted build is rebuilt.
    `conn` must be in autocommit mode.
    """
    if find_missing_tables(conn, [f"{table}_job"]):
        return

    cursor = cursor_of(conn)
    for step in todo:
        if step.kind != "index":
            continue

        index = Identifier(*table.split(".", 1)[:-1], step.name)
        valid = cursor.execute(sql.get("read_index_validity"), {"index": index.as_string(None)}).fetchone()
        if valid == (True,):
            continue

        if valid:  # the row is (False,): the index exists, but is invalid
            conn.execute(sql.compose("drop_invalid_index", table, index=index).decode())
        on_progress(f"index {step.name}: building it, which may wait for open transactions")
        concurrent = step.statement.replace("INDEX IF NOT", "INDEX CONCURRENTLY IF NOT", 1)
        with suppress(errors.UndefinedTable):  # `apply` creates the table and its index together
            conn.execute(concurrent)


def apply(conn: psycopg.Connection[Any], todo: Sequence[Step]) -> None:
    """Run the steps in the open transaction of `conn`. If there is none, begin one and commit it.

    Raises InboxUnusable if the steps add partitions to an inbox that is a plain table.
    """
    try:
        with conn.transaction():
            for step in todo:
                conn.execute(step.statement)
    except (errors.WrongObjectType, errors.InvalidObjectDefinition) as error:
        raise InboxUnusable(
            str(error).splitlines()[0],
            remedy="stop its consumers, rename that table, run this again and copy the rows over with "
            "INSERT INTO ... SELECT",
        ) from error

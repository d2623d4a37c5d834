"""Add, list, retry and discard the outbox's dead letters, which are rows that cannot be published."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, LiteralString
from uuid import UUID

import psycopg
from psycopg import sql
from psycopg.rows import dict_row

from outbox_connectors.definition import Definition
from outbox_connectors.errors import Failed
from outbox_pipeline import sql as statements
from outbox_pipeline.provision import tables
from outbox_pipeline.relay.settings import DEFAULT_STRIPES
from outbox_pipeline.relay.worker_session import identifiers
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.postgres import delete_trigger, outbox_shape
from outbox_pipeline.servers.postgres.row_format import RowFormat
from outbox_pipeline.servers.state.relay_names import relay_names


def add(conn: Connection, definition: Definition, event_id: str, cause: str) -> None:
    """Move a row from the outbox to the dead-letter table, without blocking later rows of its aggregate.

    Runs in one transaction, and creates the table if it does not exist. Raises Refused if a foreign key
    refers to the outbox.
    """
    tables.refuse_referenced(conn, definition.outbox.table)
    variant = outbox_shape.read(conn, definition.outbox).variant

    with delete_trigger.allow_deletes(conn):
        if not _exists(conn, definition):
            for name in (variant("relay_create_dead_letter"), "relay_create_blocking_index"):
                conn.execute(_read_shape_and_compose(conn, definition, name))

        values = {"id": event_id, "cause": cause, "attempts": 1, "blocks": False}
        conn.execute(_read_shape_and_compose(conn, definition, variant("relay_add_dead_letter")), values)


def find(
    conn: Connection,
    definition: Definition,
    *,
    event_id: UUID | str | None = None,
    aggregate_id: str | None = None,
    limit: int | None = None,
    after: Sequence[int] = (0, 0),
    sizes: bool = False,
) -> list[dict[str, Any]]:
    """List dead letters, oldest failure first.

    To fetch the next page, pass the two numbers in the last entry's `cursor` as `after`. An entry's
    `payload_bytes` is filled in only if `sizes` is set. Its `occurred_at` is None if the time is outside the
    range of Python's datetime.
    """
    if not _exists(conn, definition):
        return []

    wanted = outbox_shape.read(conn, definition.outbox).parse_id(str(event_id)) if event_id else None
    values = {"id": wanted, "aggregate_id": aggregate_id, "limit": limit, "sizes": sizes}
    values["after_time"], values["after"] = after

    with conn.cursor(row_factory=dict_row) as cursor:
        return cursor.execute(
            _read_shape_and_compose(conn, definition, "relay_list_dead_letters"), values
        ).fetchall()


def count(conn: Connection, definition: Definition, *, seconds: float | None = None) -> int:
    """Count all dead letters, or only those from the last `seconds`. Returns 0 if the table is missing."""
    if not _exists(conn, definition):
        return 0
    query = _read_shape_and_compose(conn, definition, "relay_count_dead_letters")
    ((found,),) = conn.execute(query, {"seconds": seconds})
    return int(found)


def count_blocked(conn: Connection, definition: Definition) -> int:
    """Count the outbox rows that are blocked by a dead letter of the same aggregate."""
    row = conn.execute(_read_shape_and_compose(conn, definition, "relay_count_blocked")).fetchone()
    return int(row[0]) if row else 0


def retry(conn: Connection, definition: Definition, ids: Sequence[str]) -> int:
    """Move dead letters back to their original outbox positions, and return how many were moved.

    Publishing of the affected aggregates resumes with these rows. Runs as one statement. Raises Failed if a
    row violates an outbox constraint.
    """
    name = outbox_shape.read(conn, definition.outbox).variant("relay_retry_dead_letters")
    try:
        return _change(conn, definition, name, ids)
    except psycopg.errors.IntegrityError as error:
        raise Failed(
            error.diag.message_primary or "the row violates a constraint of the outbox",
            where=f"table {definition.outbox.table}",
            remedy="correct the row in the dead-letter table, or discard it",
        ) from error


def discard(conn: Connection, definition: Definition, ids: Sequence[str]) -> int:
    """Permanently delete the given dead letters in one statement, and return how many were deleted.

    This lets the relay publish the later events of their aggregates.
    """
    return _change(conn, definition, "relay_discard_dead_letters", ids)


def _change(conn: Connection, definition: Definition, name: LiteralString, ids: Sequence[str]) -> int:
    if not ids:
        return 0
    return len(conn.execute(_read_shape_and_compose(conn, definition, name), {"ids": list(ids)}).fetchall())


def _exists(conn: Connection, definition: Definition) -> bool:
    names = relay_names(definition)
    table = names.qualified(names.dead_letter).as_string(conn)
    return conn.execute(statements.get("relay_find_dead_letter_table"), {"table": table}).rowcount == 1


def _read_shape_and_compose(conn: Connection, definition: Definition, name: LiteralString) -> sql.Composed:
    rows = RowFormat(definition, outbox_shape.read(conn, definition.outbox))
    places = identifiers(relay_names(definition), rows, DEFAULT_STRIPES)  # these statements have no stripes
    return statements.compose(name, **places)

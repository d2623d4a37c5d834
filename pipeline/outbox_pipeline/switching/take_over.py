"""Switch a table from the application's own poller to the relay.

A poller's records have no known id, so Kafka cannot be used to determine which rows were delivered. Instead,
the user identifies those rows with a SQL condition. The matching rows are moved to the table
`<outbox>_legacy`, which no command reads or prunes. The history table is not used, because `audit` would
report the rows as missing. The relay publishes all remaining rows.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from functools import partial

import psycopg
from psycopg import sql
from psycopg.rows import class_row

from outbox_connectors.definition import Definition, TableName
from outbox_connectors.errors import Failed, Refused, UsageError
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.provision import tables
from outbox_pipeline.relay import relay_objects
from outbox_pipeline.relay.settings import LAST_POSITION
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.plan import on_one_line
from outbox_pipeline.servers.postgres import delete_trigger, outbox_shape, step_sql, trust, wide_publications
from outbox_pipeline.servers.postgres.outbox_shape import OutboxShape
from outbox_pipeline.servers.state import publisher
from outbox_pipeline.servers.state.publisher import Publisher, Why
from outbox_pipeline.servers.state.relay_names import relay_names

BATCH_ROWS = 5000
QUIET_SECONDS = 5.0  # how long the table is watched for a poller that still runs


@dataclass(frozen=True, slots=True)
class RowCounts:
    """The numbers of outbox rows that do and do not match the user's condition."""

    published: int = 0
    pending: int = 0
    unknown: int = 0  # the condition is NULL
    last: int = 0  # the highest position
    inverted: bool = False  # the newest row matches the condition, but an older one does not


def plan(pipeline: Pipeline, condition: str) -> RowCounts | None:
    """Count the published rows, which match `condition`, and the remaining rows. Changes nothing.

    Returns None if the relay has taken over with this condition. Raises UsageError if PostgreSQL rejects the
    condition, and Failed if the relay is not set up. Raises Refused if the condition is NULL for a row, the
    table has a publisher already, or a foreign key refers to it.
    """
    conn, definition = pipeline.conn, pipeline.definition
    shape, where = outbox_shape.read(conn, definition.outbox), f"table {definition.outbox.table}"
    current = publisher.read_current(conn, definition)
    if current is Publisher.RELAY:
        _refuse_other_condition(conn, definition, shape, condition)
        return None
    if current is Publisher.CDC or definition.ownership.our_table:
        raise Refused(
            "--published is for a table that your own poller publishes (outbox.columns), without a connector",
            where=where,
            remedy=f"run {outboxctl('switch --to relay')}",
        )
    if not relay_objects.read(conn, relay_names(definition)).index_valid:
        raise Failed("is not set up for a relay", where=where, remedy=f"run {outboxctl('relay --init')}")
    tables.refuse_referenced(conn, shape.table)
    wide_publications.refuse_new_tables(conn, shape.table, "legacy")
    found = _count(conn, shape, condition, LAST_POSITION)
    if found.unknown:
        raise Refused(
            f"the condition is NULL for {found.unknown:,} rows, which may or may not be published",
            where=where,
            remedy="make the condition true or false for every row, for example with IS TRUE or IS NOT NULL",
        )
    return found


def take_over(pipeline: Pipeline, condition: str) -> RowCounts | None:
    """Move the rows that meet `condition` out of the outbox, then record the relay as its publisher.

    Writers are not blocked and no data is lost. After an interruption, call this function again. The result
    and errors are the same as for `plan`. Refused is also raised if changes to the table suggest that the
    poller is still running. That check cannot detect a poller that is idle or sleeps for longer than
    QUIET_SECONDS.
    """
    conn, definition = pipeline.conn, pipeline.definition
    with pipeline.hold_lock():
        found = plan(pipeline, condition)
        if found is None:
            return None
        shape = outbox_shape.read(conn, definition.outbox)
        count = partial(_count, conn, shape, condition, found.last)
        pipeline.on_progress(
            f"watching the table for {QUIET_SECONDS:.0f} s, to check that the poller has stopped"
        )
        time.sleep(QUIET_SECONDS)
        _refuse_running_poller(shape, count(), found.published, found.pending)
        if found.published:
            _move(conn, definition, shape, condition, found.last)
            _refuse_running_poller(shape, count(), 0, found.pending)
        publisher.write(conn, definition, Publisher.RELAY, Why.TAKEN_OVER, condition)
        return found


def _refuse_other_condition(
    conn: Connection, definition: Definition, shape: OutboxShape, condition: str
) -> None:
    why, stored_condition = publisher.read_reason(conn, definition)
    names = relay_names(definition)
    if why is Why.TAKEN_OVER and stored_condition == condition:
        return
    where = f"table {shape.table}"
    if why is not Why.TAKEN_OVER:
        raise Refused("the relay is already the publisher, so --published does not apply", where=where)
    written = [names.qualified(names.publisher)]
    undo = [shape.statement("take_over_forget", publisher=names.qualified(names.publisher))]
    if outbox_shape.read_columns(conn, TableName(names.schema, names.legacy)):
        written += [names.qualified(names.legacy), tables.identifier(shape.table)]
        columns = outbox_shape.column_list(one.name for one in shape.live.values() if not one.generated)
        undo.append(
            shape.statement("take_over_move_back", legacy=names.qualified(names.legacy), columns=columns)
        )
    transaction = step_sql.writing(
        [table.as_string(None) for table in written], on_one_line(map(outbox_shape.without_parameters, undo))
    )
    raise Refused(
        f"the relay has taken over with another condition: {stored_condition}",
        where=where,
        remedy="to correct it, stop every relay, and rerun this command after executing this SQL: "
        + step_sql.script(transaction),
    )


def _refuse_running_poller(shape: OutboxShape, now: RowCounts, published: int, pending: int) -> None:
    if now.published > published or now.pending < pending:
        raise Refused(
            "rows are still being published: the poller is running, or the condition is true for new rows",
            where=f"table {shape.table}",
            remedy="stop every instance of the poller, then run this command again",
        )


def _condition(text: str) -> sql.SQL:
    return outbox_shape.beside_parameters(sql.SQL(text))


def _count(conn: Connection, shape: OutboxShape, condition: str, last: int) -> RowCounts:
    query = shape.statement("take_over_count", condition=_condition(condition))
    try:
        with conn.transaction(force_rollback=True), conn.cursor(row_factory=class_row(RowCounts)) as cursor:
            return cursor.execute(query, {"last": last}).fetchone() or RowCounts()
    except psycopg.errors.InsufficientPrivilege:
        raise
    except (psycopg.ProgrammingError, psycopg.DataError, psycopg.NotSupportedError) as error:
        raise UsageError(
            f"--published: {error.diag.message_primary or error}",
            remedy=f"use the syntax of a WHERE clause. Available columns: {', '.join(shape.live)}",
        ) from None


def _move(conn: Connection, definition: Definition, shape: OutboxShape, condition: str, last: int) -> None:
    names = relay_names(definition)
    legacy = names.qualified(names.legacy)
    if not outbox_shape.read_columns(conn, TableName(names.schema, names.legacy)):
        with conn.transaction():
            conn.execute(shape.statement("take_over_create_legacy", legacy=legacy), {})
            conn.execute(shape.statement("take_over_create_legacy_identity", legacy=legacy), {})
    trust.refuse_first(trust.find_untrusted(conn, [legacy.as_string(conn)]))
    move = shape.statement("switch_archive", history=legacy, columns=outbox_shape.column_list(shape.live))
    with conn.cursor("published", withhold=True) as ids:
        ids.execute(shape.statement("take_over_read_ids", condition=_condition(condition)), {"last": last})
        while batch := ids.fetchmany(BATCH_ROWS):
            with delete_trigger.allow_deletes(conn):
                conn.execute(move, {"ids": [one for (one,) in batch]})

"""A relay worker's PostgreSQL session: one connection for locks, batches and notifications.

A worker owns a stripe by holding an advisory lock in this session. If the session ends, the worker loses all
its stripes. A successful query therefore proves that the worker still owns them.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, LiteralString

import psycopg
from psycopg import sql

from outbox_connectors.definition import Definition, Payload
from outbox_connectors.record import Row
from outbox_pipeline import sql as statements
from outbox_pipeline.relay import other_databases
from outbox_pipeline.relay.scan_start import Horizon, ScanStarts
from outbox_pipeline.relay.settings import IDLE_SESSION_MS, LAST_POSITION, MAX_BATCH_BYTES
from outbox_pipeline.servers import Connection, postgres
from outbox_pipeline.servers.postgres import row_format
from outbox_pipeline.servers.postgres.outbox_shape import (
    OutboxShape,
    beside_parameters,
    column_list,
    preferring_indexes,
    without_parameters,
)
from outbox_pipeline.servers.postgres.row_format import RowFormat
from outbox_pipeline.servers.state.relay_names import RelayNames, blocked, not_blocked, relay_names, stripe_of

RECENT_POSITIONS: Final = 1000  # the highest position is first searched for among this many recent ones


@dataclass(frozen=True, slots=True)
class WorkersSeen:
    """The state of a relay's workers, as one worker reads it from PostgreSQL."""

    workers: int  # without those that are cut off from the broker
    held: frozenset[int]  # the stripes that any worker owns
    slot: bool = False  # the connector's slot exists, so it may be publishing the same outbox


class RelaySession:
    """One relay worker's connection to PostgreSQL. Its methods may raise psycopg errors."""

    def __init__(self, conn: Connection, rows: RowFormat, stripes: int) -> None:
        self.row_format = rows
        self.conn = conn
        self.until = LAST_POSITION  # this worker does not publish rows after this position
        self._names = relay_names(rows.definition)
        self._stripes = stripes
        self._composed: dict[str, bytes] = {}
        self.has_notification = True  # rows may have been written before LISTEN
        self.database, _ = other_databases.read_ids(conn, rows.definition)
        self.description = other_databases.describe(conn)
        self._is_cut_off = False
        self.starts = ScanStarts()
        conn.add_notify_handler(self._on_notify)  # for notifications that arrive with a query's result

    @classmethod
    def open(cls, definition: Definition, stripes: int) -> RelaySession:
        """Connect, configure the session and run LISTEN. Raises Unreachable if the connection fails."""
        conn = postgres.connect_as_admin(
            definition, f"outboxctl relay {definition.pipeline}", waits_for_locks=True
        )
        try:
            session = cls(conn, row_format.read(conn, definition), stripes)
            conn.execute(statements.get("relay_set_session"), {"idle_milliseconds": str(IDLE_SESSION_MS)})
            conn.execute(session._statement("relay_listen"))
            mark = {"lock": session._names.lock, "destination": definition.destination.name}
            conn.execute(statements.get("relay_mark_destination"), mark)
        except BaseException:
            conn.close()
            raise
        return session

    def close(self) -> None:
        """End the session, which releases its locks."""
        self.conn.close()

    def _statement(self, name: LiteralString) -> bytes:
        if name not in self._composed:
            places = identifiers(self._names, self.row_format, self._stripes)
            self._composed[name] = statements.compose(name, **places).as_bytes(self.conn)
        return self._composed[name]

    def take_notifications(self) -> bool:
        """Read the notifications that have arrived, without waiting; return whether there were any."""
        self.conn.pgconn.consume_input()
        while self.conn.pgconn.notifies() is not None:
            self.has_notification = True
        found_any, self.has_notification = self.has_notification, False
        return found_any

    def _on_notify(self, _: psycopg.Notify) -> None:
        self.has_notification = True

    # -- ownership -----------------------------------------------------------------------------------

    def try_enter(self) -> bool:
        """Try to register this database session as a relay worker. Return True on success.

        Registration fails while `outboxctl switch` is changing the outbox's publisher.
        """
        return self._lock("relay_try_worker_lock")

    def store_database(self) -> None:
        """Store this database's id in it, so that a later copy can tell which database it comes from."""
        self.conn.execute(self._statement("relay_write_database"))

    def set_cut_off(self, is_cut_off: bool) -> None:
        """Tell the other workers whether this worker is cut off from the broker and should own no stripes."""
        if is_cut_off != self._is_cut_off:
            self._lock("relay_mark_cut_off" if is_cut_off else "relay_unmark_cut_off")
            self._is_cut_off = is_cut_off

    def read_workers(self) -> WorkersSeen:
        asked = {"lock": self._names.lock, "slot": self.row_format.definition.postgres.slot}
        [(workers, cut_off, held, slot)] = self.conn.execute(statements.get("relay_read_workers"), asked)
        return WorkersSeen(max(0, workers - cut_off), frozenset(held), slot)

    def try_lock_stripe(self, stripe: int) -> bool:
        self.starts.forget(stripe)
        return self._lock("relay_try_stripe_lock", stripe=stripe)

    def release_stripe(self, stripe: int) -> None:
        self._lock("relay_release_stripe_lock", stripe=stripe)

    def _lock(self, name: str, **values: int) -> bool:
        ((done,),) = self.conn.execute(statements.get(name), {"lock": self._names.lock, **values})
        return bool(done)

    # -- scan starts --------------------------------------------------------------------------------------

    def raise_scan_starts(self, waiting_types: Mapping[int, frozenset[str]], now: float) -> None:
        """Advance the position at which scans of some stripes start, as far as is safe.

        `waiting_types` has these stripes, each with the aggregate types that wait for a retry. Usually takes
        three round trips.
        """
        settled = self.starts.settled(self._read_horizon(), now)
        if settled is None:
            return

        for types in set(waiting_types.values()):
            stripes = [stripe for stripe in waiting_types if waiting_types[stripe] == types]
            lowest = self._scan("relay_read_lowest_positions", stripes, types, settled)
            self.starts.raise_to(dict(lowest), types)

    def _scan(
        self, name: LiteralString, stripes: Collection[int], held_types: Collection[str], until: int
    ) -> list[Any]:
        values = {
            "stripes": list(stripes),
            "starts": [self.starts.of(stripe, held_types) for stripe in stripes],
            "held_types": list(held_types),
            "until": until,
        }
        return self.conn.execute(self._statement(name), values).fetchall()

    def _read_horizon(self) -> Horizon:
        # Read the sequence first: any writer with an earlier position then either holds a lock or is done.
        table = {"table": self._names.qualified(self._names.outbox).as_string(self.conn)}
        column = {**table, "column": self.row_format.shape.columns["position"]}
        last = self.conn.execute(statements.get("relay_last_position"), column).fetchone()
        found = self.conn.execute(statements.get("relay_read_writers"), table).fetchall()
        return Horizon(int(last[0]) if last else None, frozenset(writer for (writer,) in found))

    # -- batches -------------------------------------------------------------------------------------

    def read_waiting_stripes(
        self, stripes: Collection[int], held_types: Collection[str], until: int = LAST_POSITION
    ) -> frozenset[int]:
        found = self._scan("relay_read_waiting_stripes", stripes, held_types, min(until, self.until))
        return frozenset(stripe for (stripe,) in found)

    def take_over(self, stripe: int) -> tuple[int, list[str]]:
        """Return the number and event ids of a stripe's last batch. Call this after locking the stripe."""
        row = self.conn.execute(self._statement("relay_read_batch"), {"stripe": stripe}).fetchone()
        return (row[0], row[1]) if row else (0, [])

    def take_next_rows(
        self, stripe: int, n: int, limit: int, *, published: Sequence[str], held_types: Collection[str]
    ) -> tuple[list[Row], int]:
        """Remove the `published` ids from the outbox. Return the stripe's next batch and its size in bytes.

        Keep this a single SQL statement. Sending several statements in psycopg's pipeline mode can disable
        PostgreSQL's idle_session_timeout, because a final Flush message stops the timer. A frozen worker
        would then keep its session and its stripes forever (see test_frozen_owner.py).
        """
        choice = {
            "stripe": stripe,
            "n": n,
            "limit": limit,
            "max_bytes": MAX_BATCH_BYTES,
            "published": list(published),
            "start": self.starts.of(stripe, held_types),
            "until": self.until,
            "held_types": list(held_types),
        }

        with self.conn.cursor(binary=True) as cursor:
            found = cursor.execute(self._statement("relay_read_next"), choice).fetchall()
        return [Row._make(values[1:]) for values in found], found[-1][0] if found else 0

    def remove(self, published: Sequence[str]) -> int:
        """Move the rows with these ids to the history table, or delete them. Return their number."""
        archives = self.row_format.definition.keeps_history
        name: LiteralString = "relay_archive_batch" if archives else "relay_delete_batch"
        return self.conn.execute(self._statement(name), {"published": list(published)}).rowcount

    def add_dead_letter(self, row: Row, cause: str, *, attempts: int, blocks: bool) -> None:
        """Move a row from the outbox to the dead-letter table, recording `cause` and `attempts`.

        With `blocks`, later events of the same aggregate wait until the row is retried or discarded.
        """
        values = {"id": row.id, "cause": cause, "attempts": attempts, "blocks": blocks}
        name = self.row_format.shape.variant("relay_add_dead_letter")
        self.conn.execute(self._statement(name), values)


def read_highest_position(conn: Connection, shape: OutboxShape) -> int:
    """Return the highest position of the committed rows in the outbox, or 0 if there is none."""

    def read_highest(after: int | None) -> int:
        query = shape.statement("cutover_read_highest_position")
        with preferring_indexes(conn):
            ((position,),) = conn.execute(query, {"after": after}, prepare=False)
        return int(position or 0)

    table = sql.Identifier(shape.table.schema, shape.table.name).as_string(conn)
    names = {"table": table, "column": shape.columns.get("position")}
    row = conn.execute(statements.get("cutover_read_last_sequence_value"), names).fetchone()

    # A BRIN index cannot find the highest value, but it can find the rows near the end of the sequence.
    if row and row[0] and (highest := read_highest(row[0] - RECENT_POSITIONS)):
        return highest
    return read_highest(None)


def only_topic(definition: Definition) -> str | None:
    """Return the topic that all aggregate types share, or None if they do not share one."""
    if definition.has_kafka and "{aggregate_type}" not in definition.kafka.topic:
        return definition.kafka.topic
    return None


def identifiers(names: RelayNames, rows: RowFormat, stripes: int) -> Mapping[str, sql.Composable]:
    """Return the SQL to substitute for each placeholder in the relay's SQL templates."""
    binary = rows.definition.outbox.payload is Payload.BYTEA
    places = rows.places()
    size = sql.SQL("octet_length({})").format(places["payload_on_the_wire"])
    columns, history = _column_lists(rows.shape), names.qualified(names.history)
    archived = sql.SQL(", archived AS (INSERT INTO {history} ({columns}) SELECT {columns} FROM gone)")
    archives = rows.definition.keeps_history
    header_columns = () if rows.texts else rows.shape.header_columns

    return {
        **places,
        **columns,
        "header_array": sql.SQL("CAST(ARRAY[{}] AS text[])").format(column_list(header_columns)),
        "returning": sql.SQL("RETURNING *" if archives else ""),
        "archived": archived.format(history=history, **columns) if archives else sql.SQL(""),
        "settings": names.qualified(names.settings),
        "batch": names.qualified(names.batch),
        "dead_letter": names.qualified(names.dead_letter),
        "history": history,
        "history_default": names.qualified(f"{names.history}_default"),
        "notify": names.qualified(names.notify),
        "blocking_index": sql.Identifier(names.blocking_index),
        "channel": sql.Identifier(names.channel),
        "channel_name": sql.Literal(names.channel),
        "pipeline": sql.Literal(names.pipeline),
        "stripes": sql.Literal(stripes),
        "payload_type": sql.SQL("bytea" if binary else "jsonb"),
        "payload_bytes": size if rows.definition.ownership.our_table else sql.SQL("payload_bytes"),
        "only_topic": sql.Literal(only_topic(rows.definition)),
        "stripe_of": stripe_of(stripes),
        "blocked": blocked(names),
        "not_blocked": not_blocked(names),
        "database_id": statements.compose("relay_database_id"),
    }


def index_key(rows: RowFormat, stripes: int) -> sql.Composed:
    """Return the key of the index that the relay scans: the stripe, then the position."""
    places = rows.places()
    key = sql.SQL("({}), {}").format(stripe_of(stripes, places["aggregate_id"]), places["position"])
    return without_parameters(key)


def _each(template: LiteralString, columns: Sequence[str]) -> sql.Composed:
    return sql.Composed([sql.SQL(template).format(sql.Identifier(name)) for name in columns])


def _column_lists(shape: OutboxShape) -> dict[str, sql.Composable]:
    insertable = [column for column in shape.live.values() if not column.generated]
    restored = sql.SQL("CAST(original ->> {} AS {})")
    values = (restored.format(column.name, sql.SQL(column.sql_type)) for column in insertable)
    return {
        "columns": column_list(shape.names),
        "header_columns": _each(", {}", shape.header_columns),
        "header_column_definitions": _each(" {} text,", shape.header_columns),
        "column_names": beside_parameters(sql.SQL(", ").join(map(sql.Literal, shape.names))),
        "insertable_columns": column_list(column.name for column in insertable),
        "original_values": beside_parameters(sql.SQL(", ").join(values)),
    }

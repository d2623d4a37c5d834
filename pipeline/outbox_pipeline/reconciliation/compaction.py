"""Check on a compacted topic itself that publishing a missing row cannot take its key back.

A comparison calls a row superseded if a later row of its key was delivered. That row may be gone: pruned,
deleted by the application, or written with `keep=False`. Its record is then the only evidence.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from math import inf

from psycopg import sql

from outbox_connectors.definition import Definition
from outbox_connectors.errors import Failed
from outbox_pipeline.reconciliation.records import RecordForm, RecordIds, Topics
from outbox_pipeline.reconciliation.rounds import Routing, lender
from outbox_pipeline.reconciliation.rows import Rows, read_state
from outbox_pipeline.reconciliation.standing import OutboxRow
from outbox_pipeline.servers import Connection, outbox_shape
from outbox_pipeline.servers.offset_reader import Partition

Positions = Callable[[Sequence[bytes]], dict[int, int]]  # ids -> {index: position}, for those with a row


def compacted_topics(definition: Definition, rows: Iterable[OutboxRow]) -> list[str]:
    """Return those topics of the rows that exist and are compacted. Raises Unreachable."""
    with lender(definition)() as kafka:
        described = kafka.describe({row.topic for row in rows})
        existing = (name for name, state in described.items() if state.id)
        return [name for name in existing if kafka.retention(name, required=True).may_compact]


def possibly_superseded(
    conn: Connection, definition: Definition, rows: Sequence[OutboxRow]
) -> list[OutboxRow]:
    """Return the rows whose key has a record in a compacted topic that is not known to be older.

    A record is older than a row if its own row has a lower position. Without a row of its own, it is older if
    a record behind it in its partition is. Reads those topics once; raises Unreachable and Failed.
    """
    shape = outbox_shape.read(conn, definition.outbox)
    session = Rows(conn, definition.whole, shape, read_state(conn, definition.whole, shape))
    tables = [session.names.outbox, *([session.names.history] if "history" in session.state.present else [])]
    queries: list[sql.Composed] = [
        shape.statement("reconcile_read_positions", table=session.names.qualified(one)) for one in tables
    ]

    def positions(ids: Sequence[bytes]) -> dict[int, int]:
        return dict(row for query in queries for row in conn.execute(query, {"ids": session.id_array(ids)}))

    held: list[OutboxRow] = []
    for name in compacted_topics(definition, rows):
        keyed = [((row.key or "").encode(), row) for row in rows if row.topic == name]
        with lender(definition)() as kafka:
            form = Routing.of(definition, shape).form
            newest = _newest(kafka, form, name, {key for key, _ in keyed}, positions)
        held += (row for key, row in keyed if newest.get(key, -inf) > (row.position or 0))
    return held


def followed_by_others(
    conn: Connection, definition: Definition, rows: Sequence[OutboxRow]
) -> list[OutboxRow]:
    """Return those rows of compacted topics whose key has a later row that is not among `rows`.

    The later row may be a tombstone that Kafka has removed together with the key.
    """
    compacted = compacted_topics(definition, rows)
    keyed = [row for row in rows if row.topic in compacted]
    if not keyed:
        return []
    shape = outbox_shape.read(conn, definition.outbox)
    session = Rows(conn, definition.whole, shape, read_state(conn, definition.whole, shape))
    latest = session.latest_others(keyed)
    return [row for row in keyed if latest.get((row.topic, row.key), -inf) > (row.position or 0)]


def _newest(
    kafka: Topics, form: RecordForm, name: str, keys: Collection[bytes], positions: Positions
) -> dict[bytes, float]:
    """Return for each key with a record the highest position that the row of its last record can have had."""
    state = kafka.describe([name])[name]
    spans = enumerate(map(range, state.starts, state.ends))
    unread = {(name, number): offsets for number, offsets in spans if offsets}
    newest: dict[bytes, float] = {}
    rowless: dict[Partition, set[bytes]] = {at: set() for at in unread}
    reached = dict.fromkeys(unread, 0)
    for batches in kafka.read(unread, form, inf, messages=False) if unread else ():
        for at, batch in batches.items():
            _note(batch, positions(batch.ids) if batch.ids else {}, keys, newest, rowless[at])
            reached[at] = max(reached[at], batch.next_offset)
    if any(reached[at] < offsets.stop for at, offsets in unread.items()):
        raise Failed("could not be read to its end", where=f"topic {name}", remedy="run the command again")
    return newest


def _note(
    batch: RecordIds,
    positions: dict[int, int],
    keys: Collection[bytes],
    newest: dict[bytes, float],
    rowless: set[bytes],
) -> None:
    """Update `newest` by the next records of a partition. `rowless` are the keys that wait for a bound."""
    for place, key in enumerate(batch.keys):
        position = positions.get(place)
        if position is not None and rowless:
            newest.update(dict.fromkeys(rowless, position))
            rowless.clear()
        if key in keys:
            newest[key] = inf if position is None else position
            if position is None:
                rowless.add(key)

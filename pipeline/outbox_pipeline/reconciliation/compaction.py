"""Read a compacted topic to check that republishing a missing row cannot overwrite a newer record.

A comparison marks a row as superseded if a later row with the same key was delivered. However, the later row
may have been pruned, deleted by the application, or written with `keep=False`. Its record in Kafka is then
the only evidence.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from decimal import Decimal
from math import inf

from outbox_connectors.definition import Definition
from outbox_connectors.errors import Failed
from outbox_pipeline.reconciliation.checkpoint import MAX_BIGINT
from outbox_pipeline.reconciliation.position_set import PositionSet
from outbox_pipeline.reconciliation.records import RecordForm, RecordIds, Topics
from outbox_pipeline.reconciliation.rounds import Routing, kafka_lender
from outbox_pipeline.reconciliation.rows import Rows, read_state
from outbox_pipeline.reconciliation.status import OutboxRow
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.kafka.offset_reader import Partition
from outbox_pipeline.servers.postgres import outbox_shape

Rank = Decimal | float  # see `Rows`
Ranks = Callable[[Sequence[bytes]], Mapping[int, Rank]]  # by the index of each id that has a row


def find_compacted_topics(definition: Definition, names: Iterable[str]) -> list[str]:
    """Return the topics in `names` that exist and are compacted.

    Raises Unreachable, or its subclass AccessDenied if the user may not read a topic's configuration.
    """
    with kafka_lender(definition)() as kafka:
        described = kafka.describe(set(names))
        existing = (name for name, state in described.items() if state.id)
        return [name for name in existing if kafka.read_retention(name, required=True).may_compact]


def find_possibly_superseded(
    conn: Connection, definition: Definition, rows: Sequence[OutboxRow]
) -> list[OutboxRow]:
    """Return the rows that could overwrite a newer record with the same key in a compacted topic.

    Overwriting a record is safe only if the record comes from a row with a lower rank (see `Rows`). An equal
    rank is not enough, because the rows of one transaction usually have the same time. A record whose row is
    gone may be overwritten if, in the same partition, the next record that still has a row comes from such a
    lower-ranked row.

    A row in a compacted topic is also returned if it has no rank, or if it follows a newer row with the same
    key in `rows`. Reads each compacted topic once. Raises Unreachable or Failed if a topic cannot be read.
    """
    held: list[OutboxRow] = []
    for name in find_compacted_topics(definition, (row.topic for row in rows)):
        session = _read_rows(conn, definition)
        ranked = _read_ranks(session, [row for row in rows if row.topic == name])
        keys = {(row.key or "").encode() for row, _ in ranked}
        with kafka_lender(definition)() as kafka:
            form = Routing.of(definition, session.shape).form
            newest = _read_newest_ranks(kafka, form, name, keys, session.read_ranks)

        published: dict[bytes, Rank] = {}
        for row, rank in ranked:  # in the order in which they would be published
            key = (row.key or "").encode()
            rank_on_topic = newest.get(key, -inf)
            rank_just_published = published.get(key, -inf)
            # Missing rows of equal rank do not hold each other back, or only one of them would be delivered.
            if rank is None or rank_on_topic >= rank or rank_just_published > rank:
                held.append(row)
            else:
                published[key] = rank
    return held


def find_followed_by_others(
    conn: Connection, definition: Definition, rows: Sequence[OutboxRow]
) -> list[OutboxRow]:
    """Return the rows that go to a compacted topic and share their key with a later row not in `rows`.

    The later row may be a tombstone that Kafka has removed together with the key. A row of equal rank is
    treated as later.
    """
    compacted = find_compacted_topics(definition, (row.topic for row in rows))
    keyed = [row for row in rows if row.topic in compacted]
    if not keyed:
        return []

    session = _read_rows(conn, definition)
    latest = session.read_latest_others(keyed)
    ranked = _read_ranks(session, keyed)
    return [row for row, rank in ranked if rank is None or latest.get((row.topic, row.key), -inf) >= rank]


def read_newest_of_keys(conn: Connection, definition: Definition, ids: Sequence[object]) -> list[OutboxRow]:
    """Return the newest row of each aggregate to which these events belong. Scans all rows."""
    return _read_rows(conn, definition).read_newest_of_keys(ids)


def is_ordered_by_time(conn: Connection, definition: Definition) -> bool:
    """Return whether rows must be ordered by time instead of position, as after a sequence restart."""
    return _read_rows(conn, definition).state.sequence is None


def _read_rows(conn: Connection, definition: Definition) -> Rows:
    shape = outbox_shape.read(conn, definition.outbox)
    rows = Rows(conn, definition.whole, shape, read_state(conn, definition.whole, shape))

    count, numbers = 0, PositionSet()
    for group in rows.read_groups(-MAX_BIGINT, MAX_BIGINT):
        count += group.count
        numbers |= group.numbers
    return rows.detect_renumbering(share_positions=count > len(numbers))


def _read_ranks(session: Rows, rows: Sequence[OutboxRow]) -> list[tuple[OutboxRow, Rank | None]]:
    """Return each row with its rank. The rank is None if the row is gone or its order is unknown."""
    ranks = session.read_ranks([str(row.id).encode() for row in rows])
    return [(row, ranks.get(index)) for index, row in enumerate(rows)]


def _read_newest_ranks(
    kafka: Topics, form: RecordForm, name: str, keys: Collection[bytes], ranks: Ranks
) -> dict[bytes, Rank]:
    """Return an upper bound for the rank of each key's last record. Keys without a record are omitted.

    The bound is infinite if no row exists for that record or for any later record in its partition.
    """
    state = kafka.describe([name])[name]
    spans = enumerate(map(range, state.starts, state.ends))
    unread = {(name, index): offsets for index, offsets in spans if offsets}

    newest: dict[bytes, Rank] = {}
    rowless: dict[Partition, set[bytes]] = {partition: set() for partition in unread}
    reached = dict.fromkeys(unread, 0)
    for batches in kafka.read(unread, form, inf, messages=False) if unread else ():
        for partition, batch in batches.items():
            _update_newest(batch, ranks(batch.ids) if batch.ids else {}, keys, newest, rowless[partition])
            reached[partition] = max(reached[partition], batch.next_offset)

    if any(reached[partition] < offsets.stop for partition, offsets in unread.items()):
        raise Failed("could not be read to its end", where=f"topic {name}", remedy="run the command again")
    return newest


def _update_newest(
    batch: RecordIds,
    ranks: Mapping[int, Rank],
    keys: Collection[bytes],
    newest: dict[bytes, Rank],
    rowless: set[bytes],
) -> None:
    """Update `newest` with the next batch of records from a partition.

    `rowless` holds the keys whose last record has no row. They get the rank of the next record that has one.
    """
    for index, key in enumerate(batch.keys):
        rank = ranks.get(index)
        if rank is not None and rowless:
            newest.update(dict.fromkeys(rowless, rank))
            rowless.clear()
        if key in keys:
            newest[key] = inf if rank is None else rank
            if rank is None:
                rowless.add(key)

"""Remember, in the table `<outbox>_expired`, the records that Kafka deleted before a group had read them.

Kafka shows this only while the committed offset is below the start of the partition. Once the consumer has
skipped ahead, nothing is left to see, so the table keeps the count until `outboxctl replay` clears it.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime, timedelta
from math import inf
from typing import Final, LiteralString

import psycopg
from psycopg import sql

from outbox_connectors.definition import Definition, TableName
from outbox_connectors.errors import OutboxError
from outbox_pipeline import sql as statements
from outbox_pipeline.servers import Connection, outbox_shape, postgres, trust
from outbox_pipeline.servers.topic_reader import topic_pattern
from outbox_pipeline.servers.unread_records import Unread

GroupPartition = tuple[str, str, int]  # group, topic, partition

SUFFIX: Final = "expired"
CLOCK_SKEW: Final = timedelta(minutes=1)  # by which a writer's clock may be ahead of the publisher's
MARKERS_SECONDS: Final = 600.0  # between two writes that only note where a group stands before markers


@dataclass(frozen=True, slots=True)
class GroupOffset:
    """A group's committed offset in a partition that begins at `start`, and what it has left to read."""

    committed: int
    start: int
    unread: Unread


@dataclass(frozen=True, slots=True)
class ExpiryCount:
    """A row of the table. The offsets from `committed` to `accounted` are counted, or hold no record."""

    committed: int
    accounted: int
    records: int = 0  # expired and not replayed; deleted markers cannot be told from records
    until: datetime | None = None  # their events occurred before this time


@dataclass(frozen=True, slots=True)
class Expired:
    """The expired records of one group in one topic, and how `replay` selects their events."""

    group: str
    topic: str
    records: int
    aggregate_type: str | None
    until: datetime | None


@dataclass(frozen=True, slots=True)
class Expiries:
    """What has expired unread and was not replayed. `problem` says why the table could not be used."""

    open: tuple[Expired, ...] = ()
    problem: str = ""


def advance(known: ExpiryCount | None, seen: GroupOffset, now: datetime) -> ExpiryCount | None:
    """Return the entry that replaces `known`, or None if there is nothing new. Pure."""
    known = known or ExpiryCount(seen.committed, seen.committed)
    accounted = known.accounted if known.committed == seen.committed else seen.committed
    if accounted < seen.start:
        next_at = min(seen.unread.written_at or inf, now.timestamp())  # of the oldest record that is left
        until = datetime.fromtimestamp(max(0, int(next_at)), UTC) + CLOCK_SKEW
        records = known.records + seen.start - accounted
        return ExpiryCount(seen.committed, seen.unread.offset, records, max(until, known.until or until))
    if accounted < seen.unread.offset:
        return replace(known, committed=seen.committed, accounted=seen.unread.offset)
    return None


def table_of(outbox: TableName) -> sql.Identifier:
    """Return the name of the table."""
    return sql.Identifier(outbox.schema, f"{outbox.name}_{SUFFIX}")


def read(conn: Connection, definition: Definition) -> dict[GroupPartition, ExpiryCount]:
    """Read the table, which the caller trusts; it is empty if it does not exist. One query."""
    try:
        rows = conn.execute(_statement("expired_read", definition)).fetchall()
    except psycopg.errors.UndefinedTable:
        return {}
    return {(group, topic, partition): ExpiryCount(*entry) for group, topic, partition, *entry in rows}


def reduce(
    conn: Connection, definition: Definition, key: GroupPartition, entry: ExpiryCount, left: int
) -> None:
    """Report only `left` records of an entry from now on, unless records were added since it was read."""
    _store(conn, definition, key, entry, replace(entry, records=left, until=entry.until if left else None))


def aggregate_type(definition: Definition, topic: str) -> str | None:
    """Return the aggregate type whose events go to `topic`; None if its name does not tell."""
    match = topic_pattern(definition.kafka.topic).fullmatch(topic)
    return match.groupdict().get("aggregate_type") if match else None


class ExpiryMemory:
    """Keeps the table up to date over one connection, which is opened lazily. Not thread-safe."""

    def __init__(self, definition: Definition, *, store: bool = True) -> None:
        self._definition, self._store = definition, store
        self._conn: Connection | None = None
        self._trusted = False
        self._timed = True  # whether the outbox has a column for `replay --until`
        self._known: dict[GroupPartition, ExpiryCount] = {}
        self._markers_at = -inf
        self.latest = Expiries(problem="PostgreSQL has not answered yet")

    def note(self, offsets: Mapping[GroupPartition, GroupOffset]) -> Expiries:
        """Store what `offsets` shows, and return it with what was stored before. Never raises."""
        problem = ""
        try:
            conn = self._connection()
            self._known = read(conn, self._definition) if self._trusted else {}
            self._write(conn, self._changes(offsets))
        except (OutboxError, psycopg.Error) as error:
            if isinstance(error, psycopg.errors.InsufficientPrivilege):
                name = table_of(self._definition.outbox.table).as_string(None)
                problem = f"GRANT SELECT, INSERT, UPDATE ON {name} TO this role"
            elif isinstance(error, psycopg.errors.UndefinedTable):
                problem = "outboxctl apply, or relay --init, creates the table for them"
            else:
                self.close()
                problem = " ".join(str(error).split())
        self.latest = Expiries(self._by_topic((self._known | self._changes(offsets)).items()), problem)
        return self.latest

    def close(self) -> None:
        if self._conn is not None:
            self._conn.close()
        self._conn, self._trusted = None, False

    def _connection(self) -> Connection:
        outbox = self._definition.outbox
        if self._conn is None:
            self._conn = postgres.as_admin(self._definition, "outboxctl watch groups")
            self._conn.execute(statements.get("expired_set_session"))
            self._timed = "occurred_at" in outbox_shape.read(self._conn, outbox).columns
        name = {"table": table_of(outbox.table).as_string(None)}
        if not self._trusted and self._conn.execute(statements.get("expired_find"), name).rowcount:
            trust.refuse_untrusted(self._conn, outbox)
            self._trusted = True
        return self._conn

    def _changes(self, offsets: Mapping[GroupPartition, GroupOffset]) -> dict[GroupPartition, ExpiryCount]:
        now, event_time = datetime.now(UTC), self._definition.record.timestamp
        if event_time:  # such timestamps do not say when a record was published
            offsets = {k: replace(o, unread=replace(o.unread, written_at=None)) for k, o in offsets.items()}
        return {
            key: new for key, seen in offsets.items() if (new := advance(self._known.get(key), seen, now))
        }

    def _write(self, conn: Connection, changes: Mapping[GroupPartition, ExpiryCount]) -> None:
        expired = any(
            new.records > self._known.get(key, ExpiryCount(0, 0)).records for key, new in changes.items()
        )
        markers = changes and self._trusted and time.monotonic() - self._markers_at >= MARKERS_SECONDS
        if not self._store or not (expired or markers):
            return
        if not self._trusted:
            raise psycopg.errors.UndefinedTable
        self._markers_at = time.monotonic()
        for key, entry in changes.items():
            _store(conn, self._definition, key, self._known.get(key), entry)

    def _by_topic(self, entries: Iterable[tuple[GroupPartition, ExpiryCount]]) -> tuple[Expired, ...]:
        found: dict[tuple[str, str], list[ExpiryCount]] = {}
        for (group, topic, _), entry in entries:
            if entry.records:
                found.setdefault((group, topic), []).append(entry)
        return tuple(
            Expired(
                group,
                topic,
                sum(entry.records for entry in some),
                aggregate_type(self._definition, topic),
                _latest(some) if self._timed else None,
            )
            for (group, topic), some in sorted(found.items())
        )


def _latest(entries: Sequence[ExpiryCount]) -> datetime | None:
    return max((entry.until for entry in entries if entry.until), default=None)


def _store(
    conn: Connection, definition: Definition, key: GroupPartition, old: ExpiryCount | None, new: ExpiryCount
) -> None:
    place = dict(zip(("group", "topic", "partition"), key, strict=True))
    was = {"old_accounted": old and old.accounted, "old_records": old and old.records}
    conn.execute(_statement("expired_store", definition), place | was | asdict(new))


def _statement(name: LiteralString, definition: Definition) -> sql.Composed:
    return statements.compose(name, expired=table_of(definition.outbox.table))

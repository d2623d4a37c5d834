"""Inbox retention: create daily partitions in advance, and drop them when their ids have expired.

The inbox is partitioned by ranges of the event id. A UUIDv7 starts with a timestamp, so each day is one
range. An expired day can therefore be removed with DROP instead of DELETE.

Other ids, such as random UUIDs, normally land in the default partition. They are deleted from it according to
when they were received. A few of them fall into a day's range by chance. These are moved into that day's
partition when it is created, and back out when it is dropped.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from typing import Any, Final
from uuid import UUID

import psycopg
from psycopg import sql as composing
from psycopg.rows import dict_row, tuple_row

from outbox_consumers import sql
from outbox_consumers.errors import RefusedWindow

AHEAD: Final = timedelta(days=7)
MARGIN: Final = timedelta(days=1)  # for clock differences and segments that Kafka has not deleted yet
_BOUND: Final = re.compile(r"FROM \('([0-9a-f-]{36})'\) TO \('([0-9a-f-]{36})'\)")


@dataclass(frozen=True, slots=True)
class Partition:
    """A partition of the inbox. `day` is None for the default partition."""

    name: str
    day: date | None
    bytes: int
    rows: int


@dataclass(frozen=True, slots=True)
class RetentionPlan:
    """What one maintenance run of the inbox has to do.

    `create` lists the days that need a partition, and `drop` the partitions that have expired. Rows of the
    default partition are deleted if they were received earlier than `before`.
    """

    create: tuple[date, ...]
    drop: tuple[Partition, ...]
    before: datetime


def first_id(moment: datetime) -> UUID:
    """Return the lower bound of the UUIDv7 values generated at `moment`.

    The first 48 bits are Unix milliseconds (RFC 9562). Times before 1970 are clamped to zero.
    """
    return UUID(int=max(0, int(moment.timestamp() * 1000)) << 80)


def day_of(identifier: UUID) -> date:
    """Return the day (UTC) of a UUIDv7."""
    return datetime.fromtimestamp((identifier.int >> 80) / 1000, UTC).date()


def is_stale(packed_id: bytes, window: bytes) -> bool:
    """Return whether an event is too old for the inbox to know if it was already handled.

    `window` is the oldest UUIDv7 that the inbox still keeps. Only UUIDv7 ids contain a time, so other ids are
    never stale.
    """
    return packed_id < window and packed_id[6] >> 4 == 7


def window_of(retentions: Mapping[str, timedelta | None], keep: timedelta | None) -> timedelta | None:
    """Return how long the inbox must keep event ids, or None if it must keep them forever.

    The minimum is the longest topic retention plus MARGIN. If a topic's records never expire, any event can
    be redelivered, so ids must be kept forever. `keep` can extend the period. Raises RefusedWindow if `keep`
    is below the minimum.
    """
    endless = sorted(topic for topic, retention in retentions.items() if retention is None)
    if endless:
        if keep is not None:
            raise RefusedWindow(
                f"topic {endless[0]} keeps its records forever, so ids must be kept forever too: "
                "otherwise a redelivered event would be handled twice",
                remedy="set retention.ms on the topic, or leave --keep out",
            )
        return None
    needed = max((r for r in retentions.values() if r is not None), default=timedelta(0)) + MARGIN
    if keep is not None and keep < needed:
        longest = max(retentions, key=lambda topic: retentions[topic] or timedelta(0))
        raise RefusedWindow(
            f"keeping ids for {_words(keep)} is too short for topic {longest}: its retention plus one day "
            f"of margin is {_words(needed)}, so old events would be handled twice after an offset reset",
            remedy=f"keep {_words(needed)} or longer",
        )
    return keep or needed


def plan(partitions: Sequence[Partition], now: datetime, window: timedelta | None) -> RetentionPlan:
    """Decide which partitions to create and which to drop."""
    there = {p.day for p in partitions}
    days = (AHEAD // timedelta(days=1)) + 1
    wanted = [now.date() + timedelta(days=n) for n in range(days)]
    before = now - window if window is not None else datetime.min.replace(tzinfo=UTC)
    # A daily partition expires when its last id is older than the window.
    drop = tuple(p for p in partitions if p.day is not None and p.day + timedelta(days=1) <= before.date())
    return RetentionPlan(tuple(day for day in wanted if day not in there), drop, before)


def partitions(conn: psycopg.Connection[Any], table: str) -> tuple[Partition, ...]:
    """Read the partitions of an inbox."""
    cursor = psycopg.Cursor(conn, row_factory=dict_row)
    rows = cursor.execute(sql.get("list_inbox_partitions"), {"inbox": sql.table(table).as_string(None)})
    return tuple(Partition(r["name"], _day(r["bounds"]), r["bytes"], r["rows"]) for r in rows)


def window_start(conn: psycopg.Connection[Any], table: str) -> bytes:
    """Return the oldest event id (a UUIDv7, as bytes) for which the inbox still detects duplicates.

    The inbox forgets older ids when it drops their daily partitions. Returns empty bytes if no
    partition has been dropped yet.
    """
    cursor = psycopg.Cursor(conn, row_factory=tuple_row)
    row = cursor.execute(sql.compose("read_window", journal=sql.journal(table)), binary=True).fetchone()
    return bytes(row[0]) if row and row[0] else b""


def consumers(conn: psycopg.Connection[Any], table: str) -> list[dict[str, Any]]:
    """Count the inbox rows of each consumer. Scans the whole table.

    Each result also says when the consumer's oldest and newest events were received.
    """
    cursor = psycopg.Cursor(conn, row_factory=dict_row)
    return cursor.execute(sql.compose("count_inbox", inbox=sql.table(table))).fetchall()


def create_day(table: str, day: date) -> bytes:
    """Return the statement that creates the partition of a day."""
    first, behind = _ids_of(day)
    return sql.compose(
        "create_inbox_day",
        partition=sql.table(f"{table}_p{day:%Y%m%d}"),
        inbox=sql.table(table),
        first=composing.Literal(str(first)),
        behind=composing.Literal(str(behind)),
    )


def _ids_of(day: date) -> tuple[UUID, UUID]:
    """Return the lower bound (inclusive) and the upper bound (exclusive) of a day's UUIDv7 ids."""
    start = datetime.combine(day, time(), UTC)
    return first_id(start), first_id(start + timedelta(days=1))


def maintain(
    conn: psycopg.Connection[Any], table: str, todo: RetentionPlan, lock_seconds: float = 5.0
) -> int:
    """Carry out the plan, each step in its own transaction, and return how many rows were deleted.

    Creating and dropping a partition take a short lock on the inbox, for which consumers have to wait. Raises
    psycopg.errors.LockNotAvailable if the lock is not granted within `lock_seconds`. It is then safe to run
    the maintenance again. The role must own the inbox, and `conn` must be in autocommit mode.
    """
    for day in todo.create:
        with _bounded(conn, lock_seconds):
            add_partition(conn, table, day)
    if todo.drop:
        with _bounded(conn, lock_seconds):
            _drop(conn, table, todo.drop, todo.before)
    return _prune(conn, table, todo.before, lock_seconds)


@contextmanager
def _bounded(conn: psycopg.Connection[Any], lock_seconds: float) -> Iterator[None]:
    """Open a transaction with a transaction-local lock_timeout of `lock_seconds`."""
    with conn.transaction():
        conn.execute(sql.get("set_lock_timeout"), {"lock_timeout": f"{round(lock_seconds * 1000)}ms"})
        yield


def add_partition(conn: psycopg.Connection[Any], table: str, day: date) -> None:
    """Create the partition of a day, and move the rows that belong in it out of the default partition.

    PostgreSQL refuses to create a partition while the default partition holds rows in its range (PostgreSQL
    docs, CREATE TABLE). Such a row has either a UUIDv7 that arrived before the partition existed, or a random
    id that falls into the range by chance.
    """
    first, behind = _ids_of(day)
    conn.execute(sql.compose("lock_inbox", inbox=sql.table(table)))
    take = sql.compose("take_inbox_range", partition=sql.table(f"{table}_default"))
    cursor = psycopg.Cursor(conn, row_factory=dict_row)
    moved = cursor.execute(take, {"first": first, "behind": behind}).fetchone()
    conn.execute(create_day(table, day))
    conn.execute(sql.compose("restore_claims", inbox=sql.table(table)), moved)


def _drop(conn: psycopg.Connection[Any], table: str, old: Sequence[Partition], before: datetime) -> None:
    """Drop the expired inbox partitions in `old`, and record the drop in the inbox's journal table.

    The inbox is partitioned by the timestamp inside UUIDv7 event ids. Other ids have no timestamp, so
    even a recent one can land in an expired partition. If such an id was received at or after the time
    `before`, it is kept by moving it to the default partition.
    """
    schema = table.rpartition(".")[0]
    tables = [sql.table(f"{schema}.{p.name}" if schema else p.name) for p in old]
    cursor = psycopg.Cursor(conn, row_factory=dict_row)
    # Read before the first DROP, so that consumers do not wait while the partitions are scanned.
    queries = [sql.compose("read_timeless_claims", partition=one) for one in tables]
    kept = [cursor.execute(query, {"before": before}).fetchone() for query in queries]
    for partition, moved in zip(tables, kept, strict=True):
        conn.execute(sql.compose("drop_inbox_day", partition=partition))
        conn.execute(sql.compose("restore_claims", inbox=sql.table(table)), moved)
    newest = max(partition.day for partition in old if partition.day is not None)
    _record_dropped(conn, table, _ids_of(newest)[1], ", ".join(partition.name for partition in old))


def _record_dropped(conn: psycopg.Connection[Any], table: str, limit: UUID, detail: str) -> None:
    """Record in the inbox's journal table that all UUIDv7 ids below `limit` have been dropped.

    Consumers read this limit so that they do not mistake a redelivered old event for a new one.
    """
    note = {"action": "dropped", "before": limit, "detail": detail}
    conn.execute(sql.compose("add_journal", journal=sql.journal(table)), note)


def _prune(conn: psycopg.Connection[Any], table: str, before: datetime, lock_seconds: float) -> int:
    """Delete old rows from the inbox's default partition, and return how many were deleted.

    A row is old if it was received earlier than `before`. Rows with UUIDv7 ids are deleted too. They
    normally go to daily partitions, but land in the default partition if their day's partition is
    missing.
    """
    statement = sql.compose("prune_inbox_default", partition=sql.table(f"{table}_default"))
    cursor = psycopg.Cursor(conn, row_factory=tuple_row)
    total, deleted = 0, -1
    while deleted:
        with _bounded(conn, lock_seconds):
            ((deleted, newest),) = cursor.execute(statement, {"before": before, "first": first_id(before)})
            if newest is not None:
                _record_dropped(conn, table, UUID(int=newest.int + 1), "rows of the default partition")
        total += deleted
    return total


def forget(
    conn: psycopg.Connection[Any],
    table: str,
    consumer: str,
    reason: str,
    *,
    ids: Sequence[UUID] = (),
    since: datetime | None = None,
    until: datetime | None = None,
) -> int:
    """Delete event ids from a consumer's inbox, so that it handles these events again if they arrive.

    Pass either `ids`, or a time range from `since` (inclusive) to `until` (exclusive). The range refers to
    the timestamp inside UUIDv7 ids, and never selects other ids. The deletion is logged with `reason` in the
    inbox's journal table.

    Runs in the caller's transaction. Returns the number of ids deleted.
    """
    if ids:
        values: dict[str, object] = {"consumer": consumer, "ids": list(ids)}
        forgotten = conn.execute(sql.compose("forget_ids", inbox=sql.table(table)), values).rowcount
        what = f"{len(ids)} ids"
    else:
        first = first_id(since) if since else UUID(int=0)
        behind = first_id(until) if until else UUID(int=2**128 - 1)
        values = {"consumer": consumer, "first": first, "behind": behind}
        forgotten = conn.execute(sql.compose("forget_range", inbox=sql.table(table)), values).rowcount
        what = f"from {since or 'the beginning'} to {until or 'now'}"
    detail = f"{forgotten} events of {consumer} ({what}): {reason}"
    note = {"action": "forgotten", "before": None, "detail": detail}
    conn.execute(sql.compose("add_journal", journal=sql.journal(table)), note)
    return forgotten


def last_forgotten(conn: psycopg.Connection[Any], table: str) -> list[dict[str, Any]]:
    """Return the latest journal entries about event ids that `forget` deleted from the inbox.

    Each entry has the time, the database role and the reason. The newest entry comes first.
    """
    query = sql.compose("read_forgotten", journal=sql.journal(table))
    return psycopg.Cursor(conn, row_factory=dict_row).execute(query).fetchall()


def _day(bounds: str) -> date | None:
    match = _BOUND.search(bounds)
    return day_of(UUID(match[1])) if match else None


def _words(span: timedelta) -> str:
    hours = span / timedelta(hours=1)
    return f"{hours / 24:g} days" if hours % 24 == 0 and hours >= 24 else f"{hours:g} hours"

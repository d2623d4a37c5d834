"""Inbox retention: remove the ids that have expired.

Rows expire based on the time at which they were received. Each consumer's maintenance removes only that
consumer's rows. From a plain inbox, expired rows are deleted in batches.

An inbox with daily partitions is partitioned by ranges of the event id. A UUIDv7 starts with a timestamp, so
each day is one range, and an expired day can be removed with DROP instead of DELETE. Other ids, such as
random UUIDs, are normally stored in the default partition. Unexpired rows from a dropped partition are moved
there too.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, date, datetime, time, timedelta
from functools import partial
from typing import Any, Final
from uuid import UUID

import psycopg
from psycopg import sql as composing
from psycopg.rows import dict_row, tuple_row

from outbox_connectors.shared.postgres import table_locks
from outbox_consumers import sql
from outbox_consumers.errors import RefusedWindow
from outbox_consumers.inbox.sampling import WHOLE_TABLE, BlockSample

AHEAD: Final = timedelta(days=7)
MARGIN: Final = timedelta(days=1)  # for clock differences and segments that Kafka has not deleted yet
MOST_MOVED: Final = 10_000  # a day with more rows that must stay is not dropped
RANGE_BLOCKS: Final = 128  # are pruned in one transaction: a megabyte, with at most 20,000 ids
_FIRST_UUID7: Final = (1_640_995_200_000).to_bytes(6)  # the year 2022, when the format was drafted
_BOUND: Final = re.compile(r"FROM \('([0-9a-f-]{36})'\) TO \('([0-9a-f-]{36})'\)")


@dataclass(frozen=True, slots=True)
class Partition:
    """A partition of the inbox. `day` is None for the default partition."""

    name: str
    day: date | None
    bytes: int
    rows: int  # PostgreSQL's estimate


@dataclass(frozen=True, slots=True)
class RetentionPlan:
    """The work planned for one maintenance run of the inbox.

    `create` lists the days that need a partition. The rows of `consumers` that were received earlier than
    `before` have expired. They are removed by dropping the partitions in `drop`, and by deleting rows from
    the other partitions.
    """

    create: tuple[date, ...]
    drop: tuple[Partition, ...]
    before: datetime
    consumers: tuple[str, ...]


def first_id(moment: datetime) -> UUID:
    """Return the lower bound of the UUIDv7 values generated at `moment`.

    The first 48 bits are Unix milliseconds (RFC 9562). Times before 1970 are clamped to zero.
    """
    return UUID(int=max(0, int(moment.timestamp() * 1000)) << 80)


def day_of(identifier: UUID) -> date:
    """Return the day (UTC) of a UUIDv7."""
    return datetime.fromtimestamp((identifier.int >> 80) / 1000, UTC).date()


def is_stale(packed_id: bytes, window: bytes) -> bool:
    """Return whether an id is a UUIDv7 older than `window`, the oldest id that is certain to be kept.

    Other ids contain no timestamp. A hash may have the version bits of a UUIDv7 by chance, so the variant
    bits (RFC 9562) and the timestamp are checked too.
    """
    return _FIRST_UUID7 <= packed_id < window and packed_id[6] >> 4 == 7 and packed_id[8] >> 6 == 0b10


def window_of(retentions: Mapping[str, timedelta | None], requested: timedelta | None) -> timedelta | None:
    """Return how long the inbox must keep event ids, or None if it must keep them forever.

    `retentions` gives the retention period of each topic. Ids are kept for at least the longest period plus
    MARGIN. If a topic's records never expire, ids must be kept forever. `requested` can extend the period.
    Raises RefusedWindow if `requested` is below the minimum.
    """
    endless = sorted(topic for topic, retention in retentions.items() if retention is None)
    if endless:
        if requested is not None:
            raise RefusedWindow(
                f"topic {endless[0]} keeps its records forever, so ids must be kept forever too: "
                "otherwise a redelivered event would be handled twice",
                remedy="set retention.ms on the topic, or leave --retention out",
            )
        return None

    needed = max((r for r in retentions.values() if r is not None), default=timedelta(0)) + MARGIN
    if requested is not None and requested < needed:
        longest = max(retentions, key=lambda topic: retentions[topic] or timedelta(0), default="")
        reason = (
            f" for topic {longest}: its retention.ms plus segment.ms plus one day of margin is "
            f"{_words(needed)}, so old events would be handled twice after an offset reset"
        )
        raise RefusedWindow(
            f"keeping ids for {_words(requested)} is too short{reason if longest else ''}",
            remedy=f"keep {_words(needed)} or longer",
        )
    return requested or needed


def plan(
    partitions: Sequence[Partition], now: datetime, window: timedelta | None, consumers: Sequence[str]
) -> RetentionPlan:
    """Decide which partitions to create, and which have expired for `consumers`. A plain inbox has none."""
    create: tuple[date, ...] = ()
    if partitions:
        existing_days = {partition.day for partition in partitions}
        coming_days = [now.date() + timedelta(days=n) for n in range(AHEAD.days + 1)]
        create = tuple(day for day in coming_days if day not in existing_days)

    # A daily partition expires when its last id is older than the window.
    before = now - window if window is not None else datetime.min.replace(tzinfo=UTC)
    drop = tuple(p for p in partitions if p.day is not None and p.day + timedelta(days=1) <= before.date())
    return RetentionPlan(create, drop, before, tuple(consumers))


def spare_others(conn: psycopg.Connection[Any], table: str, todo: RetentionPlan) -> RetentionPlan:
    """Return a plan that prunes a partition instead of dropping it if more than MOST_MOVED rows must stay.

    A row must stay if it has not expired, or if it belongs to a consumer that is not in the plan.
    """
    drop = []
    for partition in todo.drop:
        kept = _read_kept(conn, table, partition, todo, MOST_MOVED + 1)
        if kept["count"] <= MOST_MOVED:
            drop.append(partition)
    return replace(todo, drop=tuple(drop))


def read_partitions(conn: psycopg.Connection[Any], table: str) -> tuple[Partition, ...]:
    """Read the partitions of an inbox. The result is empty for a plain table."""
    cursor = psycopg.Cursor(conn, row_factory=dict_row)
    rows = cursor.execute(sql.get("list_inbox_partitions"), {"inbox": sql.table(table).as_string(None)})
    return tuple(
        Partition(row["name"], _day(row["bounds"]), row["bytes"], row["rows"])
        for row in rows
        if None not in (row["bounds"], row["bytes"])  # or it was dropped while we read
    )


def read_window_start(conn: psycopg.Connection[Any], table: str, consumer: str | None = None) -> bytes:
    """Return the UUIDv7 below which ids may have been removed, or empty bytes if there is no such limit.

    If `consumer` is None, the limit covers all consumers.
    """
    statement = sql.of(table)["read_window"]
    row = psycopg.Cursor(conn, row_factory=tuple_row).execute(statement, {"consumer": consumer}).fetchone()
    return bytes(row[0]) if row and row[0] else b""


def read_receipt_times(
    conn: psycopg.Connection[Any], table: str, sample: BlockSample
) -> list[dict[str, Any]]:
    """Return `consumer`, `first_received` and `last_received` for each consumer with ids in the sample."""
    cursor = psycopg.Cursor(conn, row_factory=dict_row)
    return cursor.execute(sql.compose("read_receipt_times", table, sample=sample.clause)).fetchall()


def create_day_statement(table: str, day: date) -> bytes:
    """Return the statement that creates a day's partition, even if the default partition has rows for it.

    If the partition exists, the statement does nothing. Otherwise it locks the inbox in ACCESS EXCLUSIVE mode
    until the transaction ends, and moves that day's rows out of the default partition.
    """
    first, behind = _ids_of(day)
    partition = sql.table(f"{table}_p{day:%Y%m%d}")
    return sql.compose(
        "create_inbox_day",
        table,
        partition=partition,
        partition_name=composing.Literal(partition.as_string(None)),
        inbox_name=composing.Literal(sql.table(table).as_string(None)),
        first=composing.Literal(str(first)),
        behind=composing.Literal(str(behind)),
    )


def _ids_of(day: date) -> tuple[UUID, UUID]:
    start = datetime.combine(day, time(), UTC)
    return first_id(start), first_id(start + timedelta(days=1))


def maintain(conn: psycopg.Connection[Any], table: str, todo: RetentionPlan) -> int:
    """Carry out the plan, each step in its own transaction, and return how many rows were deleted.

    The inbox is searched at most once for each consumer. The rows of dropped partitions are not counted.

    Creating or dropping a partition briefly locks the inbox, which blocks consumers. Raises TableBusy if a
    step has tried for a minute to get its locks. It is then safe to run the maintenance again. If the inbox
    is partitioned, the role must own it. `conn` must be in autocommit mode.
    """
    locked = [sql.table(table)]
    for day in todo.create:
        table_locks.run(conn, locked, partial(conn.execute, create_day_statement(table, day)), exclusive=True)

    for consumer in todo.consumers:
        table_locks.run(conn, locked, partial(renew_claims, conn, table, consumer))
    for partition in todo.drop:
        table_locks.run(conn, locked, partial(drop_day, conn, table, partition, todo), exclusive=True)

    run_step = partial(table_locks.run, conn, locked)
    return sum(
        prune(conn, table, consumer, todo.before, WHOLE_TABLE, run_step) for consumer in todo.consumers
    )


def renew_claims(conn: psycopg.Connection[Any], table: str, consumer: str) -> None:
    """Keep the ids of dead letters and unfinished jobs from expiring. Must precede `drop_day` and `prune`.

    This sets their `received_at` to the current time, unless it is less than 12 hours old. Parked events
    count as jobs.
    """
    conn.execute(sql.of(table)["renew_claims"].decode(), {"consumer": consumer})


def _identifier(table: str, partition: Partition) -> composing.Identifier:
    return composing.Identifier(*table.split(".", 1)[:-1], partition.name)


def _read_kept(
    conn: psycopg.Connection[Any], table: str, partition: Partition, todo: RetentionPlan, limit: int | None
) -> dict[str, Any]:
    """Read up to `limit` rows of a partition that the plan keeps, or all of them if `limit` is None.

    The result is one row, with their `count` and the values for the statement `restore_claims`.
    """
    statement = sql.compose("read_kept_claims", table, partition=_identifier(table, partition))
    values = {"consumers": list(todo.consumers), "before": todo.before, "limit": limit}
    (row,) = psycopg.Cursor(conn, row_factory=dict_row).execute(statement, values)
    return row


def drop_day(conn: psycopg.Connection[Any], table: str, partition: Partition, todo: RetentionPlan) -> None:
    """Drop a daily partition, and move its rows that have not expired to the default partition.

    Runs in the caller's transaction. While the partition is read, only claims of that day's ids wait. From
    then until the transaction ends, the whole inbox is locked in ACCESS EXCLUSIVE mode. The journal records
    that ids up to that day are stale for the plan's consumers. Does nothing if another session has already
    dropped the partition.
    """
    assert partition.day is not None
    name = _identifier(table, partition)
    try:
        with conn.transaction():  # first, or a new claim could be missed
            conn.execute(sql.compose("lock_inbox_day", table, partition=name).decode())
    except psycopg.errors.UndefinedTable:
        return

    kept = _read_kept(conn, table, partition, todo, None)
    conn.execute(sql.of(table)["lock_inbox"].decode())
    conn.execute(sql.compose("drop_inbox_day", table, partition=name).decode())
    conn.execute(sql.of(table)["restore_claims"].decode(), kept)

    for consumer in todo.consumers:
        _record_dropped(conn, table, consumer, _ids_of(partition.day)[1], partition.name)


def _record_dropped(
    conn: psycopg.Connection[Any], table: str, consumer: str, limit: UUID, detail: str
) -> None:
    """Record in the journal that the ids of a consumer's events from before `limit` may be gone.

    Claims read this limit so that they do not mistake a redelivered old event for a new one.
    """
    note = {"action": "dropped", "before": limit, "detail": detail, "consumer": consumer}
    conn.execute(sql.of(table)["add_journal"].decode(), note)


def prune(
    conn: psycopg.Connection[Any],
    table: str,
    consumer: str,
    before: datetime,
    sample: BlockSample,
    run_step: Callable[[Callable[[], int]], int],
) -> int:
    """Delete a consumer's ids that were received earlier than `before`, and return their number.

    Ids that were received at about the same time are stored in nearby blocks, even when table space is
    reused. This function therefore finds expired ids in the sample, and deletes all expired ids in the same
    ranges of RANGE_BLOCKS blocks. The more blocks of a range contain expired ids, the more likely the range
    is to be found. Ranges that the sample misses are left for a later run.

    `run_step` must call its argument in a separate transaction. A consumer's privileges are sufficient.
    UUIDv7 ids from the day of `before` or later are kept, so that their daily partition can be dropped
    instead.

    The time of the newest expired id is recorded in the journal, so that older events are treated as stale.
    """
    first = _ids_of(before.date())[0]
    behind = _ids_of(datetime.now(UTC).date())[1]
    expired = {"consumer": consumer, "before": before, "first": first, "behind": behind}

    statement = sql.compose("find_expired_ranges", table, sample=sample.clause)
    cursor = psycopg.Cursor(conn, row_factory=tuple_row)
    ranges = cursor.execute(statement, {**expired, "blocks": RANGE_BLOCKS}, prepare=False).fetchall()
    return sum(
        run_step(partial(_prune_range, conn, table, expired, first_block)) for (first_block,) in ranges
    )


def _prune_range(
    conn: psycopg.Connection[Any], table: str, expired: Mapping[str, Any], first_block: int
) -> int:
    values = {**expired, "first_tid": f"({first_block},0)", "behind_tid": f"({first_block + RANGE_BLOCKS},0)"}
    conn.execute(sql.get("prefer_block_ranges"))

    cursor = psycopg.Cursor(conn, row_factory=tuple_row)
    ((deleted, newest, last_received),) = cursor.execute(sql.of(table)["prune_inbox"], values, prepare=False)
    limits = [] if newest is None else [UUID(int=newest.int + 1)]
    if last_received is not None:
        limits.append(first_id(datetime.fromtimestamp(max(0, last_received), UTC)))
    if limits:
        _record_dropped(conn, table, expired["consumer"], max(limits), f"{deleted} rows")
    return int(deleted)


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
    inbox's journal table. The ids of dead letters, parked events and unfinished jobs are kept.

    Runs in the caller's transaction. Returns the number of ids deleted, which is 0 if none are selected.
    """
    if not (ids or since or until):
        return 0

    values = {
        "consumer": consumer,
        "parked": consumer + sql.PARKED_SUFFIX,
        "webhooks": sql.WEBHOOKS_CONSUMER,
        "ids": list(ids) or None,
        "first": first_id(since) if since else UUID(int=0),
        "behind": first_id(until) if until else UUID(int=2**128 - 1),
    }

    cursor = psycopg.Cursor(conn, row_factory=tuple_row)
    ((forgotten,),) = cursor.execute(sql.of(table)["forget_ids"], values, prepare=False)
    what = f"{len(ids)} ids" if ids else f"from {since or 'the beginning'} to {until or 'now'}"
    detail = f"{forgotten} events of {consumer} ({what}): {reason}"
    note = {"action": "forgotten", "before": None, "detail": detail, "consumer": consumer}
    conn.execute(sql.of(table)["add_journal"].decode(), note)
    return int(forgotten)


def read_last_forgotten(conn: psycopg.Connection[Any], table: str) -> list[dict[str, Any]]:
    """Return the latest journal entries about event ids that `forget` deleted from the inbox.

    The newest entry comes first.
    """
    query = sql.of(table)["read_forgotten"]
    return psycopg.Cursor(conn, row_factory=dict_row).execute(query).fetchall()


def _day(bounds: str) -> date | None:
    match = _BOUND.search(bounds)
    return day_of(UUID(match[1])) if match else None


def _words(span: timedelta) -> str:
    hours = span / timedelta(hours=1)
    return f"{hours / 24:g} days" if hours % 24 == 0 and hours >= 24 else f"{hours:g} hours"

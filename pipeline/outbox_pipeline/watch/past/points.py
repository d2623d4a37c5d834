"""Reduce a sample to a `Point`, the measurements that are kept in the history. Performs no I/O."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise, takewhile
from math import inf

from outbox_pipeline.watch.sources.sample import ConnectSample, KafkaSample, PostgresSample, Sample

WAITING_KEPT = 32  # partitions kept per group, oldest unread record first
LATELY_SECONDS = 600.0
CALM = 2.0  # the restarts are over when a session lasts this many times longer than those before it


@dataclass(frozen=True, slots=True)
class GroupPoint:
    """One sample of a Kafka consumer group's progress.

    `committed` (the committed offsets) and `lag` are sums over all partitions that the group reads. Each
    partition contributes the offset of its next unread record, so `committed` also rises if Kafka deletes
    unread records.
    """

    committed: int
    lag: int
    # the offset of the next record in partitions with records to read, by `topic/number`
    waiting: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Point:
    """The measurements of one sample, kept for comparison with later samples. Missing values are None."""

    at: float  # epoch seconds, by this machine's clock
    cluster: str | None = None  # system identifier and timeline
    started_at: float | None = None
    wal: int | None = None
    redo: int | None = None
    data_bytes: int | None = None  # in use on the disk, apart from the WAL
    confirmed: int | None = None
    restart: int | None = None
    other_restart: int | None = None  # the oldest restart_lsn among the slots that are not ours
    next_xid: int | None = None  # the next transaction id; known only while a standby holds vacuum back
    pid: int | None = None  # of the process that holds the slot
    snapshot_pid: int | None = None  # of the session in which the connector takes a snapshot
    spill_bytes: int | None = None
    total_txns: int | None = None
    counted_since: float | None = None  # the last reset of the statistics that `total_txns` is part of
    reply_at: float | None = None  # by the clock of the slot's reader, see `estimates.replies`
    inserted: int | None = None  # rollbacks included; without an outbox, updates and deletes too
    expected: int | None = None  # the running total of `past.expected_changes`
    offset: int | None = None  # the LSN in Connect's stored offset
    streamed: int | None = None  # the same, unless a snapshot has stored it
    offset_at: float | None = None  # the time in the offset, which tells equal positions apart
    heartbeat_senders: int | None = None  # sessions of the heartbeat sender
    produced: int | None = None  # sum of the end offsets of the publisher's own topics
    relayed: bool | None = None  # whether the relay publishes the outbox
    relay_workers: int | None = None
    unowned_stripes: int | None = None
    relay_position: int | None = None  # see `RelaySample.waiting_position`
    in_first_pass: bool | None = None  # True while the reconciliation is in its first pass
    groups: Mapping[str, GroupPoint] = field(default_factory=dict)
    topics: tuple[str, ...] = ()  # the definition's topics that existed
    overdue_transactions: tuple[str, ...] = ()  # where each of them starts
    unreachable: tuple[str, ...] = ()

    @property
    def system_identifier(self) -> str | None:
        """The server's system identifier, which its standbys and physical backups share."""
        return (self.cluster or "").partition("/")[0] or None

    @property
    def snapshot_offset(self) -> int | None:
        """The position that an unfinished snapshot has stored, if any."""
        return self.offset if self.streamed is None else None

    @property
    def delivered(self) -> int | None:
        """The slot's confirmed position or the stored offset, whichever is further ahead."""
        return None if self.confirmed is None else max(self.confirmed, self.streamed or 0)


def lags(kafka: KafkaSample) -> dict[str, GroupPoint]:
    """Return each consumer group's committed offsets and lag, summed over its partitions.

    Unassigned topics are left out, because they say nothing about the progress of the running members.
    """
    by_group = {}
    for group in kafka.groups:
        unread = {
            partition: backlog
            for partition, backlog in kafka.unread(group).items()
            if not group.is_unassigned(partition[0])
        }
        behind = [
            (f"{topic}/{number}", backlog) for (topic, number), backlog in unread.items() if backlog.records
        ]
        behind.sort(key=lambda entry: (entry[1].written_at or inf, -entry[1].records))

        by_group[group.name] = GroupPoint(
            committed=sum(backlog.offset for backlog in unread.values()),
            lag=sum(backlog.records for backlog in unread.values()),
            waiting={key: backlog.offset for key, backlog in behind[:WAITING_KEPT]},
        )
    return by_group


def point_of(sample: Sample) -> Point:
    """Reduce a sample to a Point, which holds only the measurements that are kept as history."""
    point = Point(at=sample.at, unreachable=tuple(unreachable.source for unreachable in sample.unreachable))
    if sample.reconciliation is not None and not sample.reconciliation.unavailable:
        point = replace(point, in_first_pass=sample.reconciliation.compared_until is None)

    if isinstance(sample.postgres, PostgresSample):
        point = _with_postgres(point, sample.postgres, sample.names.slot)
        point = replace(point, data_bytes=sample.disk.data_bytes)

    if isinstance(sample.connect, ConnectSample):
        point = replace(point, offset=sample.connect.offset_lsn, offset_at=sample.connect.offset_at)
        if sample.connect.has_offset is not False:  # each attempt at a snapshot stores a new position
            point = replace(point, streamed=sample.connect.offset_lsn)
    if snapshot := sample.snapshot_session:
        point = replace(point, snapshot_pid=snapshot.pid)

    if isinstance(sample.kafka, KafkaSample):
        totals = sample.kafka.own_totals()
        produced = None if totals is None else sum(totals.values())
        overdue = tuple(transaction.place for transaction in sample.kafka.overdue_transactions)
        point = replace(point, produced=produced, groups=lags(sample.kafka), overdue_transactions=overdue)
        existing = {topic for topic, _ in sample.kafka.ends}
        point = replace(point, topics=tuple(name for name in sample.names.topics if name in existing))
    return point


def _with_postgres(point: Point, postgres: PostgresSample, slot_name: str) -> Point:
    """Add the measurements of the server and, if it exists, of the slot to the point."""
    server, outbox, relay = postgres.server, postgres.outbox, postgres.relay
    point = replace(
        point,
        cluster=f"{server.system_identifier or ''}/{server.timeline}",
        started_at=server.started_at,
        wal=server.wal_position,
        redo=server.redo_position,
        heartbeat_senders=postgres.heartbeat_senders,
        inserted=outbox.inserted if outbox else postgres.changed_rows,
        other_restart=_other_restart(postgres, slot_name),
        next_xid=_next_xid(postgres),
        relayed=postgres.by_relay(slot_name),
        relay_workers=relay.workers if relay else None,
        unowned_stripes=relay.unowned if relay else None,
        relay_position=relay.waiting_position if relay else None,
    )

    slot = postgres.slot(slot_name)
    if slot is None:
        return point
    return replace(
        point,
        confirmed=slot.confirmed_lsn,
        restart=slot.restart_lsn,
        pid=slot.active_pid,
        spill_bytes=slot.spill_bytes,
        total_txns=slot.total_txns,
        counted_since=max(server.stats_reset_at or 0.0, slot.stats_reset_at or 0.0),
        reply_at=slot.sender.reply_at if slot.sender else None,
    )


def _next_xid(postgres: PostgresSample) -> int | None:
    slot = postgres.oldest_feedback_slot
    if slot is None or slot.xmin is None or slot.xmin_age is None:
        return None
    return slot.xmin + slot.xmin_age


def _other_restart(postgres: PostgresSample, slot_name: str) -> int | None:
    others = [slot for slot in postgres.slots if slot.name != slot_name and not slot.lost]
    return min((slot.restart_lsn for slot in others if slot.restart_lsn is not None), default=None)


@dataclass(frozen=True, slots=True)
class Restarts:
    """A restart loop: the connector opened a new session `sessions` times within `seconds`."""

    sessions: int
    seconds: float


def restarts_of(points: Sequence[Point], at_least: int) -> Restarts | None:
    """Detect whether the connector has reconnected to the slot `at_least` times within LATELY_SECONDS."""
    began = _new_sessions(points, lambda point: point.pid)
    return _loop([at for at in began if points[-1].at - at <= LATELY_SECONDS], at_least, points[-1].at)


def snapshot_restarts_of(points: Sequence[Point]) -> Restarts | None:
    """Detect whether the connector has started its snapshot over at least twice since it read the slot."""
    return _loop(snapshot_restart_times(points), 2, points[-1].at)


def snapshot_restart_times(points: Sequence[Point]) -> list[float]:
    """Return the times at which the snapshot was seen to have started over, since the slot was last read.

    A short attempt may fall between two samples, but each attempt also stores a new position.
    """
    unread = list(takewhile(lambda point: point.pid is None, reversed(points)))[::-1]
    by_offset = _new_sessions(unread, lambda point: point.snapshot_offset)

    by_session = _new_sessions(unread, lambda point: point.snapshot_pid)
    first = next((point for point in unread if point.snapshot_pid is not None), None)
    if first and any(point.at < first.at and point.wal and point.snapshot_offset for point in unread):
        by_session.insert(0, first.at)
    return max(by_session, by_offset, key=len)


def _new_sessions(points: Sequence[Point], pid: Callable[[Point], int | None]) -> list[float]:
    """Return the times at which a process id differed from the previous known one."""
    known = [point for point in points if pid(point) is not None]
    return [after.at for before, after in pairwise(known) if pid(before) != pid(after)]


def _loop(began: Sequence[float], at_least: int, now: float) -> Restarts | None:
    """Return the restart loop that the sessions with these start times form, or None if there is none.

    A loop ends after a period without a new session. That period is CALM times the mean interval between the
    sessions, but at least a minute.
    """
    if len(began) < at_least:
        return None
    usual_seconds = (began[-1] - began[0]) / (len(began) - 1)
    if now - began[-1] > max(usual_seconds * CALM, LATELY_SECONDS / 10):
        return None
    return Restarts(len(began), now - began[0])

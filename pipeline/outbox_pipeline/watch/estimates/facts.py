"""Derive the differences, rates and ages that the rules need from a sample and the sample history."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise, takewhile

from outbox_connectors.connector.table_topics import table_topics
from outbox_connectors.definition import Capture, CaptureShard
from outbox_pipeline.destinations.protocol import DestinationSample
from outbox_pipeline.servers.postgres.catalog import OpenTransaction, Sender, Slot
from outbox_pipeline.watch.estimates import catch_up
from outbox_pipeline.watch.estimates.forecast import Rates, forecasts, rates_of
from outbox_pipeline.watch.estimates.pins import (
    left_of,
    left_while_behind,
    other_slot,
    pin_of,
    stalled_seconds,
)
from outbox_pipeline.watch.estimates.waiting_rows import WaitingRows, report_delay, waiting_rows
from outbox_pipeline.watch.past.arrivals import Arrivals
from outbox_pipeline.watch.past.history import History, comparable, since_replacement
from outbox_pipeline.watch.past.points import GroupPoint, Point, lags
from outbox_pipeline.watch.sources.sample import (
    ConnectSample,
    GroupSample,
    KafkaSample,
    PostgresSample,
    Sample,
    WatchedNames,
)
from outbox_pipeline.watch.sources.unread_records import COUNTED, Unread
from outbox_pipeline.watch.thresholds import Thresholds
from outbox_pipeline.watch.verdict import End, SecondsLeft, UnreachableSource

RATE_SECONDS = 30.0  # rates are taken over the last half minute, or less if the history is shorter
# If the previous sample is older than this, one failed sample is enough to report an outage.
SECOND_LOOK_SECONDS = 60.0
NOW_SECONDS = 10.0  # window for the instantaneous rate


@dataclass(frozen=True, slots=True)
class StuckPartition:
    """A partition whose committed offset does not advance although it has unread records."""

    topic: str
    number: int
    unread: Unread
    seconds: float  # duration of the stall
    observed: bool  # samples cover at least half of `seconds`; the rest follows from the record's age
    others_move: bool  # the group commits in other partitions meanwhile


@dataclass(frozen=True, slots=True)
class GroupFacts:
    """A consumer group's lag and progress, derived from the current and earlier samples."""

    group: GroupSample
    lag: int
    lag_seconds: float | None  # age of the oldest record it has not committed; None: not read
    still_seconds: float  # observed time with unread records and no commit
    growing: bool  # the lag has increased over the history and never decreased
    stuck: StuckPartition | None = None  # the partition that has been stuck for longest
    # The unread records of each topic that no member reads. Of the fields above, only `lag` includes them.
    unassigned: Mapping[str, int] = field(default_factory=dict)

    @property
    def assigned_lag(self) -> int:
        return self.lag - sum(self.unassigned.values())

    @property
    def waiting_position(self) -> int:
        """The sum of the committed offsets plus 1, or 0 if no records are waiting for the members."""
        return sum(self.group.committed.values()) + 1 if self.assigned_lag else 0


@dataclass(frozen=True, slots=True)
class Facts:
    """Values derived from the current sample and the sample history, as input for the rules.

    A value is None if it is unknown or does not apply.
    """

    sample: Sample
    thresholds: Thresholds
    points: tuple[Point, ...]  # since the last discontinuity (such as a failover), current point last
    sample_past: tuple[Point, ...]  # every earlier point of this server, also from before a discontinuity
    whole_past: tuple[Point, ...]  # including those of a server that this one has replaced
    notes: tuple[str, ...]
    slot: Slot | None
    sender: Sender | None
    retained: int | None  # bytes of WAL since the slot's restart_lsn
    unconfirmed: int | None  # bytes of WAL since the slot's confirmed position
    undelivered: int | None  # WAL that neither the slot nor Connect's stored offset has passed
    unread: int | None  # WAL that the slot's reader has not even read; see `catch_up.unread_bytes`
    wal_rate: float | None  # bytes of WAL written per second
    wal_rates: Rates  # WAL rates over the longer periods that the forecasts use
    drain_rate: float | None  # bytes of WAL the consumer confirms per second
    insert_rate: float | None  # rows inserted into the outbox per second; without an outbox, rows changed
    confirmed_still: float  # observed seconds since the confirmed position last advanced
    flush_lag: float | None  # the server's flush lag; None once the position has been observed to advance
    waiting: WaitingRows
    decoded_since: int | None  # transactions that the slot's decoder has seen since it last advanced
    heartbeat_sender_seconds: float  # for how long a heartbeat sender has been seen
    session_seconds: float  # how long the present consumer has been seen on the slot
    offset_still: float | None  # since the stored offset moved; None unless it moved after the slot did
    groups: tuple[GroupFacts, ...]
    eta: float | None  # seconds until the consumer has caught up; None: it is not seen to catch up
    falls_behind: bool  # the slot advances, but for minutes more slowly than WAL is written
    will_be_gone: bool  # the backlog will be gone long before the slot is lost or the disk is full
    left: SecondsLeft | None  # while WAL piles up: the nearest forecast
    pin: OpenTransaction | None  # the server's oldest writer, if it may be old enough to blame; see `pin_of`
    other: Slot | None  # a slot that is not ours, keeps much more WAL than ours and does not advance
    reserve: tuple[SecondsLeft, ...]  # how long slot and disk would last if consumption stopped now
    arrivals: Arrivals  # each table's statistics compared with the growth of its topics

    @property
    def names(self) -> WatchedNames:
        return self.sample.names

    @property
    def postgres(self) -> PostgresSample | None:
        return self.sample.postgres if isinstance(self.sample.postgres, PostgresSample) else None

    @property
    def connect(self) -> ConnectSample | None:
        return self.sample.connect if isinstance(self.sample.connect, ConnectSample) else None

    @property
    def kafka(self) -> KafkaSample | None:
        return self.sample.kafka if isinstance(self.sample.kafka, KafkaSample) else None

    @property
    def present(self) -> Point:
        return self.points[-1]

    @property
    def past(self) -> tuple[Point, ...]:
        """The earlier points since the last discontinuity, oldest first. The current point is excluded."""
        return self.points[:-1]

    @property
    def rate_seconds(self) -> float:
        """The period over which `wal_rate`, `drain_rate` and `insert_rate` were measured, or 0."""
        change = _change(self.points, lambda point: point.wal, RATE_SECONDS)
        return 0.0 if change is None else change[1]

    @property
    def disk_forecast(self) -> SecondsLeft | None:
        """The time until the disk is full if no WAL is released from now on."""
        return next((forecast for forecast in self.reserve if forecast.end is End.DISK), None)

    @property
    def records_arrive(self) -> bool:
        """Whether the connector's topics grew within the last `thresholds.stuck` seconds."""
        if self.names.shard is not None:  # the records may be those of another shard
            return False

        known = [(point.at, point.produced) for point in self.points if point.produced is not None]
        recently = self.sample.at - self.thresholds.stuck
        return any(at >= recently and after > before for (_, before), (at, after) in pairwise(known))

    @property
    def unacknowledged_seconds(self) -> float:
        """The seconds for which the connector has confirmed nothing while events or heartbeats waited."""
        without_heartbeat = min(self.confirmed_still, self.heartbeat_sender_seconds)
        waited = max(without_heartbeat - self.thresholds.heartbeat_pause, self.waiting.seconds)
        # Only the time of the present session counts, but the server's flush lag may show a longer wait.
        stalled = max(min(waited, self.session_seconds), self.waiting.flush_lag)
        # Debezium confirms to the slot only with the next record, so a stored offset is more accurate.
        return stalled if self.offset_still is None else min(stalled, self.offset_still)

    def has_piled_up(self, position: int) -> bool:
        """Return whether at least `thresholds.quiet_bytes` of WAL have been written after the LSN `position`.

        This must be true for every sample in the last `report_delay` seconds. That gives the connector time
        to read the WAL, and the rows time to appear in the statistics.
        """
        lately = self.sample.at - report_delay(self.thresholds)
        ends = [point.wal for point in self.points if point.at >= lately and point.wal is not None]
        return bool(ends) and min(ends) - position >= self.thresholds.quiet_bytes

    @property
    def is_copy(self) -> bool:
        """Whether the slot is on a standby and only mirrors a failover slot of the primary."""
        return self.postgres is not None and self.slot is not None and self.postgres.is_copy(self.slot)

    @property
    def on_standby(self) -> bool:
        return self.postgres is not None and self.postgres.server.in_recovery

    @property
    def read_elsewhere(self) -> bool:
        """Whether this server is a standby, and the publisher reads from a different server."""
        if not self.on_standby:
            return False
        if self.slot is None:  # without an outbox, this server is known to be the connector's source
            return self.names.capture is not Capture.TABLES
        return self.is_copy

    @property
    def destination(self) -> DestinationSample:
        """The sample of the relay's destination; empty if it is not sampled or did not respond."""
        answer = self.sample.destination
        return answer if isinstance(answer, DestinationSample) else DestinationSample()

    def missing_table_topics(self, *, only_with_rows: bool = False) -> list[str]:
        """Return the sorted names of the missing topics that a connector without an outbox needs.

        Topics are omitted if their names cannot be determined. With `only_with_rows`, empty tables are
        ignored.
        """
        if self.connect is None or self.kafka is None or self.postgres is None:
            return []
        config = self.connect.config or {}
        topics = table_topics(config)
        if topics.unknown or not config.get("topic.prefix"):
            return []

        needed = set()
        for table in self.postgres.sent_tables:
            # The topic for a name that is not ASCII depends on the worker's character set.
            topic = topics.topic_of(table.name) if table.name.isascii() else None
            if topic and (table.may_have_rows or not only_with_rows):
                needed.add(topic)
        return sorted(needed - self.kafka.totals().keys())

    def unreachable(self, source: str) -> UnreachableSource | None:
        """Return why the server `source` is considered unreachable, or None if it is not.

        A single sample can fail just because a broker is busy or the Connect workers are rebalancing. A
        server is therefore normally considered unreachable only after two failed samples in a row. One
        failure is enough if the server rejected the request, or if no other sample was taken shortly before.
        """
        unreachable = next((u for u in self.sample.unreachable if u.source == source), None)
        if unreachable is None or unreachable.refused or not self.sample_past:
            return unreachable
        last = self.sample_past[-1]
        alone = self.sample.at - last.at > SECOND_LOOK_SECONDS
        return unreachable if alone or source in last.unreachable else None

    def unreachable_seconds(self, source: str) -> float:
        """Return how many seconds a server has been unreachable, or 0 if it responded to this sample."""
        return lasted((*self.sample_past, self.present), lambda point: source in point.unreachable)


def facts_of(history: History, sample: Sample, thresholds: Thresholds) -> Facts:
    """Compute rates, WAL retention and forecasts. Add `sample` to `history` with `remember` first."""
    *past, present = history.points
    assert present.at == sample.at, "add the sample to the history before calling facts_of"
    points, notes = comparable(past, present)
    postgres = sample.postgres if isinstance(sample.postgres, PostgresSample) else None
    slot = postgres.slot(sample.names.slot) if postgres else None
    sender = slot.sender if slot else None

    # `still_from` is the point since which the slot's confirmed position has not moved.
    still_from = unchanged_since(points, lambda p: p.confirmed)
    flush_lag = _flush_lag(points, still_from, sender)
    offset_moved_at = _offset_moved_at(points, still_from)
    waiting = _waiting(sample, points, still_from, flush_lag, thresholds)
    confirmed_still = sample.at - still_from.at if still_from else 0.0

    # Forecast how long slot and disk would last, and find out whether WAL is piling up.
    reserve = forecasts(history.buckets, points, sample, slot) if slot and postgres else ()
    wal_rate, retained = rate(points, lambda p: p.wal), retained_bytes(postgres, slot)
    kept = retained or 0
    pin = pin_of(points, slot, postgres, kept, wal_rate, reserve, thresholds) if slot and postgres else None
    restart_still = stalled_seconds(points, slot, kept, wal_rate) if slot else 0.0
    unread = catch_up.unread_bytes(points, sender.received_lsn, wal_rate) if sender else None
    share_behind = catch_up.share_left_behind(points, unread, thresholds) if sender else None
    left = left_of(points, slot, kept, reserve, pin, restart_still, thresholds)
    left = left or left_while_behind(reserve, share_behind)

    # Measure the backlog, and estimate when the connector will have caught up.
    unconfirmed = unconfirmed_bytes(postgres, slot)
    undelivered = _undelivered(unconfirmed, present)
    by_rows = _eta_by_rows(points, unconfirmed, waiting, confirmed_still, thresholds)
    eta = None if share_behind else _eta(points, undelivered, by_rows, thresholds)

    return Facts(
        sample=sample,
        thresholds=thresholds,
        points=points,
        sample_past=since_replacement(history.points)[:-1],
        whole_past=tuple(past),
        notes=notes,
        slot=slot,
        sender=sender,
        retained=retained,
        unconfirmed=unconfirmed,
        undelivered=undelivered,
        unread=unread,
        wal_rate=wal_rate,
        wal_rates=rates_of(history.buckets, points),
        drain_rate=rate(points, lambda p: p.confirmed),
        insert_rate=None if postgres and postgres.server.in_recovery else rate(points, lambda p: p.inserted),
        confirmed_still=confirmed_still,
        flush_lag=flush_lag,
        waiting=waiting,
        decoded_since=_growth_since(still_from, present, lambda p: p.total_txns),
        heartbeat_sender_seconds=lasted(points, _has_heartbeat_sender),
        session_seconds=unchanged_seconds(points, lambda p: p.pid),
        offset_still=None if offset_moved_at is None else sample.at - offset_moved_at,
        groups=_groups(sample, points),
        eta=eta,
        falls_behind=bool(share_behind),
        will_be_gone=_will_be_gone(points, slot, eta, left),
        left=left,
        pin=pin,
        other=_other_slot(sample, points, slot, thresholds),
        reserve=reserve,
        arrivals=history.arrivals,
    )


def _eta(
    points: Sequence[Point], undelivered: int | None, by_rows: float | None, thresholds: Thresholds
) -> float | None:
    """Estimate the seconds until the backlog is gone, by its WAL or by its rows, whichever takes longer.

    Returns None unless the backlog was seen to shrink.
    """
    advances = catch_up.after_advances(points, lambda p: p.delivered)
    if undelivered is None or not advances or points[-1].at - advances[-1].at >= thresholds.stuck:
        return by_rows
    gain = rate(advances, lambda p: (p.delivered or 0) - (p.wal or 0))
    return max(undelivered / gain, by_rows or 0.0) if gain else by_rows


def _eta_by_rows(
    points: Sequence[Point],
    unconfirmed: int | None,
    waiting: WaitingRows,
    confirmed_still: float,
    thresholds: Thresholds,
) -> float | None:
    """Use row and record counts to estimate the seconds until the connector has caught up."""
    if catch_up.uncounted_bytes(points) >= thresholds.quiet_bytes:
        return None

    in_delivery = catch_up.rows_in_delivery(points, points[-1].at - confirmed_still, thresholds)
    gain = (rate(points, lambda p: p.produced) or 0.0) - (rate(points, lambda p: p.expected) or 0.0)
    fresh = confirmed_still < thresholds.stuck or in_delivery > 0
    rows = max(waiting.written, in_delivery)
    return catch_up.by_rows(points, unconfirmed, rows, gain, fresh=fresh)


def _waiting(
    sample: Sample,
    points: Sequence[Point],
    still_from: Point | None,
    flush_lag: float | None,
    thresholds: Thresholds,
) -> WaitingRows:
    """Estimate the rows that became pending since the slot or the stored offset last advanced.

    `still_from` is the first sample that shows the slot's current confirmed position. If `still_from` is
    None, the count is unknown.
    """
    if still_from is None:
        return WaitingRows()

    progress_at = _offset_moved_at(points, still_from) or still_from.at
    in_flight = sample.reconciliation is not None and sample.reconciliation.in_flight > 0
    return waiting_rows(points, progress_at, flush_lag, thresholds, in_flight=in_flight)


def _has_heartbeat_sender(point: Point) -> bool | None:
    return None if point.heartbeat_senders is None else point.heartbeat_senders > 0


def _other_slot(
    sample: Sample, points: Sequence[Point], ours: Slot | None, thresholds: Thresholds
) -> Slot | None:
    """Find another stalled slot that retains a lot of WAL, ignoring this pipeline's shards."""
    postgres, names = sample.postgres, sample.names
    if not isinstance(postgres, PostgresSample):
        return None

    if names.shard is not None:
        base = names.slot.rpartition("_")[0]
        others = tuple(slot for slot in postgres.slots if not CaptureShard.named(slot.name, base))
        postgres = replace(postgres, slots=others)
    return other_slot(points, postgres, ours, thresholds)


def retained_bytes(postgres: PostgresSample | None, slot: Slot | None) -> int | None:
    """Return the bytes of WAL that a slot retains.

    Returns None where the number would be meaningless:

    - for a lost slot, whose restart_lsn may stay fixed while the WAL grows;
    - for a slot that never reserved WAL;
    - for a standby's copy of a slot, whose positions are those of the primary.
    """
    if postgres is None or slot is None or slot.restart_lsn is None or slot.lost:
        return None
    if slot.wal_status is None or postgres.is_copy(slot) or postgres.server.wal_position is None:
        return None
    return max(0, postgres.server.wal_position - slot.restart_lsn)


def unconfirmed_bytes(postgres: PostgresSample | None, slot: Slot | None) -> int | None:
    """Return how many bytes of WAL the connector has not confirmed.

    Returns None for a lost slot, and for a standby's copy of a slot.
    """
    if postgres is None or slot is None or slot.confirmed_lsn is None or slot.lost:
        return None
    if postgres.is_copy(slot) or postgres.server.wal_position is None:
        return None
    return max(0, postgres.server.wal_position - slot.confirmed_lsn)


def _undelivered(unconfirmed: int | None, present: Point) -> int | None:
    """Return the number of WAL bytes that the connector has not delivered yet.

    The count starts at the slot's confirmed position or at Kafka Connect's stored offset, whichever is
    further ahead. The stored offset can be ahead because Debezium confirms a position to the slot only when
    the next record arrives. This was observed on Debezium 3.7.0.Final, with no heartbeats being sent.
    """
    if unconfirmed is None or present.offset is None or present.wal is None:
        return unconfirmed
    return max(0, min(unconfirmed, present.wal - present.offset))


def _flush_lag(points: Sequence[Point], still_from: Point | None, sender: Sender | None) -> float | None:
    """Return how long the slot has been stalled, according to `flush_lag` in pg_stat_replication.

    Returns None if the samples show that the slot has advanced. After an advance, `flush_lag` may be
    far too high: PostgreSQL interpolates it from a measurement that may have been taken before a long
    idle period (LagTrackerRead in walsender.c).
    """
    if sender is None or still_from is None:
        return None
    advanced = any(point.at < still_from.at and point.confirmed is not None for point in points)
    return None if advanced else sender.flush_lag


def lasted(points: Sequence[Point], holds: Callable[[Point], bool | None]) -> float:
    """Return how long a condition has been continuously true at the newest point, in seconds.

    Points for which `holds` returns None are skipped. The result is 0 if the condition is false for the
    newest point.
    """
    run = takewhile(lambda point: holds(point) is not False, reversed(points))
    return max((points[-1].at - point.at for point in run if holds(point)), default=0.0)


def _offset_moved_at(points: Sequence[Point], still_from: Point | None) -> float | None:
    """Return the time at which the stored offset last advanced while the slot did not.

    `still_from` is the first sample that shows the slot's current confirmed position. Returns None if no
    later sample shows a new offset.
    """
    if still_from is None:
        return None
    known = [p for p in points if p.at >= still_from.at and p.offset is not None]
    moved = [later.at for before, later in pairwise(known) if later.offset != before.offset]
    return moved[-1] if moved else None


def unchanged_since(points: Sequence[Point], value: Callable[[Point], int | float | None]) -> Point | None:
    """Return the sample in which a measurement last changed, or first appeared if it never changed.

    `points` holds the samples, oldest first. Samples that lack the measurement are skipped. Returns None if
    the newest sample lacks it.
    """
    present = value(points[-1])
    if present is None:
        return None
    known = (point for point in reversed(points) if value(point) is not None)
    *_, since = takewhile(lambda point: value(point) == present, known)
    return since


def unchanged_seconds(points: Sequence[Point], value: Callable[[Point], int | float | None]) -> float:
    """Return the seconds since a measurement last changed or first appeared, or 0 if it is missing now."""
    since = unchanged_since(points, value)
    return points[-1].at - since.at if since else 0.0


def _growth_since(start: Point | None, present: Point, value: Callable[[Point], int | None]) -> int | None:
    """Return the increase of a counter since `start` (at least 0), or None if either value is unknown."""
    if start is None:
        return None
    before, now = value(start), value(present)
    return max(0, now - before) if before is not None and now is not None else None


def rate(
    points: Sequence[Point], value: Callable[[Point], int | None], seconds: float = RATE_SECONDS
) -> float | None:
    """Return the per-second growth of `value` over the last `seconds`.

    The rate is never negative. Returns None unless both the current point and an earlier point have a value.
    """
    change = _change(points, value, seconds)
    if change is None:
        return None
    amount, elapsed = change
    return max(0.0, amount / elapsed)


def _change(
    points: Sequence[Point], value: Callable[[Point], int | None], seconds: float
) -> tuple[int, float] | None:
    """Return the change of `value` over about the last `seconds`, and the actual time span."""
    known = [(point.at, amount) for point in points if (amount := value(point)) is not None]
    if len(known) < 2 or known[-1][0] != points[-1].at:
        return None

    # If the samples are further apart than `seconds`, the previous one is used.
    now, last = known[-1]
    earlier = [(at, amount) for at, amount in known[:-1] if now - at <= seconds] or [known[-2]]
    at, first = earlier[0]
    return last - first, now - at


def _will_be_gone(
    points: Sequence[Point], slot: Slot | None, eta: float | None, left: SecondsLeft | None
) -> bool:
    """Return whether the backlog will be cleared long before the slot is lost or the disk is full.

    `eta` is the number of seconds until the connector has caught up. The result is False if `eta` is unknown
    or the slot is inactive. Otherwise, it is always True if `left` forecasts no limit or if no WAL is
    currently being written.
    """
    if slot is None or not slot.active:
        return False

    present_rate = rate(points, lambda p: p.wal, NOW_SECONDS)
    left_at_present_rate = None
    if present_rate:
        left_at_present_rate = (slot.safe_wal_bytes or 0) / present_rate
    return catch_up.gone_in_time(eta, left.earliest if left else None, left_at_present_rate)


def _groups(sample: Sample, points: Sequence[Point]) -> tuple[GroupFacts, ...]:
    if not isinstance(sample.kafka, KafkaSample):
        return ()
    progress, kafka = lags(sample.kafka), sample.kafka
    return tuple(_group(group, kafka.unread(group), progress[group.name], points) for group in kafka.groups)


def _group(
    group: GroupSample, unread: Mapping[tuple[str, int], Unread], present: GroupPoint, points: Sequence[Point]
) -> GroupFacts:
    """Derive a consumer group's lag and stalls from its present totals and the history.

    `unread` is keyed by topic and partition number.
    """
    with_group = [p for p in points if group.name in p.groups]
    past_lags = [p.groups[group.name].lag for p in with_group]

    stalls = []
    unassigned: Counter[str] = Counter()
    for partition, backlog in unread.items():
        if backlog.records and group.is_unassigned(partition[0]):
            unassigned[partition[0]] += backlog.records
        elif backlog.records and (stall := _stall(group.name, partition, backlog, with_group)):
            stalls.append(stall)
    stuck = max(stalls, key=lambda stall: stall.seconds, default=None)

    def stands_still(point: Point) -> bool:
        earlier = point.groups[group.name]
        return earlier.committed == present.committed and earlier.lag > 0

    written_at = [
        backlog.written_at
        for (topic, _), backlog in unread.items()
        if backlog.written_at is not None and not group.is_unassigned(topic)
    ]
    age = max(0.0, points[-1].at - min(written_at)) if written_at else None
    return GroupFacts(
        group=group,
        lag=present.lag + unassigned.total(),
        lag_seconds=age if present.lag or unassigned else 0.0,
        still_seconds=lasted(with_group, stands_still),
        growing=len(past_lags) > 2 and past_lags == sorted(past_lags) and past_lags[-1] > past_lags[0],
        stuck=stuck,
        unassigned=unassigned,
    )


def _stall(
    name: str, partition: tuple[str, int], unread: Unread, points: Sequence[Point]
) -> StuckPartition | None:
    """Return how long the group `name` has been stuck at the same unread record of a partition.

    Returns None unless the two newest `points` both show the group at that offset. Samples can be far apart,
    for example when `status` runs from cron. For a small backlog, the stall is therefore measured from the
    last sample that showed a different offset, or from the record's timestamp if that is later.

    Each point stores offsets for at most WAITING_KEPT partitions per group. Stalls in other partitions are
    not detected.
    """
    key, present = "{}/{}".format(*partition), points[-1]
    at_this_offset = list(
        takewhile(lambda p: p.groups[name].waiting.get(key) == unread.offset, reversed(points))
    )
    if len(at_this_offset) < 2:
        return None
    first_seen = at_this_offset[-1]  # the list has the newest point first

    observed = seconds = present.at - first_seen.at
    if unread.written_at is not None and unread.records < COUNTED:
        seen_elsewhere_at = points[-len(at_this_offset) - 1].at if len(at_this_offset) < len(points) else 0.0
        seconds = max(observed, present.at - max(unread.written_at, seen_elsewhere_at))

    others_move = present.groups[name].committed > first_seen.groups[name].committed
    mostly_observed = 2 * observed >= seconds
    return StuckPartition(*partition, unread, seconds, mostly_observed, others_move)

"""The state of the reconciliation, and every decision about it. No I/O.

Rows enter as in flight, in the order of their positions, and leave when their record is read or when they are
judged. A `Mark` ties the three logs together: the outbox's sequence, the WAL and the topics.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from outbox_pipeline.reconciliation.expiry import PartitionProgress
from outbox_pipeline.reconciliation.position_set import PositionSet
from outbox_pipeline.reconciliation.status import (
    CATCHING_UP,
    KEPT_IN_DOUBT,
    OPEN_TRANSACTION,
    PUBLISHER,
    UNRESOLVED,
    Outcome,
    ReconciliationStatus,
    Unconfirmed,
)
from outbox_pipeline.reconciliation.tally import Tally

EVERYTHING: Final = 2**63 - 1  # beyond every position and every LSN
MARKS: Final = 24
HOLE_POSITIONS: Final = 20_000
# Why a row is unknown.
BEFORE_FIRST_LOOK: Final = "they are older than the records with ids that Kafka had at the first comparison"
EXPIRED_UNREAD: Final = "Kafka has removed records of their age before they were compared"
REMOVED_EARLY: Final = "they are older than their partition's records, but younger than its retention"
KEY_DELETED: Final = "their keys were deleted from the compacted topic before they were compared"
OLDER_RECORD: Final = "the record with their id may be older than they are: a reused id, or a wrong clock"
_RECOVERED: Final = "-1/"  # how pg_locks names a prepared transaction after a restart


@dataclass(slots=True)
class Mark:
    """Readings of the servers, taken in the order of the fields.

    The mark is *settled* once its `writers` have ended (see `relay.scan_start`). From then on every row up to
    `position` is visible or never will be, and so is the row of every record before `ends`.
    """

    at: float
    confirmed: list[
        int
    ]  # the LSN that each shard's slot has confirmed; empty if slots say nothing about rows
    ends: dict[str, list[int]]  # the end offset of each partition of each topic
    position: int  # the last value of the sequence
    writers: list[str]  # the transactions that were writing to the outbox
    lsn: int | None = None  # once settled: a WAL position after the commits of all rows up to `position`


@dataclass(slots=True)
class TopicProgress:
    """How far one topic has been read."""

    id: str = ""  # empty: the topic does not exist
    partitions: list[PartitionProgress] = field(default_factory=list)
    routed: bool = False  # a row's record was found here, so the connector does send the rows here


@dataclass(slots=True)
class Group:
    """The rows behind an `Unconfirmed`. `unlisted` counts lost records whose rows no longer exist."""

    outcome: Outcome
    topic: str
    reason: str
    since: float
    positions: PositionSet = field(default_factory=PositionSet)
    unlisted: int = 0
    extended_at: float = 0.0  # when rows were last added

    @property
    def judged_at(self) -> float:
        """A time after each of the rows was written."""
        return max(self.since, self.extended_at)

    def keep_only(self, existing: PositionSet) -> None:
        """Give up the positions of rows that are gone, and remember their number."""
        self.unlisted += len(self.positions - existing)
        self.positions &= existing


@dataclass(frozen=True, slots=True)
class RowDigest:
    """Identifies a row. While it is at its position, the rows have not been numbered anew."""

    position: int
    fingerprint: str


@dataclass(slots=True)
class Checkpoint:
    """Every row up to `position` was found on Kafka, except those in `in_flight` and in `groups`."""

    position: int = 0
    delivered: int = 0
    in_flight: PositionSet = field(default_factory=PositionSet)
    groups: list[Group] = field(default_factory=list)
    topics: dict[str, TopicProgress] = field(default_factory=dict)
    marks: list[Mark] = field(default_factory=list)  # oldest first
    compared_until: float | None = None
    first_look: bool = True  # no pass over all rows has ended yet
    server: str = ""  # changes with every restart, failover and restore
    relayed: bool = False
    tally: Tally = field(default_factory=Tally)
    # If writers may take a position long before their INSERT: the recent positions that have no row, and for
    # each row in flight that has filled one, its position and an LSN after its commit.
    holes: PositionSet = field(default_factory=PositionSet)
    late: list[list[int]] = field(default_factory=list)
    # For the module `doubt`.
    numbering: list[int] = field(default_factory=list)  # the table's oid, its file, its sequence's file
    last_row: RowDigest | None = None
    surplus: int = 0  # rows inserted beyond what the sequence gave out
    restarted_at: float = 0.0  # when the sequence was last seen to have given out its values again
    started_over: str = field(default="", compare=False)  # why; it is not stored

    # -- the servers

    def follow_server(self, server: str) -> None:
        """Drop the marks of another server: their LSNs and transactions may be those of another history."""
        if server != self.server:
            self.server, self.marks = server, []

    def follow_publisher(self, *, relayed: bool) -> None:
        """Note who publishes. A relay that takes over publishes every row that is left in the outbox."""
        if relayed and not self.relayed:
            missing = self.positions(Outcome.MISSING)
            self.forget(missing)
            self.in_flight |= missing.up_to(self.position)
        self.relayed = relayed

    def start_over(self, why: str) -> None:
        """Compare all rows and records again. What is missing or written off stays so."""
        self.groups = [
            group
            for group in self.groups
            if group.outcome in KEPT_IN_DOUBT and (group.positions or group.unlisted)
        ]
        self.position = self.delivered = 0
        self.in_flight = self.holes = PositionSet()
        self.marks = []
        self.late = []
        self.compared_until = self.last_row = None
        self.tally = Tally(unkept_at=self.tally.unkept_at)
        for topic in self.topics.values():
            topic.partitions = [PartitionProgress(partition.start) for partition in topic.partitions]
        self.started_over = why

    def note_deleted_topic(self, name: str, rows: PositionSet, at: float) -> None:
        """Call missing what a deleted topic had. `rows` are its rows that still exist."""
        before, proven = self.topics[name], self.proven(rows)
        self.delivered = max(0, self.delivered - len(proven))
        self.topics[name] = TopicProgress(routed=before.routed)
        for mark in self.marks:
            mark.ends.pop(name, None)
        self.record(Outcome.MISSING, name, f"topic {name} was deleted", proven, at)
        records = sum(max(0, partition.offset - partition.start) for partition in before.partitions)
        if records and not rows - self.in_flight and self.numbering:  # a comparison has no numbering
            reason = f"topic {name} was deleted, and the outbox no longer has its rows"
            self.groups.append(Group(Outcome.MISSING, name, reason, at, unlisted=records))

    def track(self, name: str, topic_id: str, starts: Sequence[int]) -> None:
        """Note a topic's id and where its partitions start. New ones are read from their beginning."""
        topic = self.topics[name]
        topic.id = topic_id
        topic.partitions += [PartitionProgress() for _ in starts[len(topic.partitions) :]]
        for partition, start in zip(topic.partitions, starts, strict=False):
            partition.start = start

    # -- marks

    def add_mark(self, mark: Mark) -> None:
        """Add the newest mark, and thin out the others so that marks of every age remain."""
        marks, target = self.marks, self.target
        marks.append(mark)
        if len(marks) > MARKS:
            gaps = {
                at: (marks[at + 1].at - marks[at - 1].at) / max(mark.at - marks[at - 1].at, 1e-6)
                for at in range(1, len(marks) - 1)
                if marks[at] is not target
            }
            del marks[min(gaps, key=gaps.__getitem__)]

    def settle(self, writers: Collection[str], lsn: int) -> None:
        """Settle the marks whose writers have ended. `lsn` must have been read after `writers`."""
        if any(writer.startswith(_RECOVERED) for writer in writers):
            return
        for mark in self.marks:
            if mark.lsn is None and not any(writer in writers for writer in mark.writers):
                mark.lsn = lsn
        settled = [mark for mark in self.marks if mark.lsn is not None]
        for mark in settled[:-1]:
            mark.ends = {}

    @property
    def target(self) -> Mark | None:
        """The newest settled mark. Neither rows nor records are read beyond it."""
        return next((mark for mark in reversed(self.marks) if mark.lsn is not None), None)

    def passed(self, confirmed: int) -> int:
        """Return the position up to which a slot that has confirmed this LSN will send no more rows."""
        settled = (mark for mark in self.marks if mark.lsn is not None and mark.lsn <= confirmed)
        return max((mark.position for mark in settled), default=-EVERYTHING)

    def prove(self) -> None:
        """Move `compared_until` to the newest mark whose rows are all decided, and drop older marks."""
        decided = self.decided
        done = [mark for mark in self.marks if mark.lsn is not None and mark.position <= decided]
        if done:
            self.compared_until = done[-1].at
            self.first_look = False
            self.marks = self.marks[self.marks.index(done[-1]) :]

    @property
    def last_known(self) -> int:
        """The highest position of which anything is known. A comparison may have been ahead of the steps."""
        decided = (group.positions.last for group in self.groups if group.positions)
        return max([self.position, *decided, *(mark.position for mark in self.marks)])

    @property
    def decided(self) -> int:
        """The position up to which no row is in flight."""
        return self.in_flight.first - 1 if self.in_flight else self.position

    # -- rows

    def admit(self, rows: Mapping[str, PositionSet], position: int) -> None:
        """Add all rows, by topic, between the checkpoint's position and `position`."""
        for name in rows:
            self.topics.setdefault(name, TopicProgress())
        new = PositionSet.union(rows.values())
        self.tally.positions += position - self.position
        self.tally.rows += len(new)
        self.in_flight |= new - self.positions(*Outcome)
        self.position = position

    def keep_holes(self, after: int, rows: Mapping[str, PositionSet]) -> None:
        """Remember which positions above `after` were passed without a row, and forget the older ones."""
        oldest = self.position - HOLE_POSITIONS
        passed = PositionSet.of(range(max(after, oldest) + 1, self.position + 1))
        self.holes = (self.holes - self.holes.up_to(oldest)) | (passed - PositionSet.union(rows.values()))

    def admit_late(self, rows: Mapping[str, PositionSet], lsn: int) -> None:
        """Add rows that have appeared in `holes`. `lsn` must have been read after them."""
        new = PositionSet.union(rows.values())
        self.late = [one for one in self.late if one[0] in self.in_flight] + [[one, lsn] for one in new]
        self.holes -= new
        self.admit(rows, self.position)

    def proven(self, rows: PositionSet) -> PositionSet:
        """Return those of these existing rows that are delivered."""
        return rows.up_to(self.position) - self.in_flight - self.positions(*Outcome)

    @property
    def unresolved(self) -> PositionSet:
        """The rows whose records are still looked for."""
        return self.in_flight | self.positions(*UNRESOLVED)

    def find(self, rows: PositionSet) -> PositionSet:
        """Note that the records of `rows` were read, and return the rows for which that is news."""
        new = rows & self.unresolved
        count = len(new.up_to(self.position))  # the others are found again once they are admitted
        self.delivered += count
        self.tally.found += count
        self.forget(new)
        return new

    def show_routed(self, name: str, doubt: str, at: float) -> None:
        """Note that a row's record was found in its topic, which ends the `doubt` of `judge`."""
        self.topics[name].routed = True
        for group in [one for one in self.groups if (one.topic, one.reason) == (name, doubt) and doubt]:
            self.record(Outcome.MISSING, name, "", group.positions, at)

    def advance(self, name: str, number: int, offset: int) -> None:
        partition = self.topics[name].partitions[number]
        self.tally.offsets += max(0, offset - partition.offset)
        partition.offset = max(offset, partition.offset)

    def has_read(self, name: str, mark: Mark) -> bool:
        if name not in mark.ends or name not in self.topics:
            return False
        pairs = zip(mark.ends[name], self.topics[name].partitions, strict=False)
        return all(end <= partition.offset for end, partition in pairs)

    def due(self, rows: PositionSet, name: str, shard: int, *, archived: bool) -> PositionSet:
        """Return those of `rows` whose records would have been read by now if they had been published.

        `archived` means that the relay had archived the rows before the target was taken.
        """
        target = self.target
        if target is None or not self.has_read(name, target):
            return PositionSet()
        if archived:
            return rows
        if shard >= len(target.confirmed):
            return PositionSet()
        confirmed = target.confirmed[shard]
        return rows.up_to(self.passed(confirmed)) - PositionSet.of(
            one for one, lsn in self.late if lsn > confirmed
        )

    def judge(self, name: str, due: PositionSet, expired: PositionSet, at: float, doubt: str = "") -> None:
        """Decide rows that are due and were not found.

        `expired` are those whose records may have expired unread. `doubt` is why records may be elsewhere.
        """
        if self.topics[name].routed:
            doubt = ""
        self.record(
            Outcome.UNKNOWN, name, BEFORE_FIRST_LOOK if self.first_look else EXPIRED_UNREAD, expired, at
        )
        self.record(Outcome.UNKNOWN if doubt else Outcome.MISSING, name, doubt, due - expired, at)

    def record(self, outcome: Outcome, topic: str, reason: str, rows: PositionSet, at: float) -> None:
        """Give rows an outcome, in place of the one that they had."""
        if not rows:
            return
        self.forget(rows)
        for group in self.groups:
            if (group.outcome, group.topic, group.reason) == (outcome, topic, reason):
                group.positions |= rows
                group.extended_at = at
                return
        self.groups.append(Group(outcome, topic, reason, at, rows))

    def forget(self, rows: PositionSet) -> None:
        self.in_flight -= rows
        for group in self.groups:
            group.positions -= rows
        self.groups = [group for group in self.groups if group.positions or group.unlisted]

    def write_off(self, outcomes: Collection[Outcome], reason: str, at: float) -> None:
        """Give up every event with one of these outcomes, also those without a row."""
        for group in self.groups:
            if group.outcome in outcomes:
                group.outcome, group.reason, group.since = Outcome.WRITTEN_OFF, reason, at

    def learn(self, compared: Checkpoint, found: PositionSet, at: float) -> None:
        """Take over the result of a comparison, which has looked on Kafka itself and `found` these rows."""
        known = self.unresolved
        suspect = compared.positions(Outcome.MISSING) | compared.positions(
            Outcome.UNKNOWN, reason=REMOVED_EARLY
        )
        missed = (suspect - known).up_to(self.position)
        passed = PositionSet.union(
            group.positions & found
            for group in self.groups
            if group.outcome in UNRESOLVED
            and compared.marks
            and self.has_read(group.topic, compared.marks[-1])
        )
        # A row counts as delivered only once a step has read its record, or a truncation would go unnoticed.
        again = found & known
        self.forget(again)
        self.in_flight |= again.up_to(self.position)
        for group in compared.groups:
            if group.outcome is Outcome.MISSING:
                news = group.positions - self.positions(Outcome.MISSING)
                self.record(group.outcome, group.topic, group.reason, news, at)
            elif group.outcome is Outcome.WRITTEN_OFF:
                self.record(group.outcome, group.topic, group.reason, group.positions & known, at)
        if missed or passed:
            self.start_over("the checkpoint did not agree with what is on Kafka")

    # -- results

    def positions(self, *outcomes: Outcome, reason: str | None = None) -> PositionSet:
        return PositionSet.union(
            group.positions
            for group in self.groups
            if group.outcome in outcomes and reason in (None, group.reason)
        )

    def outcome_of(self, position: int) -> Outcome:
        for group in self.groups:
            if position in group.positions:
                return group.outcome
        if position > self.position or position in self.in_flight:
            return Outcome.IN_FLIGHT
        return Outcome.DELIVERED

    def status(self, at: float) -> ReconciliationStatus:
        groups = tuple(
            Unconfirmed(one.outcome, one.topic, one.reason, one.since, len(one.positions) + one.unlisted)
            for one in self.groups
        )
        counts = {outcome: sum(one.count for one in groups if one.outcome is outcome) for outcome in Outcome}
        return ReconciliationStatus(
            delivered=self.delivered,
            in_flight=len(self.in_flight),
            missing=counts[Outcome.MISSING],
            unknown=counts[Outcome.UNKNOWN],
            superseded=counts[Outcome.SUPERSEDED],
            written_off=counts[Outcome.WRITTEN_OFF],
            groups=groups,
            position=self.decided,
            compared_until=self.compared_until,
            at=at,
            waiting_for=self.waiting_for,
        )

    @property
    def waiting_for(self) -> str:
        """What the oldest undecided row waits for, or ""."""
        target = self.target
        if target is None:
            return OPEN_TRANSACTION if self.marks else CATCHING_UP
        if self.position < target.position:
            return CATCHING_UP
        if self.in_flight and not all(self.has_read(name, target) for name in self.topics):
            return CATCHING_UP
        if self.marks[-1].lsn is None and (not self.in_flight or self.marks[-2].lsn is None):
            return OPEN_TRANSACTION
        return PUBLISHER if self.in_flight else ""

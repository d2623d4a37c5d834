"""The state of the reconciliation, and the logic that updates it. No I/O.

Rows are added in position order, and stay "in flight" until their record is read or they are given another
outcome. A row's *position* is the value that it got from the outbox's sequence. A `Mark` relates a value of
that sequence to positions in the WAL and in the topics.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from outbox_pipeline.reconciliation.expiry import PartitionProgress
from outbox_pipeline.reconciliation.position_set import PositionSet
from outbox_pipeline.reconciliation.status import (
    ONCE_DELIVERED,
    UNRESOLVED,
    Awaited,
    Outcome,
    OutcomeCount,
    ReasonCode,
    ReconciliationStatus,
)
from outbox_pipeline.servers.state.scope import LossKind, ScopePart

MAX_BIGINT: Final = 2**63 - 1  # beyond every position and every LSN
MAX_MARKS: Final = 24
HOLE_POSITIONS: Final = 20_000  # how far back a row that fills a hole is noticed
_PREPARED_BEFORE_RESTART: Final = "-1/"  # how pg_locks names a prepared transaction after a restart


@dataclass(slots=True)
class Mark:
    """A reading of the current positions in PostgreSQL and Kafka. The fields are read in the order listed.

    The mark is *settled* once its `writers` have finished (see `relay.scan_start`). After that, no new row
    can appear at or below `position`, and the row of every record before the offsets in `ends` is either
    visible or never will be.
    """

    at: float  # epoch seconds on the database server's clock
    # The LSN that each shard's slot has confirmed, or MAX_BIGINT if the slot will send nothing more, for
    # example because it is lost or dropped. Empty if the slots must be ignored.
    confirmed: list[int]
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
    former_template: str = ""  # the `kafka.topic` that sent rows here, if that has been changed since


@dataclass(slots=True)
class OutcomeGroup:
    """A group of rows with the same outcome, topic and reason.

    `unlisted` is the number of additional events in the group that have no row.
    """

    outcome: Outcome
    topic: str
    reason: ReasonCode
    since: float
    positions: PositionSet = field(default_factory=PositionSet)
    unlisted: int = 0
    extended_at: float = 0.0  # when rows were last added
    detail: str = ""  # see `ReasonCode`

    @property
    def survives_start_over(self) -> bool:
        """Whether the group is kept when the comparison restarts from the beginning."""
        if self.outcome in (Outcome.MISSING, Outcome.WRITTEN_OFF):
            return True
        return self.reason in (*ONCE_DELIVERED, ReasonCode.ROW_DELETED)

    @property
    def judged_at(self) -> float:
        """An upper bound for the time at which the group's rows were written."""
        return max(self.since, self.extended_at)

    def counted(self) -> OutcomeCount:
        count = len(self.positions) + self.unlisted
        return OutcomeCount(self.outcome, self.topic, self.reason, self.since, count, self.detail)

    def restrict_to(self, existing: PositionSet) -> None:
        """Forget the positions of rows that are gone, and count those rows in `unlisted`."""
        self.unlisted += len(self.positions - existing)
        self.positions &= existing


@dataclass(frozen=True, slots=True)
class RowDigest:
    """A row's position and fingerprint, used to detect that positions have been reused."""

    position: int
    fingerprint: str


@dataclass(frozen=True, slots=True)
class LateTrigger:
    """A delete trigger that was added or enabled after its table was created. See `kept_rows`."""

    version: str
    table_version: str
    position: int  # no event from before the trigger has a higher position
    lsn: int  # no event from before the trigger has a later commit
    passed_at: float | None = None  # when the publisher was seen to have passed those events


@dataclass(slots=True)
class Checkpoint:
    """The progress of the reconciliation.

    Every row up to `position` is treated as delivered, except those in `in_flight` and `groups`. Dead
    letters, and rows that the relay or the application deleted legitimately, are also treated as delivered,
    even though their records were not read.
    """

    position: int = 0
    delivered: int = 0
    in_flight: PositionSet = field(default_factory=PositionSet)
    groups: list[OutcomeGroup] = field(default_factory=list)
    topics: dict[str, TopicProgress] = field(default_factory=dict)
    marks: list[Mark] = field(default_factory=list)  # oldest first
    compared_until: float | None = None  # no row that was committed before this time is in flight
    first_look: bool = True  # no pass over all rows has ended yet
    server: str = ""  # changes with every restart, failover and restore
    relayed: bool = False
    template: str = ""  # the `kafka.topic` of the definition
    renamed_after: int = 0  # rows up to this position may have been found under a former template
    late_trigger: LateTrigger | None = None
    # The positions at which a row may still appear. These are the positions of dead letters and, if writers
    # can reserve a position long before their INSERT, recent positions without a row.
    holes: PositionSet = field(default_factory=PositionSet)
    # For each row in flight that has filled a hole, its position and an LSN after its commit.
    late: list[list[int]] = field(default_factory=list)
    # For the module `doubt`.
    numbering: list[int] = field(default_factory=list)  # the table's oid, its file, its sequence's file
    last_row: RowDigest | None = None
    surplus: int = 0  # rows inserted beyond what the sequence gave out
    restarted_at: float = 0.0  # when the sequence was last found to have reused values
    started_over: str = field(default="", compare=False)  # why; it is not stored

    # -- the servers

    def follow_server(self, server: str) -> None:
        """Drop all marks if the server has changed, because their LSNs and transactions may be invalid."""
        if server != self.server:
            self.server = server
            self.marks = []

    def follow_publisher(self, *, relayed: bool) -> None:
        """Record the current publisher. When a relay takes over, it publishes every row left in the outbox.

        Missing rows up to `position` are then marked as in flight again. Rows beyond `position` cannot be in
        flight yet. They stay missing until their records are read, so that they are not forgotten if deleted.
        """
        if relayed and not self.relayed:
            missing = self.positions(Outcome.MISSING).up_to(self.position)
            self.clear_outcome(missing)
            self.in_flight |= missing
            for mark in self.marks:
                mark.confirmed = []  # the relay also publishes the rows that a slot has passed
        self.relayed = relayed

    def follow_template(self, template: str) -> None:
        """Record a change of `kafka.topic`. The previous topics are still read, to find rows sent there."""
        if self.template not in ("", template):
            self.renamed_after = self.position
            for topic in self.topics.values():
                sent_by = topic.former_template or self.template
                topic.former_template = "" if sent_by == template else sent_by
        self.template = template

    @property
    def former_topics(self) -> list[str]:
        return [name for name, topic in self.topics.items() if topic.former_template and topic.id]

    @property
    def topics_in_use(self) -> set[str]:
        """The topics in which a record has been found, or from which a record is missing."""
        found_in = {name for name, topic in self.topics.items() if topic.routed and topic.id}
        missing = (group for group in self.groups if group.outcome is Outcome.MISSING and group.positions)
        return found_in.difference(self.former_topics) | {group.topic for group in missing}

    def start_over(self, why: str) -> None:
        """Reset the progress, so that all rows are compared again. See `survives_start_over`."""
        self.groups = [
            group
            for group in self.groups
            if group.survives_start_over and (group.positions or group.unlisted)
        ]

        self.position = self.delivered = self.renamed_after = 0
        self.in_flight = self.holes = PositionSet()
        self.marks = []
        self.late = []
        self.compared_until = self.last_row = None

        # The offset to read from becomes 0, not `start`, so that the next round sees what has expired.
        for topic in self.topics.values():
            topic.partitions = [PartitionProgress(partition.start) for partition in topic.partitions]
        self.started_over = why

    def note_deleted_topic(self, name: str, by_topic: Mapping[str, PositionSet], at: float) -> None:
        """Record that a topic was deleted.

        Rows that had been delivered to the topic are marked as missing. Its events without a row are marked
        as unknown. `by_topic` must contain all rows up to the checkpoint's position.
        """
        before = self.topics[name]
        numbers = by_topic.get(name, PositionSet())
        delivered = self.delivered_among(numbers)
        self.delivered = max(0, self.delivered - len(delivered))

        self.topics[name] = TopicProgress(routed=before.routed)
        for mark in self.marks:
            mark.ends.pop(name, None)
        self.set_outcome(Outcome.MISSING, name, ReasonCode.TOPIC_DELETED, delivered, at)

        # Only `doubt.follow_sequence` sets the numbering, and only a step calls it.
        is_comparison = not self.numbering
        if is_comparison or before.former_template:
            return

        # Both counts are upper bounds: transaction markers take offsets, and rollbacks take positions.
        offsets = sum(max(0, partition.offset - partition.start) for partition in before.partitions)
        without_row = offsets - len(delivered)
        if delivered and not self.restarted_at:
            without_row = min(without_row, self.position - sum(map(len, by_topic.values())))
        if without_row > 0:
            reason = ReasonCode.TOPIC_DELETED_WITHOUT_ROWS
            self.groups.append(OutcomeGroup(Outcome.UNKNOWN, name, reason, at, unlisted=without_row))

    def needs_step_before(self, compared: Checkpoint, found: PositionSet) -> bool:
        """Return whether a comparison found records or a topic deletion that this checkpoint lacks."""
        for name, topic in self.topics.items():
            if topic.id and compared.topics.get(name, topic).id != topic.id:
                return True
        return bool(found & self.unresolved)

    def track_topic(self, name: str, topic_id: str, starts: Sequence[int]) -> None:
        """Record a topic's id and start offsets. New partitions are read from their beginning."""
        topic = self.topics[name]
        topic.id = topic_id
        topic.partitions += [PartitionProgress() for _ in starts[len(topic.partitions) :]]
        for partition, start in zip(topic.partitions, starts, strict=False):
            partition.start = start

    # -- marks

    def add_mark(self, mark: Mark) -> None:
        """Append a mark. If there are too many, remove one, keeping both old and recent marks."""
        target = self.target
        marks = self.marks
        marks.append(mark)

        def gap_without(index: int) -> float:
            """Return the time between a mark's neighbours, relative to their age."""
            older, newer = marks[index - 1], marks[index + 1]
            return (newer.at - older.at) / max(mark.at - older.at, 1e-6)

        if len(marks) > MAX_MARKS:
            removable = [index for index in range(1, len(marks) - 1) if marks[index] is not target]
            del marks[min(removable, key=gap_without)]

    def settle(self, writers: Collection[str], lsn: int) -> None:
        """Settle the marks whose writers have ended. `lsn` must have been read after `writers`."""
        if any(writer.startswith(_PREPARED_BEFORE_RESTART) for writer in writers):
            return

        for mark in self.marks:
            if mark.lsn is None and not any(writer in writers for writer in mark.writers):
                mark.lsn = lsn

        settled = [mark for mark in self.marks if mark.lsn is not None]
        for mark in settled[:-1]:  # records are read only up to the newest
            mark.ends = {}

    @property
    def target(self) -> Mark | None:
        """The newest settled mark. Neither rows nor records are read beyond it."""
        return next((mark for mark in reversed(self.marks) if mark.lsn is not None), None)

    def passed_position(self, confirmed: int) -> int:
        """Return the highest row position that a slot has passed, given its confirmed LSN."""
        settled = (mark for mark in self.marks if mark.lsn is not None and mark.lsn <= confirmed)
        return max((mark.position for mark in settled), default=-MAX_BIGINT)

    def advance_compared_until(self) -> None:
        """Advance `compared_until` to the newest mark with no rows in flight, and drop older marks."""
        decided = self.decided
        done = [mark for mark in self.marks if mark.lsn is not None and mark.position <= decided]
        if done:
            self.compared_until = done[-1].at
            self.first_look = False
            self.marks = self.marks[self.marks.index(done[-1]) :]

    @property
    def last_known(self) -> int:
        """The highest position in this checkpoint. `compare` may have set outcomes beyond `position`."""
        decided = (group.positions.last for group in self.groups if group.positions)
        return max([self.position, *decided, *(mark.position for mark in self.marks)])

    @property
    def decided(self) -> int:
        """The position up to which no row is in flight."""
        return self.in_flight.first - 1 if self.in_flight else self.position

    # -- rows

    def add_rows(self, by_topic: Mapping[str, PositionSet], position: int) -> None:
        """Advance the checkpoint to `position`. `by_topic` must hold all new rows up to that position."""
        for name in by_topic:
            self.topics.setdefault(name, TopicProgress()).former_template = ""
        new = PositionSet.union(by_topic.values())
        self.in_flight |= new - self.positions(*Outcome)
        self.holes -= new
        self.position = position

    def note_holes(self, after: int, by_topic: Mapping[str, PositionSet]) -> None:
        """Add to `holes` the recent positions above `after` that have no row."""
        oldest = self.position - HOLE_POSITIONS
        passed = PositionSet.of(range(max(after, oldest) + 1, self.position + 1))
        self.holes |= passed - PositionSet.union(by_topic.values())

    def keep_holes(self, dead: PositionSet, *, recent_too: bool) -> None:
        """Reset `holes` to the dead letters' positions, keeping recent holes if `recent_too` is set."""
        recent = self.holes.within(self.position - HOLE_POSITIONS + 1, self.position)
        self.holes = dead | recent if recent_too else dead

    def add_late_rows(self, by_topic: Mapping[str, PositionSet], lsn: int) -> None:
        """Add rows that have appeared at positions in `holes`. Read `lsn` after reading the rows."""
        new = PositionSet.union(by_topic.values())
        self.late = [[position, end] for position, end in self.late if position in self.in_flight]
        self.late += [[position, lsn] for position in new]
        self.add_rows(by_topic, self.position)

    def delivered_among(self, numbers: PositionSet) -> PositionSet:
        """Return the delivered rows among `numbers`. Every number must refer to an existing row."""
        return numbers.up_to(self.position) - self.in_flight - self.positions(*Outcome)

    @property
    def unresolved(self) -> PositionSet:
        """The rows that are in flight, missing or unknown. The search for their records continues."""
        return self.in_flight | self.positions(*UNRESOLVED)

    def note_found(self, numbers: PositionSet) -> PositionSet:
        """Mark these rows as delivered, and return the ones that were unresolved until now."""
        new = numbers & self.unresolved
        count = len(new.up_to(self.position))  # the others are found again once they are added
        self.delivered += count
        self.clear_outcome(new)
        return new

    def note_routed(self, name: str, at: float) -> None:
        """Record that rows are routed to this topic.

        Rows whose records were assumed to be in another topic are marked as missing.
        """
        self.topics[name].routed = True
        for group in list(self.groups):
            if group.topic == name and group.reason is ReasonCode.OTHER_TOPIC:
                self.set_outcome(Outcome.MISSING, name, ReasonCode.NONE, group.positions, at)

    def advance(self, name: str, index: int, offset: int) -> None:
        """Note that a partition has been read up to `offset`."""
        partition = self.topics[name].partitions[index]
        partition.offset = max(offset, partition.offset)

    def has_read(self, name: str, mark: Mark) -> bool:
        """Return whether all partitions of a topic have been read up to the end offsets in `mark`."""
        if name not in mark.ends or name not in self.topics:
            return False
        pairs = zip(mark.ends[name], self.topics[name].partitions, strict=False)
        return all(end <= partition.offset for end, partition in pairs)

    def due_among(self, numbers: PositionSet, name: str, shard: int, *, archived: bool) -> PositionSet:
        """Return the rows among `numbers` whose records should have been read by now.

        `archived` means that the relay had moved the rows to its history before the target mark was taken.
        """
        target = self.target
        if target is None or not all(self.has_read(topic, target) for topic in (name, *self.former_topics)):
            return PositionSet()
        if archived:
            return numbers

        if shard >= len(target.confirmed):
            return PositionSet()

        confirmed = target.confirmed[shard]
        committed_later = PositionSet.of(position for position, lsn in self.late if lsn > confirmed)
        return numbers.up_to(self.passed_position(confirmed)) - committed_later

    def note_not_found(
        self, name: str, due: PositionSet, expired: PositionSet, at: float, why_elsewhere: str | None = None
    ) -> None:
        """Mark overdue rows as missing, or as unknown if there is another explanation.

        `expired` holds the rows whose records may have expired before they were read. `why_elsewhere` is set
        if the records may be in another topic, and gives the reason.
        """
        why_expired = ReasonCode.BEFORE_FIRST_LOOK if self.first_look else ReasonCode.EXPIRED_UNREAD
        self.set_outcome(Outcome.UNKNOWN, name, why_expired, expired, at)
        if why_elsewhere and not self.topics[name].routed:
            self.set_outcome(Outcome.UNKNOWN, name, ReasonCode.OTHER_TOPIC, due - expired, at, why_elsewhere)
        else:
            self.set_outcome(Outcome.MISSING, name, ReasonCode.NONE, due - expired, at)

    def set_outcome(
        self,
        outcome: Outcome,
        topic: str,
        reason: ReasonCode,
        numbers: PositionSet,
        at: float,
        detail: str = "",
    ) -> None:
        """Set the outcome of these rows, replacing their previous outcome."""
        if not numbers:
            return

        self.clear_outcome(numbers)
        for group in self.groups:
            if (group.outcome, group.topic, group.reason, group.detail) == (outcome, topic, reason, detail):
                group.positions |= numbers
                group.extended_at = at
                return

        self.groups.append(OutcomeGroup(outcome, topic, reason, at, numbers, detail=detail))

    def clear_outcome(self, numbers: PositionSet) -> None:
        """Remove rows from `in_flight` and `groups`. Rows up to `position` are then treated as delivered."""
        self.in_flight -= numbers
        for group in self.groups:
            group.positions -= numbers
        self.groups = [group for group in self.groups if group.positions or group.unlisted]

    def losses(self, *outcomes: Outcome, up_to: int = MAX_BIGINT) -> list[OutcomeGroup]:
        """Return copies of the groups with these outcomes, limited to positions up to `up_to`."""
        losses = []
        for group in self.groups:
            if group.outcome in outcomes:
                loss = replace(group, positions=group.positions.up_to(up_to))
                if loss.positions or loss.unlisted:
                    losses.append(loss)
        return losses

    def scope_of(self, kind: LossKind, losses: Sequence[OutcomeGroup]) -> ScopePart:
        """Return the value that identifies exactly these events in `write-off --scope`."""
        last = max((group.positions.last for group in losses if group.positions), default=0)
        rows = sorted((group.topic, group.reason, group.positions.digest()) for group in losses)
        unlisted = sorted((int(group.since), group.unlisted) for group in losses if group.unlisted)
        return ScopePart.of(kind, last, rows, unlisted, int(self.restarted_at))

    def write_off(self, losses: Sequence[OutcomeGroup], reason: str, at: float) -> None:
        """Write off the events in `losses`, with or without a row, unless their outcome has since changed."""
        for loss in losses:
            positions = loss.positions & self.positions(loss.outcome)

            # Events without a row have no position, so their group is recognised by when it began.
            unlisted = 0
            for group in self.groups:
                if (group.outcome, group.topic, group.since) == (loss.outcome, loss.topic, loss.since):
                    taken = min(group.unlisted, loss.unlisted - unlisted)
                    group.unlisted -= taken
                    unlisted += taken

            if positions or unlisted:
                self.clear_outcome(positions)
                given_up = replace(
                    loss, outcome=Outcome.WRITTEN_OFF, reason=ReasonCode.OPERATOR, detail=reason
                )
                self.groups.append(replace(given_up, since=at, positions=positions, unlisted=unlisted))

    def apply_comparison(self, compared: Checkpoint, found: PositionSet, at: float) -> None:
        """Merge the result of a full comparison. `found` holds the rows whose records were found in Kafka."""
        unresolved = self.unresolved
        disagrees = self._disagrees_with(compared, found)

        # Only a step may mark a row as delivered. Otherwise a truncated partition would go unnoticed.
        to_read_again = found & unresolved
        self.clear_outcome(to_read_again)
        self.in_flight |= to_read_again.up_to(self.position)

        for group in compared.groups:
            if group.outcome is Outcome.MISSING:
                newly_missing = group.positions - self.positions(Outcome.MISSING)
                self.set_outcome(group.outcome, group.topic, group.reason, newly_missing, at)
            elif group.outcome in (Outcome.WRITTEN_OFF, Outcome.SUPERSEDED):
                decided = group.positions & unresolved
                self.set_outcome(group.outcome, group.topic, group.reason, decided, at, group.detail)
            elif group.reason in ONCE_DELIVERED:
                doubted = self.delivered_among(group.positions)
                self.delivered = max(0, self.delivered - len(doubted))
                self.set_outcome(group.outcome, group.topic, group.reason, doubted, at)

        if disagrees:
            self.start_over("the checkpoint did not match the records in Kafka")

    def _disagrees_with(self, compared: Checkpoint, found: PositionSet) -> bool:
        absent = compared.positions(Outcome.MISSING)
        absent |= compared.positions(Outcome.UNKNOWN, reason=ReasonCode.REMOVED_EARLY)
        if (absent - self.unresolved).up_to(self.position):
            return True

        if not compared.marks:
            return False
        return any(
            group.positions & found
            for group in self.groups
            if group.outcome in UNRESOLVED and self.has_read(group.topic, compared.marks[-1])
        )

    # -- results

    def positions(self, *outcomes: Outcome, reason: ReasonCode | None = None) -> PositionSet:
        """Return the positions with these outcomes. DELIVERED and IN_FLIGHT rows are never included."""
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
        groups = tuple(group.counted() for group in self.groups)
        counts: Counter[Outcome] = Counter()
        for group in groups:
            counts[group.outcome] += group.count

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
            awaited=self.awaited,
        )

    @property
    def awaited(self) -> Awaited | None:
        """What the oldest undecided row is waiting for, if there is one."""
        target = self.target
        if target is None:
            return Awaited.OPEN_TRANSACTION if self.marks else Awaited.CATCHING_UP
        if self.position < target.position:
            return Awaited.CATCHING_UP
        if self.in_flight and not all(self.has_read(name, target) for name in self.topics):
            return Awaited.CATCHING_UP

        if self.marks[-1].lsn is None and (not self.in_flight or self.marks[-2].lsn is None):
            return Awaited.OPEN_TRANSACTION
        return Awaited.PUBLISHER if self.in_flight else None

"""The state of the reconciliation, and every decision about it. No I/O.

Rows enter as in flight, in the order of their positions, and leave when their record is read or when they are
judged. A `Mark` ties the three logs together: the outbox's sequence, the WAL and the topics.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields, replace
from typing import Any, Final

from outbox_pipeline.reconciliation import stamps
from outbox_pipeline.reconciliation.position_set import PositionSet
from outbox_pipeline.reconciliation.stamps import Stamp
from outbox_pipeline.reconciliation.standing import (
    CATCHING_UP,
    OPEN_TRANSACTION,
    PUBLISHER,
    UNRESOLVED,
    Outcome,
    Standing,
    Unconfirmed,
)

FORMAT: Final = 1  # of the stored document
EVERYTHING: Final = 2**63 - 1  # beyond every position and every LSN
MARKS: Final = 24
HOLE_POSITIONS: Final = 20_000
TALLY_SECONDS: Final = 60.0
UNKEPT_SECONDS: Final = 600.0
OLDER_RECORD: Final = "the record with their id may be older than they are: a reused id, or a wrong clock"
_RECOVERED: Final = "-1/"  # how pg_locks names a prepared transaction after a restart


@dataclass(slots=True)
class Mark:
    """Readings of the servers, taken in the order of the fields.

    The mark is *settled* once its `writers` have ended (see `relay.scan_start`). From then on every row up to
    `position` is visible or never will be, and so is the row of every record before `ends`.
    """

    at: float
    confirmed: list[int]  # the LSN that each shard's slot has confirmed; empty if no slot vouches for rows
    ends: dict[str, list[int]]  # the end offset of each partition of each topic
    position: int  # the last value of the sequence
    writers: list[str]  # the transactions that were writing to the outbox
    lsn: int | None = None  # once settled: a WAL position after the commits of all rows up to `position`


@dataclass(slots=True)
class TopicProgress:
    """How far one topic has been read. Lists have an entry for each partition."""

    id: str = ""  # empty: the topic does not exist
    offsets: list[int] = field(default_factory=list)  # the next to read
    trimmed: list[int] = field(default_factory=list)  # rows up to this position may have expired unread
    earlier_life: list[int] = field(default_factory=list)  # the records before these are of earlier rows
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


@dataclass(slots=True)
class Witness:
    """A recent row. If it is unchanged, a rewrite or a restore of the table has kept the rows' positions."""

    position: int
    fingerprint: str
    at: float


@dataclass(slots=True)
class Tally:
    """What happened recently, to tell rows that were deleted at once (`keep=False`) from rollbacks."""

    since: float = 0.0
    deleted_before: int = 0  # PostgreSQL's counter of deleted rows at that time
    positions: int = 0
    rows: int = 0
    offsets: int = 0

    def shows_unkept_rows(self, deleted: int) -> bool:
        """Return whether about as many rows were deleted as positions and records have no row."""
        gone = deleted - self.deleted_before
        published = gone <= 2 * (self.offsets - self.rows) or not self.rows
        return 0 < gone <= 2 * (self.positions - self.rows) and published


@dataclass(slots=True)
class Checkpoint:
    """Every row up to `position` was found on Kafka, except those in `in_flight` and in `groups`."""

    position: int = 0
    delivered: int = 0
    in_flight: PositionSet = field(default_factory=PositionSet)
    groups: list[Group] = field(default_factory=list)
    topics: dict[str, TopicProgress] = field(default_factory=dict)
    marks: list[Mark] = field(default_factory=list)  # oldest first
    proven_at: float | None = None
    server: str = ""  # changes with every restart, failover and restore
    numbering: list[int] = field(default_factory=list)  # the table's oid, its file, its sequence's file
    witness: Witness | None = None
    relayed: bool = False
    tally: Tally = field(default_factory=Tally)
    surplus: int | None = 0  # rows inserted beyond what the sequence gave out; None: the count means nothing
    # If writers may take a position long before their INSERT: the recent positions that have no row, and for
    # each row in flight that has filled one, its position and an LSN after its commit.
    holes: PositionSet = field(default_factory=PositionSet)
    late: list[list[int]] = field(default_factory=list)
    stamps: list[Stamp] = field(default_factory=list)  # by position
    restarted_at: float = 0.0  # when the sequence was last seen to have given out its values again
    withdrawn: int = 0  # the highest position that was compared once, and put in flight again
    unvouched: int = 0  # there may be rows up to this position that were never compared
    unkept_at: float | None = None  # when rows were last seen to be deleted before they could be compared

    # -- the servers' identity

    def follow_server(self, server: str) -> None:
        """Drop the marks of another server: their LSNs and transactions may be those of another history."""
        if server != self.server:
            self.server, self.marks = server, []

    def may_be_renumbered(self, numbering: Sequence[int], last: int) -> bool:
        """Return whether the sequence, now at `last`, went back, or both it and the table have new files."""
        before = self.numbering
        return last < self.position or (
            bool(before) and before[1] != numbering[1] and before[2] != numbering[2]
        )

    def rewind(self, last: int) -> None:
        """Give up the positions above `last`, which have no rows and will be given out again."""
        known = self.in_flight | self.positions(*Outcome)
        again = known - known.up_to(last)
        for group in self.groups:
            group.unlisted += len(group.positions & again) if group.outcome is Outcome.MISSING else 0
        self.forget(again)
        self.position, self.marks, self.holes = min(self.position, last), [], self.holes.up_to(last)
        self.surplus, self.stamps = None, stamps.up_to(self.stamps, last)

    def start_over(self, numbering: Sequence[int], *, ids_repeat: bool) -> None:
        """Compare all rows again, because they were numbered anew.

        If `ids_repeat`, the records of the earlier rows are not read: they would pass for those of new rows.
        """
        before = self.numbering
        for group in self.groups:
            lost = (
                len(group.positions) if group.outcome is Outcome.MISSING and before[0] == numbering[0] else 0
            )
            group.positions, group.unlisted = PositionSet(), group.unlisted + lost
        self.groups = [group for group in self.groups if group.unlisted]
        self.position, self.delivered, self.in_flight = 0, 0, PositionSet()
        self.holes, self.late = PositionSet(), []
        self.surplus, self.stamps, self.withdrawn, self.unvouched = None, [], 0, 0
        self.marks, self.proven_at, self.tally, self.witness = [], None, Tally(), None
        for topic in self.topics.values():
            topic.trimmed = [0] * len(topic.trimmed)
            if not (ids_repeat and before[0] == numbering[0]):
                topic.offsets = [0] * len(topic.offsets)
            topic.earlier_life = list(topic.offsets)

    def for_comparison(self) -> Checkpoint:
        """Return an empty checkpoint that skips the records of an earlier life of the sequence."""
        lives = (
            (name, one.id, one.earlier_life) for name, one in self.topics.items() if any(one.earlier_life)
        )
        topics = {name: TopicProgress(of, list(at), [0] * len(at)) for name, of, at in lives}
        return Checkpoint(topics=topics, restarted_at=self.restarted_at)

    def follow_publisher(self, *, relayed: bool) -> None:
        """Note who publishes. A relay that takes over publishes every row that is left in the outbox."""
        if relayed and not self.relayed:
            missing = self.positions(Outcome.MISSING)
            self.forget(missing)
            self.in_flight |= missing
        self.relayed = relayed

    def has_lost_records(self, name: str, topic_id: str, ends: Sequence[int]) -> bool:
        """Return whether records that were read are gone: the topic was deleted, or its log was truncated."""
        topic = self.topics[name]
        shorter = any(end < offset for end, offset in zip(ends, topic.offsets, strict=False))
        return bool(topic.id) and (topic.id != topic_id or shorter)

    def void(self, name: str, topic_id: str, rows: PositionSet, at: float) -> None:
        """Withdraw the proof for a topic that has lost records. `rows` are its rows that still exist."""
        before = self.topics[name]
        proven = self.proven(rows)
        self.delivered = max(0, self.delivered - len(proven))
        self.topics[name] = TopicProgress(routed=before.routed)
        for mark in self.marks:
            mark.ends.pop(name, None)
        if topic_id == before.id:
            self.in_flight |= proven  # most of their records are still there
        elif proven:
            self.record(Outcome.MISSING, name, f"topic {name} was deleted", proven, at)
        elif not rows and self.numbering and any(before.offsets):  # a comparison has no numbering
            reason = f"topic {name} was deleted, and the outbox no longer has its rows"
            self.groups.append(Group(Outcome.MISSING, name, reason, at, unlisted=sum(before.offsets)))

    def track(self, name: str, topic_id: str, partitions: int) -> None:
        """Note a topic's id. New partitions are read from their beginning."""
        topic = self.topics[name]
        new = [0] * (partitions - len(topic.offsets))
        topic.id, topic.offsets, topic.trimmed = topic_id, topic.offsets + new, topic.trimmed + new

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
        """Move `proven_at` to the newest mark whose rows are all decided, and drop the marks before it."""
        decided = self.decided
        done = [mark for mark in self.marks if mark.lsn is not None and mark.position <= decided]
        if done:
            self.proven_at = done[-1].at
            self.marks = self.marks[self.marks.index(done[-1]) :]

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
        self.in_flight, self.position = self.in_flight | new, position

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

    def stamp(self, rows: Mapping[str, PositionSet], first: int, xid: int) -> None:
        """Note that `rows`, from position `first` on, were admitted. `xid` must have been read after them."""
        self.stamps = stamps.added(
            self.stamps, first, Stamp(self.position, xid, sum(map(len, rows.values())))
        )

    def note_rewritten(self, rows: PositionSet, *, timed: bool, at: float) -> None:
        """Take rewritten rows for a restart of the sequence, if their times can clear them of that doubt."""
        if timed and self.proven(rows):
            self.restarted_at = at

    def withdraw(self, rows: Mapping[str, PositionSet]) -> None:
        """Put rows that may not be the compared ones in flight, and read their topics once more."""
        for name, some in rows.items():
            proven = self.proven(some)
            if again := proven | (some & self.positions(Outcome.SUPERSEDED)):
                self.forget(again)
                self.in_flight |= again
                self.withdrawn = max(self.withdrawn, again.last)
                self.delivered, self.marks = max(0, self.delivered - len(proven)), []
                topic = self.topics.setdefault(name, TopicProgress())
                topic.offsets = topic.earlier_life + [0] * (len(topic.offsets) - len(topic.earlier_life))

    def proven(self, rows: PositionSet) -> PositionSet:
        """Return those of these existing rows that are delivered."""
        return rows.up_to(self.position) - self.in_flight - self.positions(*Outcome)

    @property
    def sought(self) -> PositionSet:
        return self.in_flight | self.positions(*UNRESOLVED)

    def find(self, rows: PositionSet) -> PositionSet:
        """Note that the records of `rows` were read, and return the rows for which that is news."""
        new = rows & self.sought
        self.delivered += len(new)
        self.forget(new)
        return new

    def show_routed(self, name: str, doubt: str, at: float) -> None:
        """Note that a row's record was found in its topic, which ends the `doubt` of `judge`."""
        self.topics[name].routed = True
        for group in [one for one in self.groups if (one.topic, one.reason) == (name, doubt) and doubt]:
            self.record(Outcome.MISSING, name, "", group.positions, at)

    def advance(self, name: str, partition: int, offset: int) -> None:
        offsets = self.topics[name].offsets
        self.tally.offsets += max(0, offset - offsets[partition])
        offsets[partition] = max(offset, offsets[partition])

    def has_read(self, name: str, mark: Mark) -> bool:
        if name not in mark.ends or name not in self.topics:
            return False
        return all(
            end <= offset for end, offset in zip(mark.ends[name], self.topics[name].offsets, strict=False)
        )

    def due(self, rows: PositionSet, name: str, shard: int, *, archived: bool) -> PositionSet:
        """Return those of `rows` whose records would have been read by now if they had been published.

        `archived` means that the relay had archived the rows before the target was taken.
        """
        target = self.target
        if target is None or not self.has_read(name, target):
            return PositionSet()
        if archived:
            return rows
        if not target.confirmed:
            return PositionSet()
        confirmed = target.confirmed[shard]
        return rows.up_to(self.passed(confirmed)) - PositionSet.of(
            one for one, lsn in self.late if lsn > confirmed
        )

    def judge(self, name: str, due: PositionSet, at: float, doubt: str = "") -> None:
        """Decide rows that are due and were not found. `doubt` is why their records may be elsewhere."""
        topic = self.topics[name]
        doubt = "" if topic.routed else doubt
        expired = due.up_to(max(topic.trimmed, default=0))
        reason = f"the older records of topic {name} have no ids, or were removed before they were compared"
        self.record(Outcome.EXPIRED, name, reason, expired, at)
        self.record(Outcome.UNKNOWN if doubt else Outcome.MISSING, name, doubt, due - expired, at)

    def record(self, outcome: Outcome, topic: str, reason: str, rows: PositionSet, at: float) -> None:
        """Give rows an outcome, in place of the one that they had."""
        if not rows:
            return
        self.forget(rows)
        for group in self.groups:
            if (group.outcome, group.topic, group.reason) == (outcome, topic, reason):
                group.positions |= rows
                return
        self.groups.append(Group(outcome, topic, reason, at, rows))

    def forget(self, rows: PositionSet) -> None:
        self.in_flight -= rows
        for group in self.groups:
            group.positions -= rows
        self.groups = [group for group in self.groups if group.positions or group.unlisted]

    def write_off(
        self, outcomes: Collection[Outcome], only: PositionSet | None, reason: str, at: float
    ) -> int:
        count = 0
        for group in [one for one in self.groups if one.outcome in outcomes and one.outcome in UNRESOLVED]:
            rows = group.positions if only is None else group.positions & only
            count += len(rows)
            if only is None and group.unlisted:
                count += group.unlisted
                if group.outcome is Outcome.UNKNOWN:
                    self.unvouched = 0
                group.outcome, group.reason, group.since = Outcome.WRITTEN_OFF, reason, at
            self.record(Outcome.WRITTEN_OFF, group.topic, reason, rows, at)
        return count

    def last_row_before(self, name: str, topic_id: str, partition: int, offset: int) -> int | None:
        """Return a position above which no row has its record before `offset`, unless it was found there."""
        topic = self.topics.get(name, TopicProgress())
        if topic.id != topic_id or partition >= len(topic.offsets) or topic.offsets[partition] < offset:
            return None
        return max(self.decided, topic.trimmed[partition])

    def learn_from(self, stored: Checkpoint, rewritten: PositionSet) -> None:
        """Correct a fresh comparison by what an older checkpoint saw before Kafka removed records.

        `rewritten` are the rows that its stamps do not cover.
        """
        same = {name for name, one in self.topics.items() if stored.topics.get(name, one).id == one.id}
        vague = (Outcome.EXPIRED, Outcome.SUPERSEDED)
        removed = PositionSet.union(
            one.positions
            for one in self.groups
            if (one.outcome in vague or one.reason == OLDER_RECORD) and one.topic in same
        )
        proven = stored.proven(removed) - rewritten
        proven -= proven.up_to(stored.unvouched)
        self.forget(proven)
        self.delivered += len(proven)
        for group in stored.groups:
            given_up = group.outcome in (Outcome.WRITTEN_OFF, Outcome.SUPERSEDED)
            undecided = self.positions(Outcome.EXPIRED) | self.in_flight
            rows = group.positions & (self.sought if given_up else undecided)
            self.record(group.outcome, group.topic, group.reason, rows, group.since)

    def note_insertions(self, inserted: int, last: int, at: float) -> None:
        """Look for rows behind the checkpoint: every other row takes a new value of the sequence.

        `inserted` is PostgreSQL's count, which can only be too low. `last` is the sequence's value after it.
        """
        if self.surplus is None or inserted - last <= self.surplus:
            return
        if self.relayed or not self.position:
            self.surplus = None
            return
        reason = "inserted with positions that had been passed; outboxctl audit compares them"
        self.groups.append(Group(Outcome.UNKNOWN, "", reason, at, unlisted=inserted - last - self.surplus))
        self.surplus, self.unvouched = inserted - last, self.position

    def note_pruned(self, count: int, deleted: int, at: float) -> None:
        """Keep `count` rows that had been compared from being taken for unkept rows."""
        self.tally = Tally(at, deleted + count)  # the statistics may not show them yet
        self.unkept_at = None if (self.unkept_at or 0) > at - TALLY_SECONDS else self.unkept_at

    def note_deletions(self, deleted: int, at: float) -> None:
        """Look for rows that were deleted before they could be compared. `deleted` is PostgreSQL's count."""
        first_pass = not self.tally.since and self.tally.rows  # its empty positions are those of pruned rows
        if not first_pass and not self.relayed and self.tally.shows_unkept_rows(deleted):
            self.unkept_at = at
        elif self.unkept_at and (self.relayed or (self.tally.rows and at > self.unkept_at + UNKEPT_SECONDS)):
            self.unkept_at = None
        if at > self.tally.since + TALLY_SECONDS and (
            self.tally.positions or deleted != self.tally.deleted_before
        ):
            self.tally = Tally(at, deleted)
        elif not self.tally.since:
            self.tally.since = at

    # -- results

    def positions(self, *outcomes: Outcome) -> PositionSet:
        return PositionSet.union(group.positions for group in self.groups if group.outcome in outcomes)

    def outcome_of(self, position: int) -> Outcome:
        if position > self.position or position in self.in_flight:
            return Outcome.IN_FLIGHT
        return next((one.outcome for one in self.groups if position in one.positions), Outcome.DELIVERED)

    def standing(self, at: float) -> Standing:
        groups = tuple(
            Unconfirmed(one.outcome, one.topic, one.reason, one.since, len(one.positions) + one.unlisted)
            for one in self.groups
        )
        counts = {outcome: sum(one.count for one in groups if one.outcome is outcome) for outcome in Outcome}
        return Standing(
            delivered=self.delivered,
            in_flight=len(self.in_flight),
            missing=counts[Outcome.MISSING],
            unknown=counts[Outcome.UNKNOWN],
            superseded=counts[Outcome.SUPERSEDED],
            expired=counts[Outcome.EXPIRED],
            written_off=counts[Outcome.WRITTEN_OFF],
            groups=groups,
            position=self.decided,
            proven_at=self.proven_at,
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

    # -- storage

    def document(self) -> dict[str, Any]:
        groups = [{**_fields(one), "positions": one.positions.encoded()} for one in self.groups]
        plain = asdict(replace(self, in_flight=PositionSet(), holes=PositionSet(), groups=[]))
        sets = {"in_flight": self.in_flight.encoded(), "holes": self.holes.encoded()}
        return {**plain, **sets, "groups": groups, "format": FORMAT}

    @classmethod
    def of_document(cls, document: Mapping[str, Any]) -> Checkpoint:
        """Read what `document` has written. Raises LookupError, TypeError or ValueError for anything else."""
        if document["format"] != FORMAT:
            raise ValueError(f"its format is {document['format']!r}, not {FORMAT}")
        found = cls(**{one.name: document[one.name] for one in fields(cls) if one.name in document})
        found.in_flight = PositionSet.decoded(document["in_flight"])
        found.holes = PositionSet.decoded(document["holes"]) if "holes" in document else PositionSet()
        found.groups = [
            Group(
                **{
                    **one,
                    "outcome": Outcome(one["outcome"]),
                    "positions": PositionSet.decoded(one["positions"]),
                }
            )
            for one in document["groups"]
        ]
        found.topics = {name: TopicProgress(**one) for name, one in document["topics"].items()}
        found.marks = [Mark(**one) for one in document["marks"]]
        found.stamps = [Stamp(**one) for one in document.get("stamps", ())]
        found.witness = document["witness"] and Witness(**document["witness"])
        found.tally = Tally(**document["tally"])
        return found


def _fields(group: Group) -> dict[str, Any]:
    return {one.name: getattr(group, one.name) for one in fields(group)}

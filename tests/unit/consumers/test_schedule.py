"""The schedule of concurrent events against a model: a list of all records, and what became of each."""

from __future__ import annotations

from dataclasses import dataclass

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from outbox_consumers.loop.schedule import Entry, Partition, Schedule

PARTITIONS = st.sampled_from([("orders", 0), ("orders", 1)])


@dataclass(eq=False)
class Record:
    partition: Partition
    key: str | None
    finished: bool
    taken: bool = False
    due: float = 0.0


class ScheduleModel(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.schedule = Schedule[Record, Record]()
        self.records: list[Record] = []  # of the partitions that were not revoked since, in order
        self.running: list[Entry[Record]] = []  # also of revoked partitions
        self.stored: dict[Partition, Record] = {}
        self.now = 0.0

    @rule(partition=PARTITIONS, keys=st.lists(st.sampled_from(["a", "b", "c", None, "skip"]), max_size=5))
    def arrive(self, partition: Partition, keys: list[str | None]) -> None:
        for key in keys:
            self.records.append(record := Record(partition, key, finished=key == "skip"))
            self.schedule.add(partition, record, None if record.finished else record, key)

    @rule(limit=st.integers(0, 4), seconds=st.integers(0, 2))
    def take(self, limit: int, seconds: int) -> None:
        self.now += seconds
        unfinished = [one for one in self.records if not one.finished]
        allowed = [
            one
            for at, one in enumerate(unfinished)
            if not one.taken and one.due <= self.now
            if one.key is None
            or all((o.partition, o.key) != (one.partition, one.key) for o in unfinished[:at])
        ]
        assert (self.schedule.seconds_until_due(self.now, 1.0) == 0) == bool(allowed)
        taken = self.schedule.take(limit, self.now)
        assert [entry.work for entry in taken] == allowed[:limit]
        for entry in taken:
            entry.work.taken = True
        self.running += taken

    @precondition(lambda self: self.running)
    @rule(place=st.integers(0, 9), delay=st.none() | st.integers(0, 3))
    def end(self, place: int, delay: int | None) -> None:
        entry = self.running.pop(place % len(self.running))
        entry.work.taken = False
        if delay is None:
            entry.work.finished = True
            self.schedule.finish(entry)
        else:
            entry.work.due = self.now + delay
            self.schedule.postpone(entry, entry.work.due)

    @rule(partition=PARTITIONS)
    def revoke(self, partition: Partition) -> None:
        self.schedule.drop([partition])
        self.records = [one for one in self.records if one.partition != partition]
        self.stored.pop(partition, None)

    @invariant()
    def offsets_reach_the_oldest_unfinished_record_and_never_pass_it(self) -> None:
        self.stored |= {one.partition: one for one in self.schedule.advance()}
        wanted: dict[Partition, Record] = {}
        blocked: set[Partition] = set()
        for one in self.records:
            if not one.finished:
                blocked.add(one.partition)
            elif one.partition not in blocked:
                wanted[one.partition] = one
        assert self.stored == wanted
        assert self.schedule.advance() == []

    @invariant()
    def only_unfinished_records_are_kept(self) -> None:
        assert sum(self.schedule.sizes().values()) == sum(not one.finished for one in self.records)


TestSchedule = ScheduleModel.TestCase
TestSchedule.settings = settings(max_examples=60, stateful_step_count=40, deadline=None)

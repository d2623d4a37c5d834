"""The schedule of events against a model: a list of all records, and what became of each."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import count
from uuid import UUID

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from outbox_consumers import Event
from outbox_consumers.loop.group_member import partition_of
from outbox_consumers.loop.schedule import EventQueue, Schedule
from outbox_consumers.positions.position import Partition

PARTITIONS = st.sampled_from([("orders", 0), ("orders", 1)])


@dataclass(eq=False)
class Record:
    event: Event
    partition: Partition
    queue: object
    finished: bool


class ScheduleModel(RuleBasedStateMachine):
    @initialize(by_key=st.booleans())
    def begin(self, by_key: bool) -> None:
        self.by_key = by_key
        self.schedule = Schedule(by_key=by_key)
        self.records: list[Record] = []  # of the partitions that were not revoked since, in order
        self.running: list[tuple[EventQueue, list[Record]]] = []  # also of revoked partitions
        self.due: dict[Record, float] = {}  # infinite while it is taken
        self.stored: dict[Partition, int | None] = {}
        self.numbers = count(1)
        self.now = 0.0

    def unfinished(self) -> list[Record]:
        return [record for record in self.records if not record.finished]

    @rule(
        partition=PARTITIONS,
        keys=st.lists(st.sampled_from(["a", "b", "", "skip", "duplicate"]), min_size=1, max_size=5),
    )
    def arrive(self, partition: Partition, keys: list[str]) -> None:
        events, duplicates = [], 0
        for place, key in enumerate(keys):
            number = next(self.numbers)
            original = self.unfinished()[:1] if key == "duplicate" else []
            event_id = original[0].event.id if original else UUID(int=number)
            event = Event(
                "Placed", id=event_id, key=key, topic="orders", partition=partition[1], offset=number
            )
            event._index = place
            queue = (partition, key or number) if self.by_key else partition
            self.records.append(Record(event, partition, queue, finished=key == "skip" or bool(original)))
            events += [] if key == "skip" else [event]
            duplicates += len(original)
        messages = [record.event.message for record in self.records[-len(keys) :]]
        assert self.schedule.add(partition, messages, events) == duplicates

    @rule(seconds=st.integers(0, 2))
    def take(self, seconds: int) -> None:
        self.now += seconds
        queues: dict[object, list[Record]] = {}
        for record in self.unfinished():
            queues.setdefault(record.queue, []).append(record)
        allowed = [records for records in queues.values() if self.due.get(records[0], 0) <= self.now]
        assert (self.schedule.seconds_until_due(self.now, 1.0) == 0) == bool(allowed)
        queue = self.schedule.take(self.now)
        assert (queue and queue.events) == ([record.event for record in allowed[0]] if allowed else None)
        if queue is not None:
            self.due[allowed[0][0]] = float("inf")
            self.running.append((queue, allowed[0]))

    @precondition(lambda self: self.running)
    @rule(place=st.integers(0, 9), done=st.sets(st.integers(0, 3)), delay=st.integers(0, 3))
    def end(self, place: int, done: set[int], delay: int) -> None:
        queue, records = self.running.pop(place % len(self.running))
        finished = [record for at, record in enumerate(records) if at in done]
        for record in finished:
            record.finished = True
        self.schedule.finish(queue, [record.event for record in finished])
        due = self.now + delay if delay else 0.0
        self.schedule.put_back(queue, due)
        if records[0] in self.records:
            self.due |= {record: due for record in self.unfinished() if record.queue == records[0].queue}

    @rule(partition=PARTITIONS)
    def revoke(self, partition: Partition) -> None:
        self.schedule.drop([partition])
        self.records = [record for record in self.records if record.partition != partition]
        self.stored.pop(partition, None)

    @invariant()
    def offsets_reach_the_oldest_unfinished_record_and_never_pass_it(self) -> None:
        self.stored |= {partition_of(message): message.offset() for message in self.schedule.advance()}
        wanted: dict[Partition, int | None] = {}
        blocked: set[Partition] = set()
        for record in self.records:
            if not record.finished:
                blocked.add(record.partition)
            elif record.partition not in blocked:
                wanted[record.partition] = record.event.message.offset()
        assert self.stored == wanted
        assert self.schedule.advance() == []

    @invariant()
    def only_unfinished_records_are_kept(self) -> None:
        assert sum(self.schedule.sizes().values()) == len(self.unfinished())


TestSchedule = ScheduleModel.TestCase
TestSchedule.settings = settings(max_examples=60, stateful_step_count=40, deadline=None)

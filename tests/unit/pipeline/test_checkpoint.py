"""The reconciliation's decisions, against a model of the outbox, the WAL, a connector and a topic."""

from __future__ import annotations

import json
from dataclasses import dataclass, field

import pytest
from hypothesis import given
from hypothesis import strategies as st

from outbox_connectors.definition import CaptureShard
from outbox_pipeline.reconciliation import Outcome
from outbox_pipeline.reconciliation.checkpoint import (
    EVERYTHING,
    MARKS,
    Checkpoint,
    Mark,
    Tally,
    TopicProgress,
)
from outbox_pipeline.reconciliation.position_set import PositionSet
from outbox_pipeline.reconciliation.rows import confirmed

POSITIONS = st.integers(-5, 20) | st.integers(4090, 4100) | st.integers(-(2**62), 2**62)
SETS = st.sets(POSITIONS)


@given(SETS, SETS, POSITIONS)
def test_a_position_set_behaves_like_a_set(one: set[int], other: set[int], limit: int) -> None:
    ours, theirs = PositionSet.of(one), PositionSet.of(other)
    assert ours | theirs == PositionSet.of(one | other)
    assert ours & theirs == PositionSet.of(one & other)
    assert ours - theirs == PositionSet.of(one - other)
    assert ours.up_to(limit) == PositionSet.of(n for n in one if n <= limit)
    assert (list(ours), len(ours), limit in ours) == (sorted(one), len(one), limit in one)
    assert [n for part in ours.parts(1) for n in part] == sorted(one)
    assert PositionSet.decoded(ours.encoded()) == ours
    assert not one or (ours.first, ours.last) == (min(one), max(one))


def test_a_million_missing_rows_take_little_room() -> None:
    assert len(PositionSet.of(range(1_000_000)).encoded()) < 5000
    assert PositionSet.of([1, 2, 3, 7]).multirange() == "{[1,4),[7,8)}"


@dataclass
class World:
    """Each transaction writes one row. The index of a commit in `wal` is its LSN."""

    now: float = 0.0
    sequence: int = 0
    open: list[int] = field(default_factory=list)
    hidden: list[int] = field(default_factory=list)  # committed in the WAL, and not visible yet
    visible: dict[int, float] = field(default_factory=dict)  # since when
    wal: list[int] = field(default_factory=list)
    sent: int = 0
    confirmed: int = 0
    topic: list[int] = field(default_factory=list)
    lost: set[int] = field(default_factory=set)
    checkpoint: Checkpoint = field(
        default_factory=lambda: Checkpoint(topics={"t": TopicProgress("id", [0], [0])})
    )
    stored: str = ""

    def act(self, action: str, pick: int) -> None:
        self.now += 1
        if action == "begin":
            self.sequence += 1
            self.open.append(self.sequence)
        elif action in ("commit", "rollback") and self.open:
            row = self.open.pop(pick % len(self.open))
            if action == "commit":
                self.wal.append(row)
                self.hidden.append(row)
        elif action == "show" and self.hidden:
            self.visible[self.hidden.pop(pick % len(self.hidden))] = self.now
        elif action in ("send", "lose") and self.sent < len(self.wal):
            (self.topic.append if action == "send" else self.lost.add)(self.wal[self.sent])
            self.sent += 1
        elif action == "confirm":
            self.confirmed = self.sent
        elif action == "store":
            self.stored = json.dumps(self.checkpoint.document())
        elif action == "kill" and self.stored:
            self.checkpoint = Checkpoint.of_document(json.loads(self.stored))
        elif action == "step":
            self.step(records=pick)

    def step(self, records: int) -> None:
        checkpoint, writers = self.checkpoint, [str(row) for row in (*self.open, *self.hidden)]
        checkpoint.add_mark(
            Mark(self.now, [self.confirmed], {"t": [len(self.topic)]}, self.sequence, writers)
        )
        checkpoint.settle(writers, len(self.wal))
        if (target := checkpoint.target) is None:
            return
        new = (row for row in self.visible if checkpoint.position < row <= target.position)
        checkpoint.admit({"t": PositionSet.of(new)}, target.position)
        first = checkpoint.topics["t"].offsets[0]
        stop = min(first + records, target.ends["t"][0])
        checkpoint.find(PositionSet.of(self.topic[first:stop]))
        checkpoint.advance("t", 0, stop)
        checkpoint.judge("t", checkpoint.due(checkpoint.in_flight, "t", 0, archived=False), self.now)
        checkpoint.prove()

    def check(self) -> None:
        checkpoint = self.checkpoint
        assert set(checkpoint.positions(Outcome.MISSING)) <= self.lost
        delivered = {row for row in self.wal if checkpoint.outcome_of(row) is Outcome.DELIVERED}
        assert delivered <= set(self.topic)
        assert checkpoint.delivered == len(delivered)
        covered = (row for row, since in self.visible.items() if since <= (checkpoint.proven_at or -1))
        assert all(checkpoint.outcome_of(row) is not Outcome.IN_FLIGHT for row in covered)


ACTIONS = ("begin", "commit", "rollback", "show", "send", "lose", "confirm", "store", "kill", "step")


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from(ACTIONS), st.integers(0, 5)), min_size=40, max_size=150))
def test_exactly_the_lost_rows_become_missing(history: list[tuple[str, int]]) -> None:
    world = World()
    for action, pick in history:
        world.act(action, pick)
        world.check()
    for action in ("commit", "show", "send"):
        for _ in range(world.sequence):
            world.act(action, 0)
    for action in ("step", "confirm", "step"):
        world.act(action, 1000)
    world.check()
    assert (set(world.checkpoint.positions(Outcome.MISSING)), len(world.checkpoint.in_flight)) == (
        world.lost,
        0,
    )


@pytest.mark.parametrize("lag", [1, 30, 600])
def test_a_slow_slot_reaches_a_mark_while_an_old_row_stays_in_flight(lag: int) -> None:
    checkpoint = Checkpoint(in_flight=PositionSet.of([1]))
    for now in range(1, 2000):
        checkpoint.add_mark(Mark(now, [], {}, now, []))
        checkpoint.settle([], now)
    assert len(checkpoint.marks) == MARKS
    assert checkpoint.passed(1999 - lag) >= 1999 - 3 * lag


def test_a_prepared_transaction_from_before_a_restart_settles_nothing() -> None:
    checkpoint = Checkpoint(marks=[Mark(1, [], {}, 5, ["3/17"])])
    checkpoint.settle(["-1/740"], 9)
    assert checkpoint.target is None


def test_another_server_keeps_the_rows_and_drops_the_marks() -> None:
    checkpoint = Checkpoint(position=5, server="a", numbering=[1, 1, 2], marks=[Mark(1, [], {}, 9, [], 77)])
    checkpoint.follow_server("b")
    assert not checkpoint.may_be_renumbered([1, 8, 2], 9)  # VACUUM FULL
    assert (checkpoint.position, checkpoint.marks) == (5, [])


@pytest.mark.parametrize(("ids_repeat", "table", "offset"), [(True, 1, 40), (False, 1, 0), (True, 7, 0)])
def test_records_of_an_earlier_life_of_serial_ids_are_not_read(
    ids_repeat: bool, table: int, offset: int
) -> None:
    checkpoint = Checkpoint(position=5, numbering=[1, 1, 2], topics={"t": TopicProgress("id", [40], [0])})
    checkpoint.start_over([table, 8, 9], ids_repeat=ids_repeat)
    assert (checkpoint.position, checkpoint.topics["t"].offsets) == (0, [offset])


@pytest.mark.parametrize(
    ("rows", "offsets", "deleted", "unkept"),
    [
        (0, 0, 10, True),
        (5, 10, 5, True),
        (5, 5, 0, False),
        (5, 50, 0, False),
        (5, 50, 4000, False),
        (5, 6, 8, False),
    ],
    ids=["all", "some", "rollbacks", "and another producer", "and prune", "and a small prune"],
)
def test_unkept_rows_are_told_from_rollbacks(rows: int, offsets: int, deleted: int, unkept: bool) -> None:
    assert Tally(positions=10, rows=rows, offsets=offsets).shows_unkept_rows(deleted) is unkept


def test_pruned_rows_are_not_unkept_rows() -> None:
    checkpoint = Checkpoint(tally=Tally(since=1, positions=10))
    checkpoint.note_deletions(5, 2)
    checkpoint.note_pruned(5, 5, 3)
    checkpoint.note_deletions(5, 4)
    assert checkpoint.unkept_at is None


def test_what_the_slots_have_confirmed() -> None:
    assert confirmed({CaptureShard(2, 2): 7}, 2) == [EVERYTHING, 7]
    assert confirmed({CaptureShard(1, 1): 3, CaptureShard(2, 2): 7}, 2) == [3, 3]

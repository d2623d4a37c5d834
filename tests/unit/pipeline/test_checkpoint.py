"""Single decisions of the reconciliation, and its stored form."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from outbox_connectors.definition import CaptureShard
from outbox_connectors.shared.text.formatting import describe_reading
from outbox_pipeline.reconciliation import Outcome, ReasonCode, stored_form
from outbox_pipeline.reconciliation.checkpoint import (
    MAX_BIGINT,
    MAX_MARKS,
    Checkpoint,
    Mark,
    RowDigest,
    TopicProgress,
)
from outbox_pipeline.reconciliation.expiry import PartitionProgress, RecordDigest
from outbox_pipeline.reconciliation.position_set import PositionSet
from outbox_pipeline.reconciliation.rows import confirmed
from outbox_pipeline.reconciliation.stored_form import MalformedCheckpoint
from outbox_pipeline.servers.state.format_number import UnknownFormat

POSITIONS = st.integers(-5, 20) | st.integers(4090, 4100) | st.integers(-(2**62), 2**62)
SETS = st.sets(POSITIONS)


@given(SETS, SETS, POSITIONS)
def test_compressed_set_of_outbox_row_numbers_behaves_like_a_python_set(
    one: set[int], other: set[int], limit: int
) -> None:
    ours, theirs = PositionSet.of(one), PositionSet.of(other)
    assert ours | theirs == PositionSet.of(one | other)
    assert ours & theirs == PositionSet.of(one & other)
    assert ours - theirs == PositionSet.of(one - other)
    assert ours.up_to(limit) == PositionSet.of(n for n in one if n <= limit)
    assert ours.within(3, limit) == PositionSet.of(n for n in one if 3 <= n <= limit)
    assert (list(ours), len(ours), limit in ours) == (sorted(one), len(one), limit in one)
    assert [n for part in ours.parts(1) for n in part] == sorted(one)
    assert PositionSet.decoded(ours.encoded()) == ours
    assert not one or (ours.first, ours.last) == (min(one), max(one))


@given(SETS, st.integers(1, 4))
def test_a_set_of_outbox_row_numbers_can_be_summarized_in_a_limited_number_of_ranges(
    positions: set[int], most: int
) -> None:
    spans = PositionSet.of(positions).spans(most)
    assert len(spans) <= most
    assert all(sum(first <= n <= last for first, last in spans) == 1 for n in positions)


def test_summarizing_outbox_row_numbers_as_ranges_splits_them_at_the_widest_gaps() -> None:
    assert PositionSet.of([1, 9000, 4_096_000]).spans(2) == [(1, 9000), (4_096_000, 4_096_000)]


def test_reconciliation_progress_message_includes_the_remaining_time() -> None:
    line = describe_reading("compared", 1_000_000, 4_000_000, seconds=30.0)
    assert line == "compared 1,000,000 of 4,000,000 records (25 %), about 1 min 30 s left"


def test_a_million_consecutive_outbox_row_numbers_are_encoded_in_under_5_kb() -> None:
    assert len(PositionSet.of(range(1_000_000)).encoded()) < 5000
    assert PositionSet.of([1, 2, 3, 7]).multirange() == "{[1,4),[7,8)}"


@pytest.mark.parametrize("lag", [1, 30, 600])
def test_delivery_verification_tracks_a_lagging_slot_while_an_old_row_is_undelivered(lag: int) -> None:
    checkpoint = Checkpoint(in_flight=PositionSet.of([1]))
    for now in range(1, 2000):
        checkpoint.add_mark(Mark(now, [], {}, now, []))
        checkpoint.settle([], now)
    assert len(checkpoint.marks) == MAX_MARKS
    assert checkpoint.passed_position(1999 - lag) >= 1999 - 3 * lag


def test_reconciliation_waits_for_a_prepared_transaction_from_before_a_restart() -> None:
    checkpoint = Checkpoint(marks=[Mark(1, [], {}, 5, ["3/17"])])
    checkpoint.settle(["-1/740"], 9)
    assert checkpoint.target is None


def test_a_late_committed_outbox_row_is_expected_in_kafka_only_after_the_slot_passes_it() -> None:
    """A writer has taken position 2 long before its INSERT, so the slot has passed that position already."""
    rows = {"t": PositionSet.of([1, 3])}
    checkpoint = Checkpoint(marks=[Mark(1.0, [100], {"t": []}, 3, [], lsn=100)])
    checkpoint.add_rows(rows, 3)
    checkpoint.note_holes(0, rows)
    checkpoint.add_late_rows({"t": PositionSet.of([2])}, lsn=200)

    def due(confirmed_lsn: int) -> list[int]:
        checkpoint.add_mark(Mark(2.0, [confirmed_lsn], {"t": []}, 3, [], lsn=300))
        return list(checkpoint.due_among(checkpoint.in_flight, "t", 0, archived=False))

    assert due(199) == [1, 3]
    assert due(200) == [1, 2, 3]


def test_reconciliation_discards_saved_wal_positions_when_the_server_changes() -> None:
    checkpoint = Checkpoint(position=5, server="a", marks=[Mark(1, [], {}, 9, [], 77)])
    checkpoint.follow_server("b")
    assert (checkpoint.position, checkpoint.marks) == (5, [])


def stored_example() -> dict[str, Any]:
    partition = PartitionProgress(1, 4, RecordDigest(3, 77))
    checkpoint = Checkpoint(
        position=5,
        topics={"t": TopicProgress("id", [partition])},
        marks=[Mark(1.0, [7], {"t": [4]}, 5, ["3/1"], 9)],
        last_row=RowDigest(5, "ab"),
        late=[[2, 8]],
    )
    checkpoint.set_outcome(Outcome.MISSING, "t", ReasonCode.NONE, PositionSet.of([2]), 1.0)
    assert stored_form.parse(json.dumps(stored_form.document(checkpoint))) == checkpoint
    return stored_form.document(checkpoint)


def damaged(value: Any, wrong: Any) -> Iterator[Any]:
    """Yield `value` with each of its parts in turn replaced by `wrong`."""
    yield wrong
    if isinstance(value, dict):
        yield from ({**value, key: part} for key in value for part in damaged(value[key], wrong))
    if isinstance(value, list) and value:
        yield from ([part, *value[1:]] for part in damaged(value[0], wrong))


@pytest.mark.parametrize("wrong", ["x", None, -1, 2**70, 1e300, True, [], [[]], {}, {"a": 1}], ids=repr)
def test_a_corrupted_reconciliation_checkpoint_is_either_rejected_or_usable(wrong: Any) -> None:
    for document in damaged(stored_example(), wrong):
        with suppress(MalformedCheckpoint, UnknownFormat):
            checkpoint = stored_form.parse(json.dumps(document))
            json.dumps(checkpoint.status(2.0).document(), allow_nan=False)
            checkpoint.due_among(PositionSet.of([2]), "t", 0, archived=False)
            checkpoint.start_over("a test")
    with pytest.raises(MalformedCheckpoint, match=r"^state\.position is not valid$"):
        stored_form.parse(json.dumps({**stored_example(), "position": wrong}))


@pytest.mark.parametrize("number", [stored_form.FORMAT - 1, stored_form.FORMAT + 1])
def test_saved_delivery_verification_state_with_another_format_version_is_rejected(number: int) -> None:
    with pytest.raises(UnknownFormat, match=f"^the checkpoint: it has format {number}, "):
        stored_form.parse(json.dumps({**stored_example(), "format": number}))


def test_confirmed_wal_position_of_an_outbox_shard_is_the_minimum_over_its_slots() -> None:
    assert confirmed({CaptureShard(2, 2): 7}, 2) == [MAX_BIGINT, 7]
    assert confirmed({CaptureShard(1, 1): 3, CaptureShard(2, 2): 7}, 2) == [3, 3]


def test_starting_the_relay_keeps_missing_events_that_an_audit_found() -> None:
    audited, stored = Checkpoint(position=3, relayed=True), Checkpoint()
    audited.set_outcome(Outcome.MISSING, "orders", ReasonCode.NONE, PositionSet.of([2, 3]), 1.0)
    stored.apply_comparison(audited, PositionSet.of([1]), 1.0)
    stored.follow_publisher(relayed=True)
    stored.add_rows({"orders": PositionSet.of([1])}, 3)  # the missing rows have been deleted
    assert stored.status(2.0).missing == 2


def test_delivery_verification_state_keeps_events_with_a_reason_from_a_newer_release() -> None:
    group = {"outcome": "unknown", "topic": "t", "reason": "new_code", "since": 1.0, "unlisted": 2}
    checkpoint = stored_form.parse(json.dumps({"format": stored_form.FORMAT, "groups": [group]}))
    (counted,) = checkpoint.status(2.0).groups
    assert (counted.reason, counted.why, counted.count) == (ReasonCode.OTHER, "new_code", 2)

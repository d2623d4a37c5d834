"""The state of an event that the inbox does not know, or that has several records."""

from __future__ import annotations

from dataclasses import replace
from typing import Any
from uuid import uuid4

import pytest
from uuid_utils.compat import uuid7

from outbox_consumers.application.account import (
    ConsumerProgress,
    Delivery,
    HandlerStarts,
    StateReason,
    decide,
)
from outbox_consumers.names.stored_groups import HandlerHistory, StoredGroup
from outbox_consumers.records.subscription import Interest

READ = Delivery((uuid7().bytes,), Interest.HANDLED, b"Placed", "orders", 0, 9, 0)
UNREAD = READ._replace(offset=10)
EXPIRED = READ._replace(partition=-1, offset=-1)
FROM_ZERO = ConsumerProgress({("orders", 0): range(10)})
FROM_TEN = ConsumerProgress({("orders", 0): range(10, 20)})


@pytest.mark.parametrize(
    ("deliveries", "progress", "words"),
    [
        ([READ], FROM_ZERO, "missing (read without effect)"),
        ([READ, UNREAD], FROM_ZERO, "waiting (not read yet)"),  # it was replayed
        ([UNREAD], ConsumerProgress(), "missing (not in the inbox)"),
        ([READ], FROM_TEN, "passed over (before the start)"),
        ([READ, UNREAD], FROM_TEN, "missing (read without effect)"),
        ([READ], ConsumerProgress({("orders", 0): range(10, 5)}), "waiting (not read yet)"),  # it was rewound
        ([READ], ConsumerProgress(FROM_ZERO.passed, uuid7().bytes), "too old to tell"),
        ([EXPIRED], FROM_ZERO, "missing (record expired)"),
        ([EXPIRED], FROM_TEN, "too old to tell"),
        ([EXPIRED._replace(inbox_ids=(uuid4().bytes,))], FROM_ZERO, "too old to tell"),
        ([EXPIRED._replace(interest=Interest.NONE)], FROM_ZERO, "passed over"),
    ],
)
def test_audit_classifies_an_event_absent_from_the_inbox_by_consumer_offsets(
    deliveries: list[Delivery], progress: ConsumerProgress, words: str
) -> None:
    assert decide(deliveries, (), progress).words == words


def with_handler(start: HandlerHistory, **stored: Any) -> ConsumerProgress:
    """Return the progress of a consumer that has read offsets 0 to 9, and has this handler for Paid."""
    group = StoredGroup(
        "billing", "cluster", "billing", {"orders": ["id", [0]]}, frozenset({"orders"}), frozenset({"Paid"}),
        frozenset(), {("orders", "Paid"): start}, False, [], {}, frozenset(), {},
    )  # fmt: skip
    return replace(FROM_ZERO, handlers=HandlerStarts([replace(group, **stored)], {"orders": "id"}))


LATE = HandlerHistory("id", {0: 8})


@pytest.mark.parametrize(
    ("delivery", "progress", "words"),
    [
        (READ._replace(offset=7), with_handler(LATE), "passed over (before the start)"),
        (READ._replace(offset=8), with_handler(LATE), "missing (read without effect)"),
        (READ, with_handler(HandlerHistory()), "passed over (before the start)"),  # not assigned yet
        (UNREAD, with_handler(HandlerHistory()), "waiting (not read yet)"),
        (
            READ._replace(offset=7),
            with_handler(replace(LATE, topic_id="deleted")),
            "missing (read without effect)",
        ),
        (READ._replace(offset=7), with_handler(LATE, unknown_types={b"Paid": 100}), "unknown type"),
        (READ._replace(offset=7), with_handler(LATE, unknown_types={b"(other types)": 0}), "unknown type"),
        (
            READ._replace(offset=7),
            with_handler(LATE, unknown_types={b"Paid": 101}),
            "passed over (before the start)",
        ),
        (READ, with_handler(LATE, history={}), "missing (read without effect)"),
        (EXPIRED, with_handler(LATE), "too old to tell"),
        (EXPIRED, with_handler(HandlerHistory("id", {0: 0})), "missing (record expired)"),
    ],
)
def test_audit_does_not_report_events_older_than_their_handler_as_missing(
    delivery: Delivery, progress: ConsumerProgress, words: str
) -> None:
    assert decide([delivery._replace(event_type=b"Paid", milliseconds=100)], (), progress).words == words


def test_consumer_audit_counts_only_applied_discarded_or_skipped_events_as_settled() -> None:
    green = {reason for reason in StateReason if reason.state.is_settled}
    assert green == {"applied", "discarded", "passed_over", "before_the_start"}

"""A topic pattern that another consumer has stored can neither crash nor hang its reader."""

from __future__ import annotations

import time

import pytest

from outbox_consumers.names.stored_groups import PatternMatcher, StoredGroup
from outbox_consumers.records.subscription import includes_topic

TOPIC = "shop.event." + "a" * 40
SLOW = "^shop.event.(a+)+b"


def group(*patterns: str, has_read: bool = False, seconds: float = 60.0) -> StoredGroup:
    return StoredGroup(
        "mail", "cluster", "mail", {TOPIC: ["id", [0]]} if has_read else {}, frozenset(patterns),
        frozenset({"Paid"}), frozenset(), {}, False, [], {}, frozenset(), {}, PatternMatcher(seconds),
    )  # fmt: skip


@pytest.mark.parametrize(
    "pattern", ["^shop[.]", "^stock[.]", "^event", "^x|event", r"^(\w+\.)+a+$", r"^(\w+\.)+b", "^shop$"]
)
def test_a_consumer_topic_regex_stored_in_postgres_matches_the_same_topics_as_before(pattern: str) -> None:
    assert group(pattern).handles(TOPIC, "Paid") == includes_topic([pattern], TOPIC)
    assert group(pattern, has_read=True).is_reader_of(TOPIC) == includes_topic([pattern], TOPIC)


@pytest.mark.parametrize("pattern", ["^(", "^a{99999999999}", "^" + "(" * 3000 + ")" * 3000], ids=len)
def test_an_invalid_stored_topic_pattern_does_not_break_consumers_or_audits(pattern: str) -> None:
    assert not group(pattern).handles(TOPIC, "Paid")
    assert group(pattern, has_read=True).is_reader_of(TOPIC)


@pytest.mark.parametrize("pattern", ["^[[x]", "^[x--y]", "^(x)(?(+1)y)"])
def test_unusual_syntax_in_a_stored_consumer_topic_regex_causes_no_python_warning(pattern: str) -> None:
    assert not group(pattern).handles(TOPIC, "Paid")


@pytest.mark.parametrize("pattern", [SLOW, r"^()\1{4000000000}x", "^" + "x" * 1_000_000], ids=len)
def test_a_stored_consumer_topic_regex_too_costly_to_evaluate_is_assumed_to_match(pattern: str) -> None:
    assert group(pattern).handles(TOPIC, "Paid")
    assert not group(pattern).handles(TOPIC, "Shipped")


def test_matching_a_slow_consumer_topic_regex_has_one_time_limit_for_all_topics() -> None:
    slow, began = group(SLOW, seconds=0.1), time.monotonic()
    assert all(slow.handles(f"{TOPIC}{number}", "Paid") for number in range(1000))
    assert time.monotonic() - began < 30

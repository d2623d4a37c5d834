"""A consumer stops at 100 dead letters in a row, or if more than half of the last thousand events are."""

from __future__ import annotations

import pytest

from outbox_consumers import DeadLetterLimit
from outbox_consumers.errors import TooManyDeadLetters
from outbox_consumers.failures.dead_letter import DeadLetterLimiter


def dead_letters_until_the_stop(outcomes: str) -> int | None:
    """In `outcomes`, x is a dead letter and a dot is a handled event. Returns None if it does not stop."""
    limiter = DeadLetterLimiter(DeadLetterLimit())
    for place, outcome in enumerate(outcomes):
        try:
            limiter.check()
        except TooManyDeadLetters:
            return outcomes[:place].count("x")
        limiter.note_dead_letter() if outcome == "x" else limiter.note_handled(1)
    return None


@pytest.mark.parametrize(
    ("outcomes", "expected"),
    [
        pytest.param("x" * 99 + "." * 901, None, id="99 in a row after a start"),
        pytest.param("x" * 200, 100, id="100 in a row after a start"),
        pytest.param("." * 5000 + "x" * 200, 100, id="100 in a row later"),
        pytest.param("x." * 5000, None, id="exactly half"),
        pytest.param("xxx." * 1000, 501, id="more than half after a start"),
        pytest.param("." * 5000 + "xxx." * 1000, 501, id="more than half later"),
        pytest.param(("xxx." * 160 + "." * 1000) * 3, None, id="bursts that are far apart"),
    ],
)
def test_consumer_stops_when_the_dead_letter_limit_is_exceeded(outcomes: str, expected: int | None) -> None:
    assert dead_letters_until_the_stop(outcomes) == expected

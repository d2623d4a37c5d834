"""Fields that were renamed in the code are still read from what earlier versions have stored."""

import json
from pathlib import Path

import pytest

from outbox_pipeline.servers.state.publisher import Why, parse_why
from outbox_pipeline.watch.past import history


@pytest.mark.parametrize(
    ("stored", "why", "detail"),
    [
        ("switch to relay", Why.SWITCH_TO_RELAY, ""),
        ("slot shop was seen", Why.SLOT_SEEN, "shop"),
        ("taken over from a poller, which had published: a::int\n= 1", Why.TAKEN_OVER, "a::int\n= 1"),
        ("taken_over:a::int = 1", Why.TAKEN_OVER, "a::int = 1"),
        ("anything else", Why.OTHER, "anything else"),
    ],
)
def test_the_reason_of_a_publisher_becomes_a_code(stored: str, why: Why, detail: str) -> None:
    assert parse_why(stored) == (why, detail)


def test_a_history_with_the_former_names_is_read(tmp_path: Path) -> None:
    former = {"at": 1.0, "tickers": 2, "unseen": ["kafka"], "never_proven": True}
    file = tmp_path / "history.json"
    file.write_text(json.dumps({"format": 1, "points": [former], "buckets": []}))
    (point,) = history.load(file).points
    assert (point.heartbeat_senders, point.unreachable, point.in_first_pass) == (2, ("kafka",), True)

"""Each step of a chain is shown once, below its cause."""

from __future__ import annotations

from outbox_pipeline.events.causal_order import in_causal_order


def test_a_step_follows_its_cause_even_if_a_clock_says_otherwise() -> None:
    causes = {"mail": "paid", "placed": None, "timer": "placed", "paid": "placed", "expired": "timer"}
    expected = [("placed", 0), ("timer", 1), ("expired", 2), ("paid", 1), ("mail", 2)]
    assert list(in_causal_order(causes)) == expected


def test_steps_in_a_circle_or_with_an_unknown_cause_are_shown_once() -> None:
    causes = {"a": "b", "b": "a", "c": "c", "d": "gone"}
    assert list(in_causal_order(causes)) == [("d", 0), ("a", 0), ("b", 1), ("c", 0)]

"""The ledger that judges the other tests notices each kind of fault, and nothing else."""

from __future__ import annotations

import pytest

from support.ledger import Ledger

WRITTEN = {"a1": ("a", 1), "a2": ("a", 2), "b1": ("b", 1)}


@pytest.mark.parametrize(
    ("arrived", "faults"),
    [
        ("a1 b1 a2", {}),
        ("b1 a1 a2 maybe", {}),
        ("a1 a2", {"missing": 1}),
        ("a1 a2 b1 a1", {"duplicated": 1}),
        ("a2 a1 b1", {"out_of_order": 1}),
        ("a1 a2 b1 c1", {"unexpected": 1}),
    ],
)
def test_ledger_counts_each_fault_under_its_own_name(arrived, faults) -> None:
    ledger = Ledger(WRITTEN, doubtful=["maybe"])
    for event_id in arrived.split():
        ledger.arrive(event_id)

    counts = {name: getattr(ledger, name) for name in ("missing", "duplicated", "out_of_order", "unexpected")}
    assert {name: count for name, count in counts.items() if count} == faults
    assert ledger.clean == (not faults)


def test_ledger_counts_an_effect_with_the_content_of_another_event_as_unexpected() -> None:
    assert Ledger.of_effects(WRITTEN, [("a1", "a", 1), ("a2", "b", 1)]).unexpected == 1


def test_ledger_knows_for_how_long_an_event_was_missing() -> None:
    ledger = Ledger()
    ledger.commit("late", 10.0)
    ledger.arrive("late", 50.0)
    assert [ledger.missing_at(at, 30.0) for at in (39.0, 41.0, 51.0)] == [[], ["late"], []]

"""A rewind gives old events only to the handlers that the user has chosen."""

from __future__ import annotations

from typing import Any

import pytest

from fixtures.consumer import Bench, running, write_effect
from outbox_consumers import Consumer, Event
from support.named_application import ApplicationCommands
from support.waiting import until

REWIND = "rewind billing:app --to 2020-01-01T00:00Z"
TYPES = ("Placed", "Paid", "Shipped")


def release(bench: Bench, *types: str, label: str = "") -> Consumer:
    app = bench.app()
    for event_type in types:
        app.handler(event_type)(lambda conn, event: write_effect(conn, event, label or event.type))
    app.ignore(*set(TYPES).difference(types))
    return app


def read_to_the_end(bench: Bench, app: Consumer) -> None:
    """Run a consumer until it has applied a last event in each partition."""
    last = [bench.send({"n": -1}, partition=number) for number in range(bench.partitions)]
    bench.flush()
    with running(app):
        until(lambda: len(bench.query("SELECT FROM effect WHERE event_id = ANY(%s)", last)) == len(last))


def applied(bench: Bench, label: str) -> list[int]:
    return sorted(number for number in bench.effects(label) if number >= 0)


@pytest.fixture
def history(bench: Bench) -> None:
    """Events 0 to 4 are Placed, 5 to 9 Paid, and 10 to 14 Shipped. Only Placed has had a handler."""
    for event_type in TYPES:
        bench.send_next(5, kind=event_type)
    read_to_the_end(bench, release(bench, "Placed"))


@pytest.mark.usefixtures("history")
@pytest.mark.parametrize("deployed", [True, False])
@pytest.mark.parametrize(
    ("options", "shipped"), [("--type Paid", 0), ("--type Paid --type Shipped", 5), ("--yes", 5)]
)
def test_a_rewind_for_several_new_handlers_needs_a_choice(
    bench: Bench, on_app: ApplicationCommands, options: str, shipped: int, deployed: bool
) -> None:
    if deployed:
        read_to_the_end(bench, release(bench, *TYPES))
    positions = bench.query("TABLE inbox_position ORDER BY partition")
    assert "add --type" in on_app(release(bench, *TYPES), REWIND, 7)
    assert bench.query("TABLE inbox_position ORDER BY partition") == positions

    on_app(release(bench, *TYPES), f"{REWIND} {options}")
    read_to_the_end(bench, release(bench, *TYPES))
    assert [len(applied(bench, event_type)) for event_type in TYPES] == [5, 5, shipped]


@pytest.mark.usefixtures("history")
def test_a_rewind_for_the_only_new_handler_asks_nothing(bench: Bench, on_app: ApplicationCommands) -> None:
    on_app(release(bench, "Placed", "Paid"), REWIND)
    read_to_the_end(bench, release(bench, "Placed", "Paid"))
    assert applied(bench, "Paid") == [5, 6, 7, 8, 9]


def test_a_rewind_forgets_each_type_that_is_given(bench: Bench, on_app: ApplicationCommands) -> None:
    for event_type in TYPES:
        bench.send_next(5, kind=event_type)
    read_to_the_end(bench, release(bench, *TYPES))

    on_app(release(bench, *TYPES), f"{REWIND} --forget Paid --forget Shipped --yes")
    read_to_the_end(bench, release(bench, *TYPES))
    assert [len(applied(bench, event_type)) for event_type in TYPES] == [5, 10, 10]


@pytest.mark.parametrize(("choice", "points"), [("--forget Paid --yes", 10), ("--yes", 5)])
def test_a_backfill_does_not_silently_skip_the_events_of_an_earlier_handler(
    bench: Bench, on_app: ApplicationCommands, choice: str, points: int
) -> None:
    for types in ("Placed", "Paid"), ("Placed",):
        bench.send_next(5, kind="Paid")
        read_to_the_end(bench, release(bench, *types))

    new = release(bench, "Placed", "Paid", label="points")
    for options in "", "--type Paid":
        assert "5 Paid events would be skipped" in on_app(new, f"{REWIND} {options}", 7)
    on_app(new, f"{REWIND} --type Placed")

    on_app(new, f"{REWIND} {choice}")
    read_to_the_end(bench, new)
    assert len(applied(bench, "points")) == points


def test_a_rewind_of_one_type_keeps_its_events_before_parked_events_of_their_key(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    def fail(conn: Any, event: Event) -> None:
        raise RuntimeError

    for number, event_type in enumerate(("Shipped", "Paid", "Placed")):
        bench.send({"n": number}, kind=event_type)
    bench.flush()
    faulty = bench.app()
    faulty.handler("Placed", on_failure="park")(fail)
    faulty.ignore("Paid", "Shipped")
    with running(faulty):
        until(lambda: faulty.counters.parked)

    assert on_app.document(release(bench, *TYPES), f"{REWIND} --type Paid")["parked"] == 1
    read_to_the_end(bench, release(bench, *TYPES, label="billing"))
    assert [number for number in bench.effects() if number >= 0] == [1, 2]

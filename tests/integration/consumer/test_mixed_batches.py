"""Batches on a topic with several types are full, and keep the order of each key."""

from __future__ import annotations

import random
from dataclasses import dataclass

import pytest

from fixtures.consumer import Bench, running, write_effect
from outbox_consumers import Event, UsageError
from support.waiting import until

EVENTS = 3000


@dataclass
class Placed:
    n: int


@dataclass
class Paid:
    n: int
    amount: int


def send_mixed(bench: Bench) -> None:
    chance = random.Random(1)
    for number in range(EVENTS):
        kind = "Paid" if chance.random() < 0.3 else "Placed"
        bench.send({"n": number}, kind=kind, key=str(chance.randrange(1000)))
    bench.flush()


@pytest.mark.parametrize(
    ("handlers", "concurrency"),
    [([["Placed", "Paid"]], 1), ([["Placed", "Paid"]], 16), (["Placed", "Paid"], 16)],
)
def test_batches_are_full(bench: Bench, handlers: list, concurrency: int) -> None:
    app = bench.app(concurrency=concurrency)
    for handled in handlers:

        @app.batch_handler(handled, max_size=100)
        def write(conn, events, handled=handled):
            for event in events:
                assert event.type in handled
                write_effect(conn, event)

    send_mixed(bench)
    bench.catch_up(app)

    bench.applied_once()
    bench.applied_in_order()
    assert app.counters.isolated_events == 0
    assert EVENTS / app.counters.batches > 20


def test_each_type_of_a_list_keeps_its_class_and_its_version(bench: Bench) -> None:
    app, seen = bench.app(), []

    @app.upcast(Paid, from_version=1)
    def with_amount(data):
        return data | {"amount": 5}

    @app.batch_handler([Placed, Paid])
    def note(conn, events: list[Event[Placed | Paid]]):
        seen.append([event.data for event in events])

    bench.send({"n": 1})
    bench.send({"n": 2}, kind="Paid")
    bench.send({"n": 3, "amount": 7}, kind="Paid", version=2)
    bench.send({"n": 4}, version=2)
    bench.flush()
    with running(app):
        until(lambda: app.counters.parked == 1)

    assert [data for batch in seen for data in batch] == [Placed(1), Paid(2, 5), Paid(3, 7)]


@pytest.mark.parametrize(
    ("types", "problem"), [([], "empty list"), (["Paid", Paid], "twice"), ({"Paid"}, "as a list")]
)
def test_a_list_that_cannot_be_meant_is_refused(bench: Bench, types: list[str], problem: str) -> None:
    with pytest.raises(UsageError, match=problem):
        bench.app().batch_handler(types)(lambda conn, events: None)


def test_names_are_refused_if_the_annotation_has_their_classes(bench: Bench) -> None:
    def one(conn, events: list[Event[Placed]]): ...
    def both(conn, events: list[Event[Placed | Paid]]): ...

    for function in (one, both):
        with pytest.raises(UsageError, match="list the classes"):
            bench.app().batch_handler(["Placed", "Paid"])(function)

    app = bench.app()
    app.batch_handler(["Opened", "Closed"])(one)  # two types with the same payload
    assert {route.payload_class for route in app._routes.by_type.values()} == {Placed}

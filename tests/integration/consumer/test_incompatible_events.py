"""An event that the code cannot read waits with its key, and the next release applies them in order."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import pytest

from fixtures.consumer import Bench, new_program, running, write_effect
from outbox_consumers import Consumer, DeadLetterLimit, Event, Policies, RetryStrategy
from outbox_consumers.errors import Stopped, TooManyDeadLetters
from support import served_metrics
from support.named_application import ApplicationCommands
from support.waiting import until

NEVER_AGAIN = RetryStrategy(wait=3600, max_wait=3600, exponential_wait=0)


@dataclass
class Placed:
    n: int


def send(bench: Bench, key: str, version: int = 1, *, field: str = "n") -> None:
    bench.send({field: len(bench.sent)}, key=key, version=version, partition=0)
    bench.flush()


def new_app(bench: Bench, **settings: Any) -> Consumer:
    new_program()
    return bench.app(retry=NEVER_AGAIN, **settings)


def write_typed(conn: Any, event: Event[Placed]) -> None:
    values = (event.id, event.key, event.data.n)
    conn.execute("INSERT INTO effect (event_id, consumer, key, n) VALUES (%s, 'billing', %s, %s)", values)


def write_batch(conn: Any, events: list[Event]) -> None:
    for event in events:
        write_effect(conn, event)


def incompatible(app: Consumer) -> list[float]:
    return served_metrics.values(app, "outbox_consumer_incompatible_events")


@pytest.mark.parametrize(
    "variant", [pytest.param("block", marks=pytest.mark.core), "park", "concurrency", "batch"]
)
def test_a_newer_version_waits_with_its_key_until_the_next_release_applies_them_in_order(
    bench: Bench, on_app: ApplicationCommands, variant: str
) -> None:
    def release(**options: Any) -> Consumer:
        app = new_app(bench, concurrency=4 if variant == "concurrency" else 1)
        if variant == "batch":
            app.batch_handler("Placed", **options)(write_batch)
        else:
            app.handler("Placed", on_failure="park" if variant == "park" else "block", **options)(
                write_effect
            )
        return app

    for key, version in ("a", 1), ("a", 2), ("b", 1), ("a", 1), ("b", 1):
        send(bench, key, version)
    with running(release()) as old:
        until(lambda: incompatible(old) == [1] and old.health().parked == 2 and len(bench.effects()) == 3)
        assert old.health().healthy
    assert sorted(bench.effects()) == [0, 2, 4]
    assert "billing cannot read 1 event" in on_app(old, "inbox status billing:app", 4)

    send(bench, "a", 2)
    new = release(version=2)
    new.upcast("Placed", from_version=1)(lambda data: data)
    with running(new):
        bench.await_effects()
        until(lambda: incompatible(new) == [0])

    bench.applied_once()
    bench.applied_in_order()
    on_app(new, "inbox status billing:app")


def test_a_payload_that_does_not_fit_waits_but_broken_json_becomes_a_dead_letter(bench: Bench) -> None:
    send(bench, "a", field="number")
    send(bench, "a")
    broken = bench.send(b'{"n": ', key="b", partition=0)
    send(bench, "b")

    old = new_app(bench)
    old.handler(Placed)(write_typed)
    with running(old):
        until(lambda: bench.effects() == [3] and incompatible(old) == [1])
    assert bench.query("SELECT event_id FROM inbox_dead_letter") == [(broken,)]

    new = new_app(bench)
    new.handler(Placed)(write_typed)
    new.upcast(Placed, from_version=1)(lambda data: {"n": data.get("n", data.get("number"))})
    with running(new):
        until(lambda: bench.effects() == [3, 0, 1])


def test_a_handler_for_any_version_receives_every_version(bench: Bench) -> None:
    for version in (1, 7, 0):
        send(bench, "a", version)
    app, seen = new_app(bench), []
    app.handler("Placed", version="any")(lambda conn, event: seen.append(event.version))
    with running(app):
        until(lambda: seen == [1, 7, 0])


def test_restarts_of_the_old_code_do_not_use_up_the_attempts_of_an_incompatible_event(bench: Bench) -> None:
    send(bench, "a", 2)
    for _ in range(4):
        new_program()
        old = bench.app(retry=RetryStrategy(max_attempts=1))
        old.handler("Placed", on_failure="park")(write_effect)
        send(bench, "b")
        with running(old):
            until(lambda: len(bench.effects()) == len(bench.sent) - 1)

    new = new_app(bench)
    new.handler("Placed", version="any")(write_effect)
    bench.catch_up(new)


def test_the_policies_dead_letter_and_stop_apply_to_an_incompatible_event_at_once(bench: Bench) -> None:
    send(bench, "a", 2)
    send(bench, "a")

    stopping = new_app(bench)
    stopping.handler("Placed", on_failure="stop")(write_effect)
    with pytest.raises(Stopped, match="version 2"):
        stopping.run()
    assert bench.query("TABLE inbox") == []

    passing = new_app(bench)
    passing.handler("Placed", on_failure="dead_letter")(write_effect)
    with running(passing):
        until(lambda: bench.effects() == [1])
    assert bench.query("SELECT event_id FROM inbox_dead_letter") == [(bench.sent[0],)]


@pytest.mark.parametrize("in_a_row", [3, 4])
def test_incompatible_events_count_towards_the_dead_letter_limit(bench: Bench, in_a_row: int) -> None:
    for number in range(in_a_row):
        send(bench, str(number), 2)
    send(bench, "other")

    old = new_app(bench, policies=Policies(dead_letter_limit=DeadLetterLimit(in_a_row=3)))
    old.handler("Placed")(write_effect)
    if in_a_row > 3:
        with pytest.raises(TooManyDeadLetters):
            old.run()
    else:
        with running(old):
            until(bench.effects)

    new = new_app(bench)
    new.handler("Placed", version="any")(write_effect)
    bench.catch_up(new)
    bench.applied_once()


def test_discarding_an_incompatible_event_releases_the_later_events_of_its_key(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    send(bench, "a", 2)
    send(bench, "a")
    app = new_app(bench)
    app.handler("Placed")(write_effect)
    with running(app):
        until(lambda: app.health().parked == 2)
        on_app(app, f"dead-letters discard billing:app --parked --id {bench.sent[0]} --yes")
        until(lambda: bench.effects() == [1])

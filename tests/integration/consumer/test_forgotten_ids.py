"""An event with a random id is not applied again after the inbox has removed that id."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from uuid import UUID, uuid4

from fixtures.consumer import Bench, running
from support.named_application import ApplicationCommands
from support.waiting import until

LONG_AGO = timedelta(days=60)


def send(bench: Bench, event_id: UUID, age: timedelta) -> None:
    occurred_at = (datetime.now(UTC) - age).isoformat()
    headers = [("id", str(event_id)), ("event_type", "Placed"), ("occurred_at", occurred_at)]
    bench.send({"n": 0}, id=event_id, headers=headers)
    bench.flush()


def test_a_replayed_event_with_a_forgotten_random_id_becomes_a_dead_letter(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    old, recent = uuid4(), uuid4()
    send(bench, old, LONG_AGO)  # its age does not matter while no id has been removed
    bench.catch_up(bench.applying())

    bench.query("UPDATE inbox SET received_at = received_at - %s RETURNING 1", LONG_AGO)
    on_app(bench.applying(), "inbox maintain billing:app")
    assert bench.query("TABLE inbox") == []

    send(bench, old, LONG_AGO)
    send(bench, recent, timedelta(days=6))
    with running(bench.applying()) as app:
        until(lambda: app.counters.processed + app.counters.dead_letters == 2)
    assert bench.query("SELECT event_id FROM inbox_dead_letter") == [(old,)]
    bench.applied_once()

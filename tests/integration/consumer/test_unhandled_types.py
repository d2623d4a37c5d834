"""An event without a handler is never passed over in silence."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import Any

import pytest

from fixtures.consumer import Bench, running
from outbox_connectors.shared.service.exposition import exposition
from outbox_consumers import Consumer, DurableInbox, Event, Policies
from outbox_consumers.errors import UsageError
from outbox_consumers.processes.skipped_types import MAX_TYPES, OTHER_TYPES
from support.waiting import until


@dataclass
class Viewed:
    n: int


def warnings_in(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]


@pytest.mark.parametrize("concurrency", [1, 4])
def test_each_unhandled_event_type_is_logged_once_and_counted_in_metrics(
    bench: Bench, caplog: pytest.LogCaptureFixture, concurrency: int
) -> None:
    for kind in ["Refunded", "Viewed", "Placed", "Shipped", "Refunded", "Viewed", "Refunded"]:
        bench.send({"n": 1}, kind=kind, partition=0)
    bench.flush()
    app = bench.applying(concurrency=concurrency)
    app.ignore(Viewed)
    with running(app):
        until(lambda: app.counters.skipped == 6)
    refunded, shipped = warnings_in(caplog)
    assert f"for Refunded: deferring such events, starting at record {bench.topic}/0/0." in refunded
    assert "no handler for Shipped" in shipped
    metrics = exposition(app._monitored().readings()).decode()
    for kind, ignored, count in ("Refunded", "false", 3), ("Shipped", "false", 1), ("Viewed", "true", 2):
        assert (
            f'skipped_events_total{{consumer="billing",ignored="{ignored}",type="{kind}"}} {count}' in metrics
        )


def test_an_ignored_event_type_does_not_become_a_dead_letter(bench: Bench) -> None:
    bench.send({}, kind="Viewed")
    unknown = bench.send({}, kind="Refunded")
    bench.flush()
    app = bench.applying(policies=Policies(unknown="dead_letter"))
    app.ignore("Viewed")
    with running(app):
        until(lambda: (app.counters.skipped, app.counters.dead_letters) == (1, 1))
    assert bench.query("SELECT event_id FROM inbox") == [(unknown,)]


def test_many_unknown_event_types_do_not_flood_the_log_or_the_metrics(
    bench: Bench, caplog: pytest.LogCaptureFixture
) -> None:
    for number in range(2 * MAX_TYPES):
        bench.send({}, kind=f"{number}\n" + "x" * 5000)
    bench.flush()
    with running(bench.applying()) as app:
        until(lambda: app.counters.skipped == 2 * MAX_TYPES)
    assert app.counters.skipped_types.counts()[OTHER_TYPES, False] == MAX_TYPES
    assert len(warnings_in(caplog)) == MAX_TYPES + 1
    assert all(len(line) < 500 and line.isprintable() for line in warnings_in(caplog))


def test_a_handler_decorator_used_without_parentheses_is_rejected() -> None:
    app = Consumer("billing", kafka={"bootstrap.servers": "nowhere"}, topics=["orders"])
    app.ignore("Placed")

    def viewed(conn: object, event: Event[Viewed]) -> None: ...

    decorators: list[Any] = [app.handler, app.batch_handler, DurableInbox("billing").handler]
    for decorator in decorators:
        with pytest.raises(UsageError, match="the decorator of viewed is missing the event type"):
            decorator(viewed)
    with pytest.raises(UsageError, match="Placed has a handler and is ignored"):
        app.handler("Placed")(lambda conn, event: None)
    app.handler(Viewed)(lambda conn, event: None)
    with pytest.raises(UsageError, match="Viewed has a handler and is ignored"):
        app.ignore("Viewed")

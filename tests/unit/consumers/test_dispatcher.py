"""The dispatcher counts an event as finished only when its attempt has committed."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from typing import Any
from unittest.mock import Mock

import pytest
from confluent_kafka import Message

from outbox_consumers import Event, RetryStrategy
from outbox_consumers.handlers.executor import Executor, HandlerCancelled
from outbox_consumers.handlers.routes import Route, Routes
from outbox_consumers.loop.dispatcher import Dispatcher
from outbox_consumers.loop.inbox_tables import Lookup
from outbox_consumers.processes.counters import ConsumerCounters


@pytest.mark.parametrize("error", [LookupError(), HandlerCancelled()], ids=["failed", "cancelled"])
@pytest.mark.parametrize("failing", [0, 1, 2])
def test_consumer_offsets_do_not_advance_past_a_failed_or_cancelled_handler_call(
    failing: int, error: BaseException
) -> None:
    records = [Message("orders", 0, offset, b"k", b"{}", []) for offset in range(3)]
    events = [Event("Placed", key="k", offset=offset) for offset in range(3)]
    route = Route("Placed", print)
    for index, event in enumerate(events):
        event._index = index
        event._route = route
    attempted: list[Event] = []

    async def make(call: object, route: Route, events_of_attempt: Sequence[Event], mark_done: object) -> None:
        attempted.extend(events_of_attempt)
        if events_of_attempt[0] is events[failing]:
            raise error

    tables: Any = Mock(counters=ConsumerCounters())
    tables.triage.return_value = Lookup(0.0, (), set(), set())
    tables.is_any_claimed.return_value = False
    with closing(Executor()) as executor:
        dispatcher = Dispatcher(
            tables, executor, Mock(make=make), Mock(suspects=0), Routes(), RetryStrategy(), 9
        )
        dispatcher._next_unpark = dispatcher._next_parked_update = float("inf")
        dispatcher.open(lambda: False)
        dispatcher.schedule.add(("orders", 0), records, events)
        while events[failing] not in attempted:
            dispatcher.start_calls()
            dispatcher.collect_calls(0)
    assert dispatcher.schedule.sizes() == {("orders", 0): 3 - failing}
    assert [record.offset() for record in dispatcher.schedule.advance()] == ([failing - 1] if failing else [])

"""Run an application's event handlers in a test, without Kafka.

The handlers use a database connection that the test provides. Nothing is committed.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

import psycopg
from psycopg.pq import TransactionStatus

from outbox_consumers.errors import Reject, Skip
from outbox_consumers.event import Event
from outbox_consumers.handlers.routes import Route, Routes
from outbox_consumers.inbox.claims import claim
from outbox_consumers.inbox.key_order import queue_of


@dataclass(slots=True)
class Result:
    """The outcome counts returned by `Consumer.test`. Each event is counted once:

    - `processed`: its handler returned or raised `Skip`.
    - `duplicates`: its id was in the inbox already, so no handler was called.
    - `parked`: its handler failed with `on_failure="park"`, or an earlier event with its key is parked.
    - `dead`: its handler raised `Reject`.
    - `failed`: its handler raised another exception. It is not retried.
    - `skipped`: no handler is registered for its type.

    `errors` holds the exceptions of the handlers, in order, except `Skip`.
    """

    processed: int = 0
    duplicates: int = 0
    parked: int = 0
    dead: int = 0
    failed: int = 0
    skipped: int = 0
    errors: list[Exception] = field(default_factory=list)


def run(
    routes: Routes, consumer: str, table: str, conn: psycopg.Connection[Any], events: Iterable[Event]
) -> Result:
    """Make one attempt to handle each event, in a savepoint of the connection's transaction."""
    result = Result()
    parked: set[bytes | None] = set()
    for event in events:
        route = routes.untyped if event.raw_type is None else routes.find(event.raw_type)
        if route is None:
            result.skipped += 1
        elif queue_of(event) in parked - {None}:
            result.parked += 1
        else:
            event._route = route
            try:
                _one(route, consumer, table, conn, event, result)
            except Reject as reason:
                result.dead += 1
                result.errors.append(reason)
                with conn.transaction():
                    claim(conn, consumer, [event.id], table=table)
            except Exception as error:
                result.errors.append(error)
                if route.on_failure == "park":
                    parked.add(queue_of(event))
                    result.parked += 1
                else:
                    result.failed += 1
    return result


def _one(
    route: Route, consumer: str, table: str, conn: psycopg.Connection[Any], event: Event, result: Result
) -> None:
    # A handler that catches a database error and returns fails here too: the savepoint cannot be released.
    with conn.transaction():
        if not claim(conn, consumer, [event.id], table=table):
            result.duplicates += 1
            return
        with conn.transaction() as writes:
            try:
                route.call(conn, event)
            except Skip:
                # After a database error, the handler's writes are rolled back and the claim is kept.
                if conn.info.transaction_status == TransactionStatus.INERROR:
                    raise psycopg.Rollback(writes) from None
    result.processed += 1

"""Run an application's event handlers in a test, without Kafka.

The handlers use a database connection that the test provides. Nothing is committed.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import closing
from dataclasses import dataclass, field
from typing import Any

import psycopg
from psycopg.pq import TransactionStatus

from outbox_consumers.errors import Reject, UsageError
from outbox_consumers.event import Event
from outbox_consumers.handlers.connection import transaction_ended
from outbox_consumers.handlers.routes import Routes
from outbox_consumers.handlers.runner import PrivateLoop, Runner
from outbox_consumers.handlers.transaction import HandlerTransaction
from outbox_consumers.inbox.claims import claim, cursor_of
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


class SavepointSession:
    """A session whose transactions are savepoints in the transaction of a test."""

    def __init__(self, conn: psycopg.Connection[Any]) -> None:
        if conn.autocommit and conn.info.transaction_status == TransactionStatus.IDLE:
            raise UsageError("test() needs an open transaction", remedy="use testing.connection(dsn)")
        self.runner: Runner = PrivateLoop()
        self._cursor = cursor_of(conn)

    def begin(self) -> psycopg.Cursor[Any]:
        """Set the savepoint."""
        return self._cursor.execute("SAVEPOINT outbox_event")

    def commit(self, first: bytes = b"", /) -> None:
        """Check deferred constraints as a commit would, leave them deferred, and release the savepoint."""
        check = b"SAVEPOINT outbox_check; SET CONSTRAINTS ALL IMMEDIATE; ROLLBACK TO outbox_check;"
        self._cursor.execute(first + check + b"RELEASE outbox_event", prepare=False)

    def rollback(self) -> None:
        """Return to the savepoint. Raises TransactionEndedByHandler if the test's transaction is gone."""
        try:
            self._cursor.execute("ROLLBACK TO outbox_event; RELEASE outbox_event", prepare=False)
        except psycopg.Error as error:
            raise transaction_ended() from error


def run(
    routes: Routes, consumer: str, table: str, conn: psycopg.Connection[Any], events: Iterable[Event]
) -> Result:
    """Make one attempt to handle each event, in a savepoint of the connection's transaction."""
    result, session = Result(), SavepointSession(conn)
    parked: set[bytes | None] = set()
    with closing(session.runner):
        for event in events:
            route = routes.untyped if event.raw_type is None else routes.find(event.raw_type)
            if route is None:
                result.skipped += 1
                continue
            if queue_of(event) in parked:
                result.parked += 1
                continue
            event.forget_data()
            try:
                with HandlerTransaction(session) as transaction:
                    if fresh := bool(claim(conn, consumer, [event.id], table=table)):
                        transaction.call(route, [event])
                result.processed += fresh
                result.duplicates += not fresh
            except Reject as reason:
                result.dead += 1
                result.errors.append(reason)
                claim(conn, consumer, [event.id], table=table)
            except Exception as error:
                if conn.info.transaction_status != TransactionStatus.INTRANS:
                    raise  # the test's transaction is lost
                result.errors.append(error)
                if route.on_failure == "park":
                    parked |= {queue_of(event)} - {None}
                    result.parked += 1
                else:
                    result.failed += 1
    return result

"""Run an application's event handlers in a test, without Kafka.

Nothing is committed.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import closing
from dataclasses import dataclass, field
from typing import Any

import psycopg
from confluent_kafka import Message
from psycopg.pq import TransactionStatus

from outbox_connectors.event import record_of
from outbox_connectors.record import OutboxEvent
from outbox_connectors.shared.clients.drivers import sqlstate_of
from outbox_consumers.errors import Reject, UsageError
from outbox_consumers.event import Event
from outbox_consumers.handlers.connection import transaction_ended
from outbox_consumers.handlers.orm import Orm
from outbox_consumers.handlers.plain import PlainTransaction
from outbox_consumers.handlers.routes import Route, Routes
from outbox_consumers.handlers.runner import PrivateLoop, Runner
from outbox_consumers.handlers.transaction import Session
from outbox_consumers.inbox.claims import Inbox, cursor_of, inbox_missing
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

    def __init__(self, conn: object, runner: Runner) -> None:
        if not isinstance(conn, psycopg.Connection):
            raise UsageError(
                "test() needs a psycopg connection, which is what the consumer's handlers receive",
                remedy="use testing.connection(dsn), or give the consumer sessions=",
            )
        if conn.autocommit and conn.info.transaction_status == TransactionStatus.IDLE:
            raise UsageError("test() needs an open transaction", remedy="use testing.connection(dsn)")
        self.runner = runner
        self._cursor = cursor_of(conn)
        self._open = False

    def transaction(self, *, shared: bool = False) -> PlainTransaction:
        return PlainTransaction(self, shared=shared)

    def close(self) -> None:
        """Leave the connection to the test."""

    def begin(self) -> psycopg.Cursor[Any]:
        self._open = True
        return self._cursor.execute("SAVEPOINT outbox_event")

    def commit(self, first: bytes = b"", /) -> None:
        """Check deferred constraints as a commit would, leave them deferred, and release the savepoint."""
        check = b"SAVEPOINT outbox_check; SET CONSTRAINTS ALL IMMEDIATE; ROLLBACK TO outbox_check;"
        self._cursor.execute(first + check + b"RELEASE outbox_event", prepare=False)

    def rollback(self) -> None:
        """Return to the savepoint. Raises TransactionEndedByHandler if the test's transaction is gone."""
        try:
            if self._open:
                self._cursor.execute("ROLLBACK TO outbox_event; RELEASE outbox_event", prepare=False)
        except psycopg.Error as error:
            raise transaction_ended() from error
        self._open = False


def run(
    routes: Routes,
    consumer: str,
    table: str,
    orm: Orm | None,
    held: object,
    events: Iterable[Event | OutboxEvent],
) -> Result:
    """Make one attempt to handle each event, in a savepoint of the transaction that the test holds."""
    result, inbox, runner = Result(), Inbox(consumer, table), PrivateLoop()
    session = SavepointSession(held, runner) if orm is None else orm.test_session(held, runner)
    parked: set[bytes | None] = set()
    with closing(runner), closing(session):
        for event in map(_delivered, events):
            route = routes.untyped if event.raw_type is None else routes.find(event.raw_type)
            if route is None:
                result.skipped += 1
            elif queue_of(event) in parked:
                result.parked += 1
            elif (error := _attempt(session, inbox, table, route, event, result)) is not None:
                result.errors.append(error)
                if isinstance(error, Reject):
                    result.dead += 1
                    with session.transaction() as transaction:
                        inbox.insert_missing(transaction, [event])
                elif route.on_failure == "park":
                    parked |= {queue_of(event)} - {None}
                    result.parked += 1
                else:
                    result.failed += 1
    return result


def _attempt(
    session: Session, inbox: Inbox, table: str, route: Route, event: Event, result: Result
) -> Exception | None:
    """Count an event that is done, or return its handler's error. Raises if the transaction is lost."""
    event.forget_data()
    transaction = session.transaction()
    try:
        if fresh := bool(inbox.insert_missing(transaction, [event])):
            transaction.call(route, [event])
        transaction.commit()
    except BaseException as error:
        transaction.rollback()
        if not transaction.called and sqlstate_of(error) == psycopg.errors.UndefinedTable.sqlstate:
            raise inbox_missing(table) from None
        if not transaction.called or not isinstance(error, Exception):
            raise
        return error
    result.processed += fresh
    result.duplicates += not fresh
    return None


def _delivered(event: Event | OutboxEvent) -> Event:
    if isinstance(event, Event):
        return event
    record = record_of(event, f"outbox.event.{event.aggregate_type}")
    return Event.of(Message(record.topic, 0, 0, record.key, record.value, list(record.headers)))

"""Run an application's event handlers in a test, without Kafka.

Nothing is committed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import ExitStack, closing, nullcontext
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from typing import Any

import psycopg
from confluent_kafka import Message

from outbox_connectors.event import record_of
from outbox_connectors.record import OutboxEvent
from outbox_connectors.shared.postgres.drivers import Rows, Steps, run_async, sqlstate_of
from outbox_consumers import sql
from outbox_consumers.errors import UsageError
from outbox_consumers.event import Event
from outbox_consumers.failures.classification import Disposition, FailurePolicy, decide, kind_of_handler_error
from outbox_consumers.failures.dead_letter import NO_FAILURES
from outbox_consumers.handlers.attempt import Attempts
from outbox_consumers.handlers.executor import Call, Executor, HandlerCancelled, run_blocking
from outbox_consumers.handlers.inbox_database import READ_IDENTITY, InboxDatabase
from outbox_consumers.handlers.optional_tracing import trace_handlers
from outbox_consumers.handlers.orm import Orm
from outbox_consumers.handlers.psycopg_transaction import savepoints_in
from outbox_consumers.handlers.retry import RetryStrategy
from outbox_consumers.handlers.routes import Route, Routes
from outbox_consumers.handlers.transaction import HandlerTransaction, NewTransaction, OuterTransactionLost
from outbox_consumers.inbox.claims import Inbox, inbox_missing
from outbox_consumers.inbox.key_order import queue_of

_DO_NOTHING = Route("", lambda conn, event: None)


@dataclass(slots=True)
class Result:
    """The outcome counts returned by `Consumer.test`. Each event is counted once.

    :param processed: Its handler returned or raised `Skip`.
    :param duplicates: Its id was in the inbox already, so no handler was called.
    :param parked: Its handler failed with `on_failure="park"` or cannot read its payload, or an earlier event
        with its key is parked.
    :param dead: Its handler raised `Reject`.
    :param failed: Its handler raised another exception. It is not retried.
    :param skipped: No handler is registered for its type.
    :param errors: The exceptions of the handlers, in order, except `Skip`.
    """

    processed: int = 0
    duplicates: int = 0
    parked: int = 0
    dead: int = 0
    failed: int = 0
    skipped: int = 0
    errors: list[Exception] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Trial:
    """Makes one attempt to handle each event, in a savepoint of the test's transaction."""

    routes: Routes
    consumer: str
    table: str
    orm: Orm | None

    def run(self, held: object, events: Iterable[Event | OutboxEvent]) -> Result:
        """Handle the events in the open transaction of `held`, the test's connection or session."""
        savepoints = nullcontext(savepoints_in(held)) if self.orm is None else self.orm.savepoints_in(held)
        if self.orm is not None and self.orm.asynchronous:
            raise UsageError(
                "the consumer's sessions are asynchronous",
                remedy="use `await app.test_async(events, async_session)`",
            )
        with savepoints as new_transaction:
            return run_blocking(self._run(new_transaction, Call(), events))

    async def run_async(self, session: Any, events: Iterable[Event | OutboxEvent]) -> Result:
        """Asynchronous version of `run`, for the test's AsyncSession or a scoped session that returns it."""
        session = session() if callable(session) else session
        if self.orm is None or not hasattr(session, "run_sync"):
            raise UsageError("test_async() needs the test's AsyncSession", remedy="otherwise call test()")

        orm = self.orm
        call = Call(asynchronous=True)
        call.task = asyncio.current_task()
        with ExitStack() as stack:
            new_transaction = await session.run_sync(
                lambda _: stack.enter_context(orm.savepoints_in(session))
            )
            try:
                return await self._run(new_transaction, call, events)
            except HandlerCancelled:
                raise asyncio.CancelledError from None

    async def _run(
        self, new_transaction: NewTransaction, call: Call, events: Iterable[Event | OutboxEvent]
    ) -> Result:
        """Make an attempt for each event that a consumer would handle, and count the outcomes.

        Parking is only simulated. No row is written, and later events with the same key are held back only
        during this call.
        """
        result = Result()
        parked = set[bytes | None]()
        with closing(Executor()) as executor:
            attempts = await self._prepare_attempts(new_transaction, call, executor)
            for event in map(_delivered, events):
                route = self.routes.untyped if event.raw_type is None else self.routes.find(event.raw_type)
                claim = partial(Inbox(self.consumer, self.table).claim_steps, [event])
                if route is None:
                    result.skipped += 1
                elif queue_of(event) in parked:
                    result.parked += 1
                elif await self._is_duplicate(new_transaction(call.asynchronous), event):
                    result.duplicates += 1
                elif error := await make_attempt(attempts, call, route, event, claim):
                    disposition = count_failure(result, route, error)
                    if disposition is Disposition.DEAD_LETTER:  # claim it, as a consumer does
                        await make_attempt(attempts, call, _DO_NOTHING, event, claim)
                    elif disposition is Disposition.PARKED and (queue := queue_of(event)) is not None:
                        parked.add(queue)
                else:
                    result.processed += 1
        return result

    async def _prepare_attempts(
        self, new_transaction: NewTransaction, call: Call, executor: Executor
    ) -> Attempts:
        trace_handlers(self.routes, self.consumer)
        schemas = dict[str, str](
            await _read(new_transaction(call.asynchronous), sql.get("find_table_schemas"))
        )
        (identity,) = await _read(new_transaction(call.asynchronous), READ_IDENTITY)
        return Attempts(new_transaction, executor, InboxDatabase(lambda: identity), schemas=schemas)

    async def _is_duplicate(self, transaction: HandlerTransaction, event: Event) -> bool:
        try:
            return not await run_async(transaction, Inbox(self.consumer, self.table).claim_steps([event]))
        except Exception as error:
            if sqlstate_of(error) == psycopg.errors.UndefinedTable.sqlstate:
                raise inbox_missing(self.table) from None
            raise
        finally:
            await transaction.close()


async def make_attempt(
    attempts: Attempts, call: Call, route: Route, event: Event, finish: Callable[[], Steps[object]]
) -> Exception | None:
    """Return the error of the attempt, if any. Raises an error if the test's transaction is lost.

    After a success, the handler's writes and those of `finish` stay in the test's transaction.
    """

    async def before_commit(transaction: HandlerTransaction) -> None:
        await run_async(transaction, finish())

    event._forget_data()
    try:
        await attempts.make(call, route, [event], before_commit)
    except OuterTransactionLost:
        raise
    except Exception as error:
        return error
    return None


async def _read(transaction: HandlerTransaction, query: str) -> Rows:
    try:
        return await transaction.execute(query, {})
    finally:
        await transaction.close()


def count_failure(result: Result, route: Route, error: Exception) -> Disposition:
    """Add an event's first failure to `result`, and return its outcome."""
    policy = FailurePolicy.of_event(route.on_failure, RetryStrategy())
    decision = decide(kind_of_handler_error(error), NO_FAILURES, policy, datetime.now(UTC), 0.0)

    result.errors.append(error)
    if decision.disposition is Disposition.DEAD_LETTER:
        result.dead += 1
    elif decision.disposition is Disposition.PARKED:
        result.parked += 1
    else:
        result.failed += 1
    return decision.disposition


def _delivered(event: Event | OutboxEvent) -> Event:
    if isinstance(event, Event):
        return event
    record = record_of(event, f"outbox.event.{event.aggregate_type}")
    return Event._from_message(Message(record.topic, 0, 0, record.key, record.value, list(record.headers)))

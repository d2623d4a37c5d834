"""Make one attempt to handle an event. Consumers, parked events, jobs and tests all use this module.

    fresh context --> handler --> verify its transaction --> record that the event is done --> COMMIT
                      '--------------------------- inside the middleware ---------------------------'

The handler's first statement begins the transaction. A consumer records that the event is done by claiming it
in the inbox. That step fails if another process has already recorded the event, and the handler's writes are
then rolled back.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeAlias

from outbox_connectors.event.cause import handled_event
from outbox_connectors.shared.postgres.table_schemas import table_schemas
from outbox_consumers.errors import HandlerInterrupted, Skip
from outbox_consumers.event import Event
from outbox_consumers.handlers import django_connections, outside_writes
from outbox_consumers.handlers.executor import Call, Executor, HandlerCancelled, run_blocking
from outbox_consumers.handlers.inbox_database import InboxDatabase
from outbox_consumers.handlers.middleware import Attempt, MiddlewareStack
from outbox_consumers.handlers.routes import Route
from outbox_consumers.handlers.transaction import (
    ConnectionBusy,
    FoundAsynchronous,
    HandlerTransaction,
    NewTransaction,
)
from outbox_consumers.handlers.watchdog import RunningAttempt, Watchdog

# Runs this library's statements in a handler's transaction.
OwnWork: TypeAlias = Callable[[HandlerTransaction], Awaitable[None]]


@dataclass(slots=True)
class _Arguments:
    call: Call
    route: Route
    events: Sequence[Event]
    mark_done: OwnWork | None


class Attempts:
    """Runs each attempt in a separate transaction, with a copy of the creator's context variables.

    `schemas` maps table names to schemas, so that our statements work even if a handler changes search_path.
    """

    def __init__(
        self,
        new_transaction: NewTransaction,
        executor: Executor,
        inbox_database: InboxDatabase,
        watchdog: Watchdog | None = None,
        schemas: Mapping[str, str] | None = None,
    ) -> None:
        self._running = set() if watchdog is None else watchdog.running
        self._limit = None if watchdog is None else watchdog.handler_limit
        self._new_transaction = new_transaction
        self._executor = executor
        self._inbox_database = inbox_database
        self._context = contextvars.copy_context()
        self._context.run(table_schemas.set, schemas)

    async def make(
        self, call: Call, route: Route, events: Sequence[Event], mark_done: OwnWork | None
    ) -> None:
        """Call a handler with one event, or a batch handler with several events, and commit.

        `mark_done` runs after the handler, to record that the event is done. If the handler is
        asynchronous and `call` is not, this blocks while the attempt runs in the event loop.

        Errors are raised after a rollback. A lost connection raises NoConnection, even though the commit may
        have succeeded. Exceeding the time limit raises HandlerInterrupted, or LockNotAvailable if the handler
        was waiting for a lock. A cancelled call raises HandlerCancelled.
        """
        arguments = _Arguments(call, route, events, mark_done)
        context = self._context.copy()
        context.run(handled_event.set, None if route.batch_of else events[0])

        if call.asynchronous:
            attempt = _catch_error(self._run_watched(arguments))
            error = await asyncio.create_task(attempt, name="outbox handler", context=context)
            if isinstance(error, ConnectionBusy):
                await self.make(call, route, events, mark_done)
            elif error is not None:
                raise error
        elif route.asynchronous:
            self._executor.run_in_loop(lambda task: self.make(task, route, events, mark_done), call)
        else:
            try:
                context.run(run_blocking, self._run_watched(arguments))
            except FoundAsynchronous:
                # The handler has returned a coroutine that has not begun, so it is called again as a task.
                route.asynchronous = True
                await self.make(call, route, events, mark_done)

    async def _run_watched(self, arguments: _Arguments) -> None:
        call = arguments.call
        if not call.asynchronous:
            django_connections.reset_queries()

        task = asyncio.current_task() if call.asynchronous else None
        running = RunningAttempt(arguments.events[0], arguments.route.timeout or self._limit, task)
        self._running.add(running)
        try:
            if arguments.route.middleware:
                await self._run_in_middleware(running, arguments)
            else:
                await self._run_transaction(running, arguments, {}, skipped=False)
        except (Exception, asyncio.CancelledError) as error:
            if not call.cancelled:
                running.require_in_time(error)  # after a time-out, this raises that instead
            raise
        finally:
            self._running.discard(running)

    async def _run_in_middleware(self, running: RunningAttempt, arguments: _Arguments) -> None:
        arguments.events[0]._route = arguments.route  # a middleware reads `event.data` as the handler does
        attempt = Attempt(arguments.events)
        stack = MiddlewareStack(attempt)

        try:
            skipped = not await _enter_middleware(stack, arguments)
            settings = {} if skipped else attempt._settings
            skipped = await self._run_transaction(running, arguments, settings, skipped=skipped)
        except BaseException as failure:
            error = await stack.leave(failure)
            for event in arguments.events:
                event._forget_data()  # a middleware may have changed it
        else:
            error = await stack.leave(None, skipped=skipped)
        if error is not None:
            raise error

    async def _run_transaction(
        self, running: RunningAttempt, arguments: _Arguments, settings: Mapping[str, str], *, skipped: bool
    ) -> bool:
        """Call the handler, mark the event as done, and commit. Any error rolls the transaction back.

        Returns whether the handler or a middleware skipped the event. A skipped event is marked as done too,
        and its handler's writes are committed unless the transaction has failed. `settings` are PostgreSQL
        settings that a middleware has requested for this transaction.
        """
        call = arguments.call
        transaction = running.transaction = self._new_transaction(call.asynchronous)
        transaction.stopwatch = running.stopwatch
        try:
            for name, value in settings.items():
                await transaction.set_local(name, value)
            skipped = skipped or await _call_handler(transaction, arguments, self._inbox_database)

            if skipped and await transaction.has_failed():  # done, but without the handler's writes
                await transaction.close()
                transaction = running.transaction = self._new_transaction(call.asynchronous)
                transaction.stopwatch = running.stopwatch
            transaction.verify()

            running.begin_commit()  # raises after a time-out; otherwise the limit no longer applies
            if arguments.mark_done is not None:
                await arguments.mark_done(transaction)
            await transaction.commit()
        except BaseException as error:
            for event in arguments.events:
                event._forget_data()  # the handler may have changed it
            if call.asynchronous and call.cancelled:
                raise HandlerCancelled from error
            running.require_in_time(error)
            if (better := transaction.explain(error)) is not None:
                raise better from error
            raise
        finally:
            await transaction.close()
            running.end_transaction()
            if not call.asynchronous:
                django_connections.release()  # closes those that are lost or pooled
        return skipped


async def _enter_middleware(stack: MiddlewareStack, arguments: _Arguments) -> bool:
    """Enter each middleware. Returns False if a middleware raised Skip, so the handler must not run."""
    try:
        await stack.enter(arguments.route.middleware)
    except Skip:
        if len(arguments.events) > 1:
            raise
        return False
    finally:
        if arguments.call.asynchronous and arguments.call.cancelled:  # also if a middleware has caught that
            raise HandlerCancelled
    return True


async def _call_handler(
    transaction: HandlerTransaction, arguments: _Arguments, inbox_database: InboxDatabase
) -> bool:
    """Call the handler, and return whether it raised Skip. For several events, Skip is an error."""
    skipped = False
    try:
        with outside_writes.watch_handler(arguments.route.event_type, transaction, inbox_database):
            # This raises if a payload does not fit the handler's class.
            arguments.route.prepare(arguments.events)
            await transaction.call(arguments.route, arguments.events)
    except Skip:
        if len(arguments.events) > 1:
            raise
        skipped = True
    except (Exception, KeyboardInterrupt, FoundAsynchronous):
        raise
    except BaseException as error:
        raise HandlerInterrupted(f"the handler ended with {error!r}") from error

    # The handler may have caught the cancellation.
    if arguments.call.asynchronous and arguments.call.cancelled:
        raise HandlerCancelled
    return skipped


async def _catch_error(attempt: Awaitable[None]) -> BaseException | None:
    """Return the attempt's error instead of raising it.

    A task that raises KeyboardInterrupt stops its event loop, which may be the application's.
    """
    try:
        await attempt
    except BaseException as error:
        return error
    return None

"""Make one attempt to handle an event. Consumers, parked events, jobs and tests all do it here.

    fresh context --> handler --> verify its transaction --> record that the event is done --> COMMIT

The handler's first statement begins the transaction. The record is the fence: if another process was quicker,
it fails, and the handler's writes are rolled back.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext
from typing import TypeAlias

from outbox_consumers.errors import HandlerInterrupted, Skip
from outbox_consumers.event import Event
from outbox_consumers.handlers import other_connections
from outbox_consumers.handlers.executor import Call, Executor, HandlerCancelled, run_blocking
from outbox_consumers.handlers.routes import Route
from outbox_consumers.handlers.transaction import FoundAsynchronous, HandlerTransaction, NewTransaction

OwnWork: TypeAlias = Callable[
    [HandlerTransaction], Awaitable[None]
]  # our statements in a handler's transaction


class Superseded(Exception):
    """The event is no longer this process's to handle, so its attempt is rolled back."""


class Attempts:
    """Makes attempts, each in a transaction of its own and in a copy of the context of this constructor."""

    def __init__(self, new_transaction: NewTransaction, executor: Executor) -> None:
        self._new_transaction = new_transaction
        self._executor = executor
        self._context = contextvars.copy_context()

    async def make(
        self,
        call: Call,
        route: Route,
        events: Sequence[Event],
        record: OwnWork | None,
        *,
        before: OwnWork | None = None,
    ) -> None:
        """Call a handler with one event, or a batch handler with several. Returns once that is committed.

        `record` runs after the handler. `before` runs before it, and so begins the transaction early. If the
        handler is asynchronous and `call` is not, this blocks while the attempt runs in the event loop.

        Any error is raised after a rollback: NoConnection for a lost connection, after which the commit may
        have happened, and HandlerCancelled if the call was cancelled.
        """
        context = self._context.copy()
        if call.asynchronous:
            attempt = _returning_errors(self._attempt(call, route, events, record, before))
            if error := await asyncio.create_task(attempt, name="outbox handler", context=context):
                raise error
        elif route.asynchronous:
            self._executor.run_in_loop(
                lambda task: self.make(task, route, events, record, before=before), call
            )
        else:
            try:
                context.run(run_blocking, self._attempt(call, route, events, record, before))
            except FoundAsynchronous:
                route.asynchronous = True
                await self.make(call, route, events, record, before=before)

    async def _attempt(
        self,
        call: Call,
        route: Route,
        events: Sequence[Event],
        record: OwnWork | None,
        before: OwnWork | None,
    ) -> None:
        transaction = self._new_transaction(call.asynchronous)
        try:
            if before is not None:
                await before(transaction)
            skipped = await _call_handler(call, transaction, route, events)
            if skipped and await transaction.has_failed():  # done, but without the handler's writes
                await transaction.close()
                transaction = self._new_transaction(call.asynchronous)
                if before is not None:
                    await before(transaction)
            transaction.verify()
            if record is not None:
                await record(transaction)
            await transaction.commit()
        except BaseException as error:
            for event in events:
                event._forget_data()  # the handler may have changed it
            if call.asynchronous and call.cancelled:
                raise HandlerCancelled from error
            if (better := transaction.explain(error)) is not None:
                raise better from error
            raise
        finally:
            await transaction.close()
            if not call.asynchronous:
                other_connections.release_django()


async def _call_handler(
    call: Call, transaction: HandlerTransaction, route: Route, events: Sequence[Event]
) -> bool:
    """Return whether the handler has raised Skip. For several events, that is an error like any other."""
    skipped = False
    running = other_connections.begin_call(route.event_type, transaction)
    try:
        with nullcontext() if route.span is None else route.span(events):
            route.prepare(events)
            await transaction.call(route, events)
    except Skip:
        if len(events) > 1:
            raise
        skipped = True
    except (Exception, KeyboardInterrupt, FoundAsynchronous):
        raise
    except BaseException as error:
        raise HandlerInterrupted(f"the handler ended with {error!r}") from error
    finally:
        other_connections.end_call(running, transaction)
    if call.asynchronous and call.cancelled:  # and the handler has caught the cancellation
        raise HandlerCancelled
    return skipped


async def _returning_errors(attempt: Awaitable[None]) -> BaseException | None:
    """A task that raises KeyboardInterrupt ends its event loop, which may be the application's."""
    try:
        await attempt
    except BaseException as error:
        return error
    return None

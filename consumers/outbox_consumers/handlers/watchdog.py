"""Watch a consumer or a worker from a separate thread, to enforce time limits and detect stalls.

    the limit is reached --> does it wait for a lock? --> cancel it --> end its connection

This is the only time limit for events and jobs. Only the time of the handler and its middleware counts. The
clock is paused while the attempt waits for a connection. Once the commit has begun nothing interrupts it,
because its outcome would then be unknown.

A process is *stalled* when an event has been unfinished for too long, whatever the cause. It *hangs* when
only a restart can help, and its health check then reports it as not alive. An outage, a lock or a failing
handler causes a stall, but not a hang.
"""

from __future__ import annotations

import asyncio
import logging
import math
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any, Final

import psycopg
from psycopg.errors import LockNotAvailable

from outbox_connectors.shared.postgres.drivers import sqlstate_of
from outbox_connectors.shared.service import background_thread
from outbox_consumers import sql
from outbox_consumers.errors import HandlerInterrupted
from outbox_consumers.event import Event, log_fields
from outbox_consumers.handlers.database import Database
from outbox_consumers.handlers.executor import CANCEL_SECONDS
from outbox_consumers.handlers.retry import unwrapped
from outbox_consumers.handlers.silent_connections import Connection, SilentConnections, shut_down
from outbox_consumers.handlers.transaction import HandlerTransaction, Stopwatch
from outbox_consumers.processes.health import Stall

log = logging.getLogger("outbox_consumers")

TICK_SECONDS: Final = 0.2
COMMIT_SECONDS: Final = 300.0  # a commit that takes longer hangs, on a silent connection or in a callback
REPORT_SECONDS: Final = 60.0  # between two log lines about one stall
DISCONNECT_SECONDS: Final = 2.0  # for a cancelled handler to roll back by itself
_SHOWN_FRAMES: Final = 12
_PACKAGE: Final = Path(__file__).parents[1]
_COMMIT_OR_TIME_OUT: Final = threading.Lock()  # an attempt does only one of the two


class TimeLimitExceeded(HandlerInterrupted):
    """A handler took longer than its time limit allows."""


@dataclass(slots=True, eq=False)
class RunningAttempt:
    """An attempt in progress, including its middleware. `limit` is in seconds, or None for no limit."""

    event: Event
    limit: float | None
    task: asyncio.Task[Any] | None = None
    transaction: HandlerTransaction | None = None
    stopwatch: Stopwatch = field(default_factory=Stopwatch)
    thread: int = field(default_factory=threading.get_ident)
    committing: bool = False
    timeout: Exception | None = None  # once this is set, the attempt must not commit
    timed_out_at: float = math.inf  # on the monotonic clock
    _waits_for_lock: Future[bool] | None = None
    _disconnected_at: float = -math.inf

    def begin_commit(self) -> None:
        """Exempt the attempt from the time limit. Raises an error if it has already timed out."""
        with _COMMIT_OR_TIME_OUT:
            self.require_in_time()
            self.stopwatch.began_at = time.monotonic()
            self.committing = True

    def end_transaction(self) -> None:
        """Record that the transaction is closed, so that a timeout no longer affects its connection.

        After a commit, the time limit starts again for the remaining middleware code.
        """
        self.transaction = None
        if self.committing:
            self.stopwatch.began_at = time.monotonic()
            self.committing = False

    def require_in_time(self, error: BaseException | None = None) -> None:
        """Raise the timeout error if the attempt has timed out, replacing any `error` that it caused."""
        if self.timeout is None or error is self.timeout or isinstance(error, KeyboardInterrupt):
            return
        if error is None or sqlstate_of(unwrapped(error)) != LockNotAvailable.sqlstate:
            raise self.timeout from error

    def enforce_limit(self, database: Database, now: float) -> None:
        """Take the next step to stop an attempt that has exceeded its limit. Does not block.

        The first step checks whether the handler is waiting for a lock. The second fails the attempt, and
        cancels its task or statement. If the handler keeps running, later steps terminate its session and
        shut down its socket.
        """
        with _COMMIT_OR_TIME_OUT:
            if self.limit is None or self.committing:
                return
            overdue = self.stopwatch.seconds(now) - self.limit

            if self.timeout is None and overdue >= 0:
                answer = self._waits_for_lock = self._waits_for_lock or background_thread.start(
                    partial(self._execute_on_server, database, "is_waiting_for_lock")
                )
                if answer.done() or overdue > CANCEL_SECONDS:
                    self._time_out(database, now, waits_for_lock=answer.done() and answer.result())
            elif now - max(self.timed_out_at, self._disconnected_at) > DISCONNECT_SECONDS:
                self._disconnected_at = now  # and again later, since the handler may connect only now
                background_thread.start(partial(self._disconnect, database))

    def position(self) -> str:
        """Describe the calls that the handler is executing, beginning with the innermost call."""
        frames = _frames_of_thread(self.thread)
        if self.task is not None and asyncio.current_task(self.task.get_loop()) is None:
            frames = _frames_of_task(self.task)  # otherwise the thread shows what blocks the event loop
        foreign = [frame for frame in frames if not Path(frame.f_code.co_filename).is_relative_to(_PACKAGE)]
        return ", called from ".join(
            f"{frame.f_code.co_name} ({frame.f_code.co_filename}:{frame.f_lineno})"
            for frame in (foreign or frames)[:_SHOWN_FRAMES]
        )

    def _time_out(self, database: Database, now: float, *, waits_for_lock: bool) -> None:
        if waits_for_lock:  # as if Timeouts.lock had come first, which uses up no attempt
            self.timeout = LockNotAvailable(
                f"the handler was still waiting for a lock after {self.limit:g} s"
            )
        else:
            self.timeout = TimeLimitExceeded(
                f"the handler took longer than {self.limit:g} s; it was running {self.position()}",
                remedy="add timeouts to slow calls, or increase Timeouts(handler=...) or the job's timeout=",
            )
        self.timed_out_at = now

        if self.task is None:
            background_thread.start(partial(self._cancel_statement, database))
        else:
            with suppress(RuntimeError):  # the loop is closed
                self.task.get_loop().call_soon_threadsafe(self.task.cancel)

    def _cancel_statement(self, database: Database) -> None:
        """Cancel the statement that the handler is waiting for.

        libpq's older function for this, PQcancel, is not used, because it has no time-out and holds the GIL.
        """
        conn = self._connection()
        if isinstance(conn, psycopg.Connection) and psycopg.capabilities.has_cancel_safe():
            conn.cancel_safe(timeout=CANCEL_SECONDS)
        else:
            self._execute_on_server(database, "cancel_statement")

    def _disconnect(self, database: Database) -> None:
        """Terminate the handler's session and shut down its socket.

        Terminating the session frees its locks. Shutting down the socket wakes a handler that is waiting on
        an unresponsive connection.
        """
        self._execute_on_server(database, "end_session")
        if hasattr(conn := self._connection(), "fileno"):  # asyncpg does not show its socket
            shut_down(conn.fileno())

    def _connection(self) -> Any:
        transaction = self.transaction
        return None if transaction is None else transaction.held_connection()

    def _execute_on_server(self, database: Database, name: str) -> bool:
        """Run the named query against the attempt's backend PID, if any, and return its boolean result.

        Behind a pooler the session cannot be identified. Nothing is then cancelled or terminated, and any
        session in the database that is waiting for a lock may be mistaken for the attempt's session.
        """
        if self._connection() is not None:
            # Any driver may raise here if the transaction has just ended.
            with suppress(Exception), database.connect_briefly() as asking:
                conn = self._connection()  # only now, because it may have been given back in the meantime
                pid = conn.info.backend_pid if hasattr(conn, "info") else conn.get_server_pid()
                values = {"pid": pid, "own_pid": asking.info.backend_pid}
                return asking.execute(sql.get(name), values).fetchone() == (True,)
        return False


@dataclass(frozen=True, slots=True)
class Backlog:
    """A snapshot of the pending work of a consumer or a worker."""

    progress: int  # changes whenever something is finished
    waiting: bool  # whether progress is to be expected
    oldest: Event | None = None  # the unfinished event that holds up the others
    failing_seconds: float = 0.0  # since the first failure of that event
    # Work waits for a thread, an event loop or a worker to take it up. If that lasts while no attempt runs,
    # the stall is a hang.
    unstarted: bool = False


class Watchdog:
    """Watches the attempts in `running`. Any thread may read `stall`.

    A stall is reported after `stall_limit` seconds without progress. `handler_limit` is the time limit of an
    attempt. If `leased` is true, the attempts belong to jobs, and an attempt with a time limit stalls only
    when it exceeds that limit. An attempt hangs if it is still running `grace` seconds after it was
    cancelled.

    When an attempt stalls, `on_stall` is called with its event on a separate thread.
    """

    def __init__(
        self,
        stall_limit: float,
        handler_limit: float | None = None,
        *,
        leased: bool = False,
        grace: float = CANCEL_SECONDS,
    ) -> None:
        self.handler_limit = handler_limit
        self.running: set[RunningAttempt] = set()
        self.stall = Stall()
        self.on_stall: Callable[[Event], object] = lambda event: None
        self._stalled: set[RunningAttempt] = set()
        self._stall_limit = stall_limit
        self._leased = leased
        self._grace = grace
        self._progress = 0
        self._progress_at = self._started_at = time.monotonic()
        self._next_report = 0.0

    @contextmanager
    def run_in_background(
        self,
        database: Database,
        backlog: Callable[[], Backlog],
        own_connections: Callable[[], Iterable[Connection | None]],
    ) -> Iterator[None]:
        """Run the watchdog thread during the block. `backlog` and `own_connections` must not block.

        The thread also shuts down connections that stop responding, both in `own_connections` and in our
        pool.
        """
        ended = threading.Event()
        silent = SilentConnections(database, lambda: [*own_connections(), *self._handler_connections()])

        def watch() -> None:
            while not ended.wait(TICK_SECONDS):
                try:
                    silent.check(time.monotonic())
                    self.check(backlog(), database, time.monotonic())
                except Exception:
                    log.exception("the watchdog could not check for stalls; retrying")

        self._progress_at = self._started_at = time.monotonic()
        thread = threading.Thread(target=watch, name="outbox watchdog", daemon=True)
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join(CANCEL_SECONDS)
            self.stall = Stall()

    def check(self, backlog: Backlog, database: Database, now: float) -> None:
        """Check the running attempts, update `stall`, and log any stall."""
        attempts = sorted(self.running.copy(), key=lambda attempt: -attempt.stopwatch.seconds(now))
        if not backlog.waiting or backlog.progress != self._progress:
            self._progress = backlog.progress
            self._progress_at = now
        if attempts or not backlog.unstarted or self._progress_at == now:
            self._started_at = now  # it falls behind only while nothing takes up the submitted work

        stalled = {attempt for attempt in attempts if self._is_stalled(attempt, now)}
        for attempt in stalled - self._stalled:
            background_thread.start(partial(self.on_stall, attempt.event))
        self._stalled = stalled

        before = self.stall
        self.stall, event = self._judge(attempts, backlog, now)
        if self.stall.problem is not None and (now >= self._next_report or self.stall.hung > before.hung):
            self._next_report = now + REPORT_SECONDS
            log.error("%s", self.stall.problem, extra=None if event is None else log_fields(event))
        elif self.stall.problem is None and before.problem is not None:
            self._next_report = 0.0
            log.info("no longer stalled")

        for attempt in attempts:
            attempt.enforce_limit(database, now)

    def _judge(
        self, attempts: list[RunningAttempt], backlog: Backlog, now: float
    ) -> tuple[Stall, Event | None]:
        waited = max(now - self._progress_at, backlog.failing_seconds)
        seconds = max(waited, attempts[0].stopwatch.seconds(now)) if attempts else waited

        if stalled := [attempt for attempt in attempts if attempt in self._stalled]:
            hung = [attempt for attempt in stalled if self._hangs(attempt, now)]
            attempt = (hung or stalled)[0]
            problem = (
                f"stalled: the {'commit' if attempt.committing else 'handler'} of {attempt.event!r} has not "
                f"returned for {attempt.stopwatch.seconds(now):.0f} s; it is running {attempt.position()}"
            )
            return Stall(seconds, problem, bool(hung)), attempt.event

        if waited <= self._stall_limit:
            return Stall(seconds), None
        blocked = now - self._started_at > self._stall_limit
        what = "pending work" if backlog.oldest is None else repr(backlog.oldest)
        cause = "the event loop or the worker is blocked" if blocked else "see the errors in the log"
        problem = f"stalled: {what} has been unfinished for {waited:.0f} s; {cause}"
        return Stall(seconds, problem, blocked), backlog.oldest

    def _is_stalled(self, attempt: RunningAttempt, now: float) -> bool:
        expected = attempt.limit if self._leased and attempt.limit is not None else self._stall_limit
        return attempt.stopwatch.seconds(now) > expected

    def _hangs(self, stalled: RunningAttempt, now: float) -> bool:
        """Return whether a stalled attempt is hung, which means that the watchdog cannot stop it.

        An attempt is hung if its commit is overdue, if it has no time limit, or if it is still running more
        than the grace period after its cancellation.
        """
        if stalled.committing:
            return stalled.stopwatch.seconds(now) > max(COMMIT_SECONDS, stalled.limit or 0)
        return stalled.limit is None or now - stalled.timed_out_at > self._grace

    def _handler_connections(self) -> list[Connection | None]:
        transactions = [attempt.transaction for attempt in self.running.copy()]
        return [transaction.awaited_connection() for transaction in transactions if transaction is not None]


def _frames_of_thread(thread: int) -> list[FrameType]:
    frames = []
    frame = sys._current_frames().get(thread)
    while frame is not None:
        frames.append(frame)
        frame = frame.f_back
    return frames


def _frames_of_task(task: asyncio.Task[Any]) -> list[FrameType]:
    """Return all frames of a suspended task. `Task.get_stack` would return only the outermost one."""
    frames = []
    awaited: object = task.get_coro()
    while (frame := getattr(awaited, "cr_frame", None)) is not None:
        frames.append(frame)
        awaited = getattr(awaited, "cr_await", None)
    return frames[::-1]

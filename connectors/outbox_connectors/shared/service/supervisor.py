"""Run child processes: start them, restart them after a crash, and stop them together at the end."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from typing import TYPE_CHECKING, Final, Protocol

from outbox_connectors.errors import OutboxError
from outbox_connectors.shared.service import backoff

if TYPE_CHECKING:  # Windows has no ForkContext
    from multiprocessing.context import ForkContext, SpawnContext

CHECK_SECONDS: Final = 0.5
LONG_RUN_SECONDS: Final = 60.0


@dataclass(frozen=True, slots=True)
class ProcessExit:
    """Details of how a child process ended.

    `place` is the name of the process. `pause` is the number of seconds to wait if the process is to
    be restarted.
    """

    place: str  # its name
    code: int  # negative: the signal that ended it
    pause: float  # seconds until a restart
    stopping: bool  # it was asked to stop


class Work(Protocol):
    """A Supervisor's callbacks. An OutboxError from `receive` or `handle_exit` stops all processes."""

    def target(self, place: str, channel: Connection) -> tuple[Callable[..., object], tuple[object, ...]]:
        """Return `(function, arguments)` for a new child process to run."""

    def ask_to_stop(self, process: BaseProcess, channel: Connection | None) -> None:
        """Ask a process to finish its current work and exit.

        `channel` is None if the process has already closed its end of the pipe.
        """

    def receive(self, place: str, message: object) -> None:
        """Handle a message from the child process whose name is `place`."""

    def handle_exit(self, ended: ProcessExit) -> bool:
        """Handle the exit of a child process, and return True if the process should be restarted."""

    def report(self, place: str, text: str) -> None:
        """Print or log a supervisor message about the process named `place`."""


class Wakeup(Protocol):
    """A file descriptor that wakes the supervisor while it is waiting for its child processes."""

    @property
    def readable(self) -> int:
        """The file descriptor, which becomes readable when the supervisor should wake up."""

    def wait(self, seconds: float) -> bool:
        """Consume a pending wake-up signal, waiting up to `seconds` for one to arrive."""


@dataclass(slots=True)
class _Member:
    place: str
    process: BaseProcess | None = None
    channel: Connection | None = None  # the parent's end; None: the process has closed its own
    done: bool = False  # ended, and not to be started again
    started: float = 0.0
    short_runs: int = 0  # consecutive runs shorter than LONG_RUN_SECONDS
    restart_at: float = 0.0


class Supervisor:
    """A supervisor that runs one child process per name in `places` and restarts it when needed.

    Each child starts with the signals in `blocked` masked, and must unblock them once it has installed its
    handlers. A signal that arrives earlier stays pending until then. The parent starts each child
    inside the context manager `around_start`.

    The first restart of a child is delayed by `first_pause` seconds. The delay doubles each time the child
    exits within LONG_RUN_SECONDS of its start, up to `longest_pause`. On shutdown, children that do not exit
    within `grace` seconds are killed.
    """

    def __init__(
        self,
        places: Sequence[str],
        work: Work,
        context: ForkContext | SpawnContext,
        *,
        blocked: Sequence[signal.Signals],
        grace: float,
        first_pause: float,
        longest_pause: float,
        around_start: Callable[[], AbstractContextManager[None]] = nullcontext,
    ) -> None:
        self._members = [_Member(place) for place in places]
        self._work = work
        self._context = context
        self._blocked = blocked
        self._grace = grace
        self._pauses = (first_pause, longest_pause)
        self._around_start = around_start

    def run(self, stopping: Callable[[], bool], wakeup: Wakeup | None = None) -> None:
        """Supervise the child processes until all of them are done or `stopping()` returns True.

        Children that are still running are then stopped. `stopping` is called every CHECK_SECONDS, and
        whenever `wakeup` becomes readable.

        If the supervisor's `Work` object raises an OutboxError, the first such error is re-raised after
        all children have ended.
        """
        try:
            while not stopping() and not all(member.done for member in self._members):
                self._start_due()
                self._handle_events(CHECK_SECONDS, wakeup)
        finally:
            self._stop_all()

    def _start_due(self) -> None:
        now = time.monotonic()
        for member in self._members:
            if member.process is None and not member.done and now >= member.restart_at:
                self._start(member, now)

    def _start(self, member: _Member, now: float) -> None:
        ours, theirs = self._context.Pipe()
        function, arguments = self._work.target(member.place, theirs)
        process = self._context.Process(target=function, args=arguments, name=member.place)
        before = signal.pthread_sigmask(signal.SIG_BLOCK, self._blocked)
        try:
            with self._around_start():
                process.start()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)
        theirs.close()
        member.process = process
        member.channel = ours
        member.started = now

    def _handle_events(self, seconds: float, wakeup: Wakeup | None = None, *, stopping: bool = False) -> None:
        awaited: list[Connection | int] = [] if wakeup is None else [wakeup.readable]
        for member in self._members:
            awaited += [member.process.sentinel] if member.process else []
            awaited += [member.channel] if member.channel else []
        ready = wait(awaited, seconds)
        if wakeup is not None and wakeup.readable in ready:
            wakeup.wait(0)
        for member in self._members:
            self._receive(member)
            if member.process is not None and member.process.exitcode is not None:
                self._receive(member)  # messages sent since the first call
                self._handle_exit(member, member.process, stopping)

    def _receive(self, member: _Member) -> None:
        while member.channel is not None:
            try:
                if not member.channel.poll():
                    return
                message = member.channel.recv()
            except (EOFError, OSError):
                member.channel.close()
                member.channel = None
                return
            self._work.receive(member.place, message)

    def _handle_exit(self, member: _Member, process: BaseProcess, stopping: bool) -> None:
        process.join()
        if member.channel is not None:
            member.channel.close()
        member.process = None
        member.channel = None
        now = time.monotonic()
        member.short_runs = 0 if now - member.started > LONG_RUN_SECONDS else member.short_runs + 1
        pause = backoff.delay(member.short_runs or 1, *self._pauses)
        member.restart_at = now + pause
        again = self._work.handle_exit(ProcessExit(member.place, process.exitcode or 0, pause, stopping))
        member.done = not again

    def _stop_all(self) -> None:
        for member in self._members:
            if member.process is not None:
                with suppress(OSError):  # it has ended
                    self._work.ask_to_stop(member.process, member.channel)
        deadline = time.monotonic() + self._grace
        while alive := [member for member in self._members if member.process is not None]:
            left = deadline - time.monotonic()
            if left <= 0:
                self._kill(alive)
            with suppress(OutboxError):  # the first one is being raised already
                self._handle_events(min(CHECK_SECONDS, max(left, 0.0)), stopping=True)

    def _kill(self, members: Sequence[_Member]) -> None:
        for member in members:
            if member.process is not None and member.process.exitcode is None:
                self._work.report(member.place, f"did not finish within {self._grace:g} s; killing it")
                member.process.kill()
                member.process.join()

"""Run child processes: start them, restart them after a crash, and stop them together at the end.

The workers of the relay and the processes of a consumer differ in what they run, how they are asked to stop
and what their messages mean; `Work` describes that. The rest is the same for both, and is in this module.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection, wait
from multiprocessing.context import ForkContext, SpawnContext
from multiprocessing.process import BaseProcess
from typing import Final, Protocol

from outbox_connectors.errors import OutboxError
from outbox_connectors.service import backoff

CHECK_SECONDS: Final = 0.5
LONG_RUN_SECONDS: Final = 60.0


@dataclass(frozen=True, slots=True)
class ProcessExit:
    """How a process ended. If it is to be started again, that happens after `pause` seconds."""

    place: str
    code: int  # negative: the signal that ended it
    pause: float
    stopping: bool  # it was asked to stop


class Work(Protocol):
    """What the supervised processes run, and how their messages and exits are handled."""

    def target(self, place: str, channel: Connection) -> tuple[Callable[..., object], tuple[object, ...]]:
        """Return the function that a new process runs, and its arguments. Called before each start."""

    def ask_to_stop(self, process: BaseProcess, channel: Connection | None) -> None:
        """Ask a process to finish its current work and exit. `channel` is None if the process closed it."""

    def receive(self, place: str, message: object) -> None:
        """Handle a message from a process. Raise an OutboxError to stop all processes."""

    def handle_exit(self, ended: ProcessExit) -> bool:
        """Return whether to start the process again. Raise an OutboxError to stop all processes."""

    def report(self, place: str, text: str) -> None:
        """Print or log what the supervisor does with a process."""


class Wakeup(Protocol):
    """A file descriptor that ends a wait of the supervisor early."""

    @property
    def readable(self) -> int:
        """The file descriptor, which becomes readable when the supervisor should wake up."""

    def wait(self, seconds: float) -> bool:
        """Make the descriptor unreadable again. The supervisor passes 0 seconds, so this does not wait."""


@dataclass(slots=True)
class _Member:
    """The state of one supervised process, kept across restarts under the name `place`."""

    place: str
    process: BaseProcess | None = None
    channel: Connection | None = None  # the parent's end; None: the process has closed its own
    done: bool = False  # ended, and not to be started again
    started: float = 0.0
    short_runs: int = 0  # in a row, since a process here ran for LONG_RUN_SECONDS
    restart_at: float = 0.0


class Supervisor:
    """Run one process for each place, until all are done or the parent is asked to stop.

    A place is a name that stays the same when its process is restarted. Signals in `blocked` are blocked
    while a process starts, and remain blocked in it until it has set its handlers and unblocks them: an
    earlier signal would be lost or kill it. The processes have `grace` seconds to stop; those that take
    longer are killed. The pause before a restart grows from `first_pause` to `longest_pause` with each run of
    less than LONG_RUN_SECONDS. `clock` returns seconds, monotonic.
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
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._members = [_Member(place) for place in places]
        self._work = work
        self._context = context
        self._blocked = blocked
        self._grace = grace
        self._pauses = (first_pause, longest_pause)
        self._clock = clock

    def run(self, stopping: Callable[[], bool], wakeup: Wakeup | None = None) -> None:
        """Run until every process is done or `stopping` returns true, then stop those that are left.

        `stopping` is called every CHECK_SECONDS, and whenever `wakeup` becomes readable. Raises the first
        OutboxError that `work` raises, after all processes have ended.
        """
        try:
            while not stopping() and not all(member.done for member in self._members):
                self._start_due()
                self._handle_events(CHECK_SECONDS, wakeup)
        finally:
            self._stop_all()

    def _start_due(self) -> None:
        now = self._clock()
        for member in self._members:
            if member.process is None and not member.done and now >= member.restart_at:
                self._start(member, now)

    def _start(self, member: _Member, now: float) -> None:
        ours, theirs = self._context.Pipe()
        function, arguments = self._work.target(member.place, theirs)
        process = self._context.Process(target=function, args=arguments, name=member.place)
        before = signal.pthread_sigmask(signal.SIG_BLOCK, self._blocked)
        try:
            process.start()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)
        theirs.close()
        member.process, member.channel, member.started = process, ours, now

    def _handle_events(self, seconds: float, wakeup: Wakeup | None = None, *, stopping: bool = False) -> None:
        """Wait at most `seconds` for messages, exits and wake-ups, and handle them."""
        awaited: list[Connection | int] = [] if wakeup is None else [wakeup.readable]
        for member in self._members:
            awaited += [member.process.sentinel] if member.process else []
            awaited += [member.channel] if member.channel else []
        if wakeup is not None and wakeup.readable in wait(awaited, seconds):
            wakeup.wait(0)
        elif wakeup is None:
            wait(awaited, seconds)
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
        member.process, member.channel = None, None
        now = self._clock()
        member.short_runs = 0 if now - member.started > LONG_RUN_SECONDS else member.short_runs + 1
        pause = backoff.delay(member.short_runs or 1, *self._pauses)
        member.restart_at = now + pause
        again = self._work.handle_exit(ProcessExit(member.place, process.exitcode or 0, pause, stopping))
        member.done = not again

    def _stop_all(self) -> None:
        """Ask all processes to end and handle their last messages. Kill those that exceed the grace time."""
        for member in self._members:
            if member.process is not None:
                with suppress(OSError):  # it has ended
                    self._work.ask_to_stop(member.process, member.channel)
        deadline = self._clock() + self._grace
        while alive := [member for member in self._members if member.process is not None]:
            left = deadline - self._clock()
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

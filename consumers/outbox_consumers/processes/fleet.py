"""Start child processes, restart them when they exit, and stop them together."""

from __future__ import annotations

import asyncio
import logging
import multiprocessing
import os
import random
import signal
import socket
import sys
import threading
import time
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from typing import Final, Protocol, TypeAlias

from outbox_connectors.errors import OutboxError
from outbox_connectors.shared.service.health_port import Monitored, open_health_port
from outbox_connectors.shared.service.signals import STOP_SIGNALS, Stopping, require_posix, trace_crashes
from outbox_connectors.shared.service.supervisor import ProcessExit, Supervisor
from outbox_consumers.errors import ReadOnlyDatabase, Unreachable, UsageError
from outbox_consumers.processes.queued_logs import QueuedLogs

log = logging.getLogger("outbox_consumers")

Address: TypeAlias = tuple[str, int]  # where health and metrics are served: host and port

STOP_CHECK_SECONDS: Final = 0.2
EXIT_OVERDUE: Final = 70
EXIT_SECONDS: Final = 15.0  # after the grace period, to leave the group and close the connections
MIN_RESTART_PAUSE: Final = 0.2
MAX_RESTART_PAUSE: Final = 30.0


@dataclass(frozen=True, slots=True)
class Role:
    """The task of one process, such as running a consumer or a job worker."""

    run: Callable[[str], None]
    stop: Callable[[], None]
    shown: Monitored
    on_crash: Callable[[str], None] = lambda name: None  # gets the name of a process that has died


@dataclass(slots=True)
class _Place:
    role: Role
    listen: Address | None
    name: str = ""
    crashes: int = 0
    error: OutboxError | None = None  # that the process reported


class Fleet:
    """Runs and restarts child processes until the parent is asked to stop.

    With `listen`, the first child serves health and metrics on that port, and the others use the following
    ports. `grace` is the shutdown time-out in seconds.

    Children are forked, so the parent must not have an open connection or Kafka client. A child stops by
    itself if the parent exits.
    """

    def __init__(
        self,
        roles: Mapping[str, Role],
        grace: float,
        listen: Address | None = None,
    ) -> None:
        self._places = {
            place: _Place(role, (listen[0], listen[1] + number) if listen else None)
            for number, (place, role) in enumerate(roles.items())
        }
        self._run = f"{socket.gethostname()}/{uuid.uuid4().hex[:8]}"
        self._grace = grace
        self._count = 0
        self._logs = QueuedLogs()

    def run(self, stop: threading.Event) -> None:
        """Run the child processes until `stop` is set or SIGTERM or SIGINT arrives, then stop them.

        If a child fails with an OutboxError, that error is raised here. However, if a restarted child cannot
        use the database or the broker, it is restarted again later.
        """
        supervisor = Supervisor(
            list(self._places),
            self,
            multiprocessing.get_context("fork"),
            blocked=STOP_SIGNALS,  # until the child has its own handlers; the parent's would have no effect
            grace=self._grace,
            first_pause=MIN_RESTART_PAUSE,
            longest_pause=MAX_RESTART_PAUSE,
            around_start=self._logs.paused,
        )
        with Stopping(stop.set):
            supervisor.run(stop.is_set)

    def target(self, place: str, channel: Connection) -> tuple[Callable[..., object], tuple[object, ...]]:
        self._count += 1
        member = self._places[place]
        member.name = f"{self._run}/{place}.{self._count}"
        member.error = None
        return _run_child, (member.role, member.name, member.listen, os.getpid(), channel, self._logs)

    def ask_to_stop(self, process: BaseProcess, channel: Connection | None) -> None:
        process.terminate()

    def receive(self, place: str, message: object) -> None:
        assert isinstance(message, OutboxError)
        self._places[place].error = message

    def handle_exit(self, ended: ProcessExit) -> bool:
        """Return whether to restart a child that has exited. Fatal errors are raised (see `run`)."""
        member = self._places[ended.place]
        if ended.stopping:
            if ended.code != 0:
                _report_exit(member)
            return False

        error = member.error
        if error and not (isinstance(error, Unreachable | ReadOnlyDatabase) and member.crashes):
            raise type(error)(f"{ended.place} cannot work: {error.lines[0]}", choices=error.choices)

        member.crashes += 1
        _report_exit(member)
        outcome = f"cannot work: {error}" if error else f"exited with {_described(ended.code)}"
        log.error("%s %s; restarting in %.1f s", member.name, outcome, ended.pause)
        return True

    def report(self, place: str, text: str) -> None:
        log.error("%s %s", self._places[place].name, text)


def _report_exit(member: _Place) -> None:
    try:
        member.role.on_crash(member.name)
    except Exception as error:
        log.warning(
            "could not release the jobs of %s; they are freed when its lease expires: %s",
            member.name,
            " ".join(str(error).split()),
        )


def can_fork() -> bool:
    """Return whether a Fleet is safe on this operating system.

    On macOS, the system's libraries crash a forked child, for example when libpq looks for Kerberos tickets
    (psycopg #1136) or when a handler looks up proxy settings (bpo-33725). Spawning does not work either. An
    application cannot be pickled, and importing it again would lose any changes that the program made to it
    before `run`.
    """
    return sys.platform != "darwin"


def warn_of_single_worker(requested: int) -> None:
    """Warn that only one worker will run, because forking is not safe on this system."""
    if requested > 1:
        log.warning(
            "running one worker instead of %d, because forking is not safe on macOS; "
            "for more workers, start the program several times",
            requested,
        )


def require_supported_process() -> None:
    """Raise UsageError on Windows, or if threads are greenlets, as after gevent's `monkey.patch_all()`.

    The Kafka client would block all greenlets, and a busy handler would keep a worker from renewing its
    lease.
    """
    require_posix("consumers and workers")

    patched_by = threading.get_ident.__module__.partition(".")[0]
    if patched_by in ("gevent", "eventlet"):
        raise UsageError(
            f"{patched_by} has monkey-patched this process, but consumers and workers need real threads",
            remedy="run them in a separate process without monkey-patching",
        )


def run_role(role: Role, name: str, listen: Address | None) -> None:
    """Call `role.run` in this process, and meanwhile serve its health and metrics on `listen`, if set.

    Raises Unreachable if the port is in use.
    """
    with open_health_port(role.shown, *listen) if listen else nullcontext():
        role.run(name)


class Embeddable(Protocol):
    """An application that can run on threads."""

    async def run_async(self) -> None: ...

    def stop(self) -> None: ...


def run_on_threads(
    applications: Sequence[Embeddable], shown: Sequence[Monitored], grace: float, listen: Address | None
) -> None:
    """Run applications in this process, where `can_fork` is false. If one fails, the others are cancelled."""

    def stop() -> None:
        for application in applications:
            application.stop()

    async def run() -> None:
        await asyncio.gather(*(application.run_async() for application in applications))

    with stopping_within(grace, stop), ExitStack() as ports:
        if listen is not None:
            for port, monitored in enumerate(shown, listen[1]):
                ports.enter_context(open_health_port(monitored, listen[0], port))
        asyncio.run(run())


@contextmanager
def stopping_within(grace: float, stop: Callable[[], None]) -> Iterator[None]:
    """Call `stop` on a signal, and exit if the block does not end within `grace` plus EXIT_SECONDS.

    Exiting is the only way to stop a hung thread. PostgreSQL rolls back any uncommitted transaction.
    """
    ended = threading.Event()

    def on_signal() -> None:
        stop()
        if not ended.wait(grace + EXIT_SECONDS):
            log.error("shutdown timed out while waiting for a handler or a server; exiting")
            os._exit(EXIT_OVERDUE)

    try:
        with Stopping(on_signal):
            yield
    finally:
        ended.set()


def _run_child(
    role: Role, name: str, listen: Address | None, parent: int, channel: Connection, logs: QueuedLogs
) -> None:
    trace_crashes()
    random.seed()  # otherwise all children of one parent would draw the same delays
    stop_requested = threading.Event()

    def stopping() -> bool:
        return stop_requested.is_set() or os.getppid() != parent

    threading.Thread(target=_stop_when_requested, args=(stopping, role.stop), daemon=True).start()
    with logs.listening(), Stopping(stop_requested.set):
        signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)  # blocked by the supervisor at its start
        try:
            run_role(role, name, listen)
        except OutboxError as error:
            with suppress(OSError):  # the parent is gone
                channel.send(error)
            raise SystemExit(int(error.exit_code)) from None


def _stop_when_requested(stopping: Callable[[], bool], stop: Callable[[], None]) -> None:
    while not stopping():
        time.sleep(STOP_CHECK_SECONDS)
    stop()


def _described(code: int) -> str:
    if code >= 0:
        return f"exit code {code}"
    try:
        return signal.Signals(-code).name
    except ValueError:
        return f"signal {-code}"

"""Stop a loop on SIGTERM, SIGINT and SIGHUP, record a Ctrl-C, and print a stack trace after a crash."""

from __future__ import annotations

import _thread
import faulthandler
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from math import inf
from types import FrameType
from typing import Any, Final, Self

from outbox_connectors.errors import UsageError

# Windows lacks these signals, but any project that defines a consumer imports this module.
HAS_POSIX_SIGNALS: Final = hasattr(signal, "SIGHUP")
STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP) if HAS_POSIX_SIGNALS else ()
WAKE_SECONDS: Final = 1.0  # the longest that the main thread should sleep at a time: see Stopping
_REPEAT_SECONDS: Final = 0.001


def require_posix(program: str) -> None:
    """Raise UsageError on Windows. `program` is the name to show in the message."""
    if not HAS_POSIX_SIGNALS:
        raise UsageError(f"{program} cannot run on Windows", remedy="use WSL 2 or a Linux container")


class Stopping:
    """A context manager that makes SIGTERM, SIGINT and SIGHUP call `stop`, for an orderly shutdown.

    Without it, SIGINT raises KeyboardInterrupt. If that happens inside the Kafka client, the client drops
    records (confluent-kafka-python #729). SIGHUP would end the process silently when its terminal is closed.
    If SIGHUP is already ignored, as under nohup, it stays ignored.

    `stop` runs in a new thread. `received` is the name of the most recent signal. If the context manager is
    entered outside the main thread, it does nothing, and the application must handle signals itself.

    Inside the block, the main thread must avoid long blocking waits. If the kernel delivers a signal to
    another thread, Python does not run the handler until the main thread wakes up.
    """

    def __init__(self, stop: Callable[[], None]) -> None:
        self._stop = stop
        self.received = ""
        self._before: dict[signal.Signals, Any] = {}

    def __enter__(self) -> Self:
        if threading.current_thread() is threading.main_thread():
            for number in STOP_SIGNALS:
                if number is signal.SIGHUP and signal.getsignal(number) is signal.SIG_IGN:
                    continue
                self._before[number] = signal.signal(number, self._request_stop)
        return self

    def __exit__(self, *_: object) -> None:
        for number, handler in self._before.items():
            signal.signal(number, handler)

    def _request_stop(self, number: int, _: FrameType | None) -> None:
        self.received = signal.Signals(number).name
        # A handler runs between two bytecodes of the main thread, which may be inside Event.wait and hold the
        # lock that Event.set needs: calling it here could deadlock. Another thread can wait for the lock.
        _thread.start_new_thread(self._stop, ())


def wait_awake(event: threading.Event, seconds: float = inf) -> None:
    """Wait for `event` for up to `seconds`, waking every WAKE_SECONDS so that signal handlers can run."""
    deadline = time.monotonic() + seconds
    while not event.is_set() and (left := deadline - time.monotonic()) > 0:
        event.wait(min(left, WAKE_SECONDS))


def trace_crashes() -> None:
    """Print the Python stack of every thread to stderr when this process crashes.

    A crash is SIGSEGV, SIGBUS, SIGFPE, SIGILL or SIGABRT; the process still ends with that signal. Does
    nothing if faulthandler is already enabled or there is no stderr. A crash in a thread that librdkafka
    created prints nothing: those threads block all signals, so the kernel ends the process at once and leaves
    only the exit code and a core dump.
    """
    if not faulthandler.is_enabled():
        with suppress(RuntimeError, OSError, ValueError):  # no stderr, or one without a file descriptor
            faulthandler.enable(sys.stderr)


class Interruption:
    """Records a Ctrl-C, even if another exception replaces its KeyboardInterrupt.

    If Ctrl-C interrupts a query, the cleanup may fail with "another command is already in progress". The
    command line therefore checks for the signal before it prints an error.
    """

    def __init__(self) -> None:
        self.received = False
        self._main = 0

    def watch(self) -> None:
        """Install a SIGINT handler that records the signal and raises KeyboardInterrupt.

        Does nothing if the process ignores SIGINT, as a shell's background jobs do.
        """
        if signal.getsignal(signal.SIGINT) is not signal.SIG_IGN:
            self._main = _thread.get_ident()
            signal.signal(signal.SIGINT, self._on_signal)
            sys.unraisablehook = self._unraisable

    def ignore_from_now(self) -> None:
        """Ignore SIGINT from now on, so that a finished command can shut down without interruption."""
        signal.signal(signal.SIGINT, signal.SIG_IGN)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        self.received = True
        if frame is not None and frame.f_code is Interruption._unraisable.__code__:
            _thread.start_new_thread(self._repeat, ())  # an exception raised there is only printed
        else:
            raise KeyboardInterrupt

    def _unraisable(self, unraisable: sys.UnraisableHookArgs) -> None:
        """Send SIGINT again if Python discarded its KeyboardInterrupt, as it does inside a destructor."""
        if issubclass(unraisable.exc_type, KeyboardInterrupt):
            _thread.start_new_thread(self._repeat, ())
        else:
            sys.__unraisablehook__(unraisable)

    def _repeat(self) -> None:
        time.sleep(_REPEAT_SECONDS)
        signal.pthread_kill(self._main, signal.SIGINT)

"""Stop a loop on SIGTERM, SIGINT and SIGHUP, and print a stack trace when a process crashes."""

from __future__ import annotations

import _thread
import faulthandler
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import Any, Final, Self

STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)


class Stopping:
    """A context manager that makes SIGTERM, SIGINT and SIGHUP call `stop`, for an orderly shutdown.

    Without it, SIGINT raises KeyboardInterrupt. If that happens inside the Kafka client, the client drops
    records (confluent-kafka-python #729). SIGHUP would end the process silently when its terminal is closed.
    If SIGHUP is already ignored, as under nohup, it stays ignored.

    `stop` runs in a new thread. `received` is the name of the most recent signal. If the context manager is
    entered outside the main thread, it does nothing, and the application must handle signals itself.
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
                self._before[number] = signal.signal(number, self._received)
        return self

    def __exit__(self, *_: object) -> None:
        for number, handler in self._before.items():
            signal.signal(number, handler)

    def _received(self, number: int, _: FrameType | None) -> None:
        self.received = signal.Signals(number).name
        # A handler runs between two bytecodes of the main thread, which may be inside Event.wait and hold the
        # lock that Event.set needs: calling it here could deadlock. Another thread can wait for the lock.
        _thread.start_new_thread(self._stop, ())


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

"""Record a Ctrl-C, even if another exception replaces its KeyboardInterrupt.

A KeyboardInterrupt can be raised between any two bytecodes. If it interrupts a query, the clean-up that
follows may fail with another error ("another command is already in progress"), which replaces the
KeyboardInterrupt. So the signal itself is recorded, and the command line checks for it before it prints an
error.
"""

from __future__ import annotations

import _thread
import signal
import sys
import time
from types import FrameType

PROBLEM = "interrupted; completed steps are kept"
REMEDY = "run the command again to continue"
_REPEAT_SECONDS = 0.001


class Interruption:
    """Records whether the user pressed Ctrl-C."""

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
        """Ignore SIGINT from now on: the result is final, and the shutdown must not be interrupted."""
        signal.signal(signal.SIGINT, signal.SIG_IGN)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        self.received = True
        if frame is not None and frame.f_code is Interruption._unraisable.__code__:
            _thread.start_new_thread(self._repeat, ())  # an exception raised there is only printed
        else:
            raise KeyboardInterrupt

    def _unraisable(self, found: sys.UnraisableHookArgs) -> None:
        """Send SIGINT again if Python discarded its KeyboardInterrupt, as it does inside a destructor."""
        if issubclass(found.exc_type, KeyboardInterrupt):
            _thread.start_new_thread(self._repeat, ())
        else:
            sys.__unraisablehook__(found)

    def _repeat(self) -> None:
        time.sleep(_REPEAT_SECONDS)
        signal.pthread_kill(self._main, signal.SIGINT)

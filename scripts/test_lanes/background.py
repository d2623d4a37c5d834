"""A step that runs in parallel with the lanes. It is not a pytest run, so it has no report."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from types import TracebackType


class BackgroundStep:
    """A program that runs in the background. Leaving the block kills it if it is still running."""

    def __init__(self, command: Sequence[str], log: Path) -> None:
        self._command = command
        self._program = " ".join(command)
        self._log = log

    def __enter__(self) -> BackgroundStep:
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                self._command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._process.poll() is None:
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()

    def finish(self, say: Callable[[str], None]) -> int:
        """Wait until the program ends, show its output, and return 0 if it succeeded, else 1."""
        failed = self._process.wait() != 0
        say(f"\n== {self._program}\n{self._log.read_text('utf-8', 'replace').rstrip()}")
        if failed:
            say(f"== failed: {self._program}")
        return int(failed)

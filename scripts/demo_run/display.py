"""What the demo shows while it runs: a line for each stage, and one line of progress below them."""

from __future__ import annotations

import time
from typing import TextIO


class Display:
    """Prints lines with the seconds since its creation."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._started = time.monotonic()
        self._progress_width = 0

    def show_stage(self, text: str) -> None:
        """Print a line that stays."""
        self.clear_progress()
        print(self._with_time(text), file=self._stream, flush=True)

    def show_progress(self, text: str) -> None:
        """Replace the line of progress. Does nothing unless the stream is a terminal."""
        if self._stream.isatty():
            line = self._with_time(text).ljust(self._progress_width)
            print(f"\r{line}", end="", file=self._stream, flush=True)
            self._progress_width = len(line)

    def clear_progress(self) -> None:
        """Remove the line of progress, so that something else can be printed."""
        if self._progress_width:
            print(f"\r{' ' * self._progress_width}\r", end="", file=self._stream)
            self._progress_width = 0

    def _with_time(self, text: str) -> str:
        return f"{time.monotonic() - self._started:5.0f} s  {text}"

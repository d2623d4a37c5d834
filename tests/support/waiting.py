"""Waiting for what a test expects: for a condition, never for a time.

One patience for every test. It says when to give up, not how fast a thing must be, and costs nothing where a
test passes: so it is long enough for a machine that does ten other things.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TypeVar

Seen = TypeVar("Seen")

PATIENCE_SECONDS = 240.0


def until(look: Callable[[], Seen], what: str = "it", *, pause_seconds: float | None = None) -> Seen:
    """Call `look` until it returns something true, and return that; fail after `PATIENCE_SECONDS`.

    Without `pause_seconds`, the pause grows with the time waited, because looking takes CPU time too.
    """
    began = time.monotonic()
    while not (seen := look()):
        waited = time.monotonic() - began
        assert waited < PATIENCE_SECONDS, f"waited too long: {what} did not happen; last seen: {seen!r}"
        time.sleep(min(0.05 + waited / 8, 0.5) if pause_seconds is None else pause_seconds)
    return seen


def until_count(count: Callable[[], int], wanted: int, what: str, *, pause_seconds: float = 0.5) -> None:
    """Call `count` until it returns at least `wanted`; fail if it does not rise for `PATIENCE_SECONDS`.

    Use this for a backlog, which takes as long as its size and the speed of the machine demand.
    """
    highest, rose_at = 0, time.monotonic()
    while (counted := count()) < wanted:
        if counted > highest:
            highest, rose_at = counted, time.monotonic()
        assert time.monotonic() - rose_at < PATIENCE_SECONDS, f"stalled at {counted:,} of {wanted:,} {what}"
        time.sleep(pause_seconds)

"""Parse durations and sizes: `7 days`, `1h 30m`, `64MB`."""

from __future__ import annotations

import re
from collections.abc import Sequence
from datetime import timedelta
from typing import Final

_SECONDS: Final = {
    "ms": 0.001,
    "s": 1,
    "sec": 1,
    "second": 1,
    "m": 60,
    "min": 60,
    "minute": 60,
    "h": 3600,
    "hour": 3600,
    "d": 86400,
    "day": 86400,
    "w": 604800,
    "week": 604800,
}
_BYTES: Final = {"b": 1} | {
    unit: base**power
    for power, letter in enumerate("kmgt", start=1)
    for unit, base in ((f"{letter}b", 1000), (f"{letter}ib", 1024))
}
_PART = re.compile(r"\s*(\d+(?:\.\d+)?)\s*([a-z]+)\s*", re.IGNORECASE)


class AmbiguousDuration(ValueError):
    """A duration with the unit `M`, which can mean minutes or months."""

    problem: Final = "is ambiguous, because M can mean months or minutes"
    remedy: Final = "write a month as 30 days, and a minute as 1m"

    def __str__(self) -> str:
        return f"{self.args[0]!r} {self.problem} ({self.remedy})"


def duration(text: str) -> timedelta:
    """Parse a duration such as `30s`, `7 days`, `1h 30m` or `250ms`.

    Raises ValueError for invalid input, including a number without a unit, and AmbiguousDuration for `1M`.
    """
    rest = text
    total = 0.0
    while rest:
        part = _PART.match(rest)
        if part and part[2] == "M":
            raise AmbiguousDuration(text)
        word = part[2].lower() if part else ""
        unit = _SECONDS.get(word) or _SECONDS.get(word.removesuffix("s"))
        if part is None or unit is None:
            raise ValueError(f"not a duration: {text!r}")
        total += float(part[1]) * unit
        rest = rest[part.end() :]
    if not text.strip():
        raise ValueError("an empty duration")
    try:
        return timedelta(seconds=total)
    except OverflowError:
        raise ValueError(f"too long: {text!r}") from None


def size(text: str) -> int:
    """Parse a size such as `64MB` (decimal) or `1GiB` (binary) into bytes, or raise ValueError."""
    part = _PART.fullmatch(text)
    unit = _BYTES.get(part[2].lower()) if part else None
    if part is None or unit is None:
        raise ValueError(f"not a size: {text!r}")
    try:
        return int(float(part[1]) * unit)
    except OverflowError:
        raise ValueError(f"too large: {text!r}") from None


def some_of(names: Sequence[str], shown: int = 3) -> str:
    """List the first names, and count the others: `a, b, c and 4 more`."""
    more = len(names) - shown
    return ", ".join(names[:shown]) + (f" and {more} more" if more > 0 else "")

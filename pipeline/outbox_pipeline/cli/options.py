"""Options and types of values that several commands share."""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, Final

import click

from outbox_connectors.errors import UsageError
from outbox_pipeline.cli import output


class FiniteRange(click.FloatRange):
    """A FloatRange that rejects infinity and NaN. NaN would otherwise pass every bounds check."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        number: float = super().convert(value, param, ctx)
        if not math.isfinite(number):
            self.fail(f"{number} is not a finite number", param, ctx)
        return number


def moment(text: str, option: str = "--since") -> datetime:
    """Parse an ISO 8601 time and convert it to UTC. A time without an offset is assumed to be in UTC.

    Raises UsageError if `text` is invalid.
    """
    try:
        found = datetime.fromisoformat(text)
        return found.astimezone(UTC) if found.tzinfo else found.replace(tzinfo=UTC)
    except (ValueError, OverflowError):
        raise UsageError(f"{option} {text}: not an ISO 8601 time", remedy="write 2026-01-31T12:00Z") from None


PAGE_SIZE: Final = 100

after_option = click.option("--after", metavar="CURSOR", help="Continue after the entry with this cursor.")


def cursor_numbers(text: str, count: int) -> list[int]:
    """Parse a cursor, which is `count` numbers joined by hyphens. Raises UsageError."""
    if not re.fullmatch("-".join(["[0-9]{1,17}"] * count), text):
        raise UsageError(f"--after {text}: not a cursor", remedy="copy it from the previous page")
    return [int(number) for number in text.split("-")]


def print_page(
    read: Callable[[int], list[dict[str, Any]]],
    show: Callable[[list[dict[str, Any]]], None],
    size: int | None,
) -> None:
    """Fetch one page of entries with `read(limit)` and print it with `show`.

    If there are more entries, prints the --after cursor for the next page on stderr.
    """
    size = size or PAGE_SIZE
    found = read(size + 1)
    show(found[:size])
    if len(found) > size:
        output.progress(f"there are more: repeat the command with --after {found[size - 1]['cursor']}")

"""Options and parameter types that several commands share."""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, Final

import click

from outbox_connectors.errors import UsageError
from outbox_pipeline.cli import output
from outbox_pipeline.cli.output import CommandResult, Line

PAGE_SIZE: Final = 100

Entries = list[dict[str, Any]]


class FiniteRange(click.FloatRange):
    """A FloatRange that rejects infinity and NaN. NaN would otherwise pass every bounds check."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        number: float = super().convert(value, param, ctx)
        if not math.isfinite(number):
            self.fail(f"{number} is not a finite number", param, ctx)
        return number


def moment(text: str | None, option: str = "--since") -> datetime | None:
    """Parse an ISO 8601 time and convert it to UTC. A time without an offset is assumed to be in UTC."""
    if text is None:
        return None
    try:
        if text.isdecimal() and len(text) > len("20260131"):  # Python reads some Unix times as dates
            raise ValueError(text)
        parsed = datetime.fromisoformat(text)
        return parsed.astimezone(UTC) if parsed.tzinfo else parsed.replace(tzinfo=UTC)
    except (ValueError, OverflowError):
        raise UsageError(
            f"{option} {text}: not an ISO 8601 time", remedy="use a value such as 2026-01-31T12:00Z"
        ) from None


def dry_run_option(
    text: str = "Show what would be done and change nothing.",
) -> Callable[[Callable[..., CommandResult]], Callable[..., CommandResult]]:
    """Return the option --dry-run, with `text` as its help."""
    return click.option("--dry-run", is_flag=True, help=text)


since_option = click.option(
    "--since", metavar="TIME", help="Select only events that occurred at or after this time (ISO 8601)."
)
moved_option = click.option(
    "--moved",
    is_flag=True,
    help="Confirm that this database replaces the pipeline's original database, after a move, restore or "
    "major upgrade. Never use this option on a copy, because the copy would take over the pipeline "
    "from the original.",
)
log_format_option = click.option(
    "--log-format",
    type=click.Choice(["text", "json"]),
    default="text",
    show_default=True,
    expose_value=False,
    callback=lambda context, parameter, form: output.set_log_format(form),
    help="Log as text, or as one JSON object per line on stderr.",
)
yes_option = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
all_findings_option = click.option(
    "--all",
    "everything",
    is_flag=True,
    help="Also report harmless differences from this project's record format and connector settings.",
)
after_option = click.option(
    "--after", metavar="CURSOR", help="Start the list after the entry that this cursor identifies."
)


def cursor_numbers(text: str, count: int) -> list[int]:
    """Parse a cursor, which is `count` numbers joined by hyphens. Raises UsageError."""
    if not re.fullmatch("-".join(["[0-9]{1,17}"] * count), text):
        raise UsageError(f"--after {text}: not a cursor", remedy="copy it from the previous page")
    return [int(number) for number in text.split("-")]


def read_page(read: Callable[[int], Entries], size: int | None) -> tuple[Entries, list[Line]]:
    """Fetch one page with `read(limit)`. Return its entries, and a note if there is a next page."""
    size = size or PAGE_SIZE
    entries = read(size + 1)  # the extra entry shows whether there is a next page
    if len(entries) <= size:
        return entries, []
    more = f"there are more entries: repeat the command with --after {entries[size - 1]['cursor']}"
    return entries[:size], [output.hint(more)]

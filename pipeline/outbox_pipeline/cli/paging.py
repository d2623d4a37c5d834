"""Paginate long lists with `--max` (the page size) and `--after` (the cursor to continue from)."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, Final

import click

from outbox_connectors.errors import UsageError
from outbox_pipeline.cli import output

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

"""Print the output of `outboxctl`: results on stdout, progress and hints on stderr.

All text is escaped here, so callers can safely pass untrusted input. Messages are also truncated at 8 kB.
"""

from __future__ import annotations

import os
import shutil
import sys
import textwrap
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import click

from outbox_connectors.shared.text.escaping import escaped, excerpt, json_text


def json_document(document: Mapping[str, Any] | Sequence[Any]) -> None:
    """Print one JSON document on stdout."""
    click.echo(json_text(document, indent=2))


def json_array(documents: Iterable[Mapping[str, Any]]) -> None:
    """Print one JSON array on stdout, keeping only one element in memory at a time."""
    opening = "["
    for document in documents:
        click.echo(f"{opening}\n{textwrap.indent(json_text(document, indent=2), '  ')}", nl=False)
        opening = ","
    click.echo("[]" if opening == "[" else "\n]")


def line(text: str = "") -> None:
    """Print one line of a result on stdout."""
    click.echo(escaped(text))


def lines(text: str) -> None:
    """Print trusted multi-line text, such as generated SQL or YAML, on stdout."""
    for one in text.split("\n"):
        line(one)


def labelled(label: str, text: str, *, colour: str, bold: bool | None = None) -> None:
    """Print `label` in colour, followed by `text` on the same line."""
    click.echo(click.style(escaped(label), fg=colour, bold=bold) + excerpt(text))


def progress(text: str) -> None:
    """Print progress on stderr."""
    click.echo(excerpt(text), err=True)


def warning(text: str) -> None:
    """Print a warning on stderr. The command continues."""
    click.echo(click.style("warning: ", fg="yellow") + excerpt(text), err=True)


def error(text: str) -> None:
    """Print an error on stderr, in one line."""
    one_line = " ".join(text.split())
    click.echo(click.style("error: ", fg="red") + excerpt(one_line), err=True)


def width() -> int | None:
    """Return the output width in columns, or None if stdout is not a terminal and $COLUMNS is unset."""
    if sys.stdout.isatty() or "COLUMNS" in os.environ:
        return shutil.get_terminal_size().columns
    return None


def table(rows: Sequence[Sequence[str]], header: Sequence[str]) -> None:
    """Print rows under a header, columns aligned, on stdout."""
    rows = [[excerpt(cell) for cell in row] for row in rows]
    widths = [max(len(row[i]) for row in [header, *rows]) for i in range(len(header))]
    style = click.style if sys.stdout.isatty() else (lambda text, **_: text)
    click.echo(style("  ".join(h.ljust(w) for h, w in zip(header, widths, strict=True)).rstrip(), bold=True))
    for row in rows:
        click.echo("  ".join(cell.ljust(w) for cell, w in zip(row, widths, strict=True)).rstrip())

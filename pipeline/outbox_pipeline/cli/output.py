"""Command results and all printing. Results go to stdout, and everything else goes to stderr.

All text is escaped here, so callers can safely pass untrusted input. A line is never cut,
because it may contain a command, so callers shorten long values with `excerpt`.
"""

from __future__ import annotations

import logging
import os
import shutil
import sys
import textwrap
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

import click

from outbox_connectors.errors import ExitCode, OutboxError
from outbox_connectors.findings import Finding, Severity
from outbox_connectors.shared.text.escaping import (
    error_lines,
    escaped,
    excerpt,
    json_text,
    unwrap_lines,
    whole,
)
from outbox_connectors.shared.text.formatting import RunningTotal
from outbox_pipeline.cli import json_log

PRECEDENCE: Final = (
    ExitCode.USAGE,
    ExitCode.CRITICAL,
    ExitCode.UNREACHABLE,
    ExitCode.REFUSED,
    ExitCode.FAILED,
    ExitCode.WARNING,
    ExitCode.DIFFERENT,
    ExitCode.OK,
)
_ERRORS: Final = (ExitCode.FAILED, ExitCode.USAGE, ExitCode.UNREACHABLE, ExitCode.REFUSED)
_EXIT_CODES: Final = {
    Severity.OK: ExitCode.OK,
    Severity.WARNING: ExitCode.WARNING,
    Severity.CRITICAL: ExitCode.CRITICAL,
}


@dataclass(frozen=True, slots=True)
class Line:
    """A line of output, with an optional highlighted label and a choice of stdout or stderr."""

    text: str
    label: str = ""
    colour: str | None = None
    bold: bool | None = None
    stderr: bool = False


Lines = Iterable[str | Line]


@dataclass(frozen=True, slots=True)
class CommandResult:
    """The return value of a command. `document` is printed with --json, and `lines` otherwise.

    Add every printed finding to `findings` or `advice`, because the exit code is computed from these fields.
    """

    document: object  # None prints nothing; an iterator is streamed as a JSON array
    lines: Lines | None = None  # None prints the document even without --json
    outcome: int = ExitCode.OK  # the exit code if there are no findings
    notes: Iterable[Line] = ()  # printed after the document or the lines
    streamed: bool = False  # one of many results, so the document is printed on one line
    findings: Sequence[Finding] = ()
    advice: Sequence[Finding] = ()  # findings that affect the exit code only if they are critical

    @property
    def exit_code(self) -> int:
        """The exit code of the command.

        If the command failed, the error determines the code. Otherwise the outcome and the findings are
        mapped to exit codes, and the code with the highest precedence is used.
        """
        if self.outcome in _ERRORS:
            return self.outcome

        critical_advice = [finding for finding in self.advice if finding.severity is Severity.CRITICAL]
        codes = [_EXIT_CODES[finding.severity] for finding in (*self.findings, *critical_advice)]
        return most_important([self.outcome, *codes])


NOTHING: Final = CommandResult(None, ())
TOTAL_SECONDS: Final = 60.0  # minimum interval between running totals when stderr is not a terminal
_LEVELS: Final = {"warning: ": logging.WARNING, "error: ": logging.ERROR}


@dataclass(slots=True)
class _Stream:
    json_log: bool = False
    total_printed_at: float | None = None  # set while the last line is a running total


_stream: Final = _Stream()


def begin() -> None:
    """Reset the output settings left by an earlier command in this process."""
    _stream.json_log = False
    _stream.total_printed_at = None


def set_log_format(form: str) -> None:
    """Set the log format. With `json`, all further lines, including errors, go to stderr as JSON."""
    _stream.json_log = form == "json"
    if _stream.json_log:  # libraries, such as psycopg, log their warnings themselves
        handler = logging.StreamHandler(sys.stderr)
        handler.setFormatter(json_log.JsonLines())
        logging.basicConfig(handlers=[handler])


def logs_json() -> bool:
    """Return whether the command was given `--log-format json`."""
    return _stream.json_log


def log(level: int, text: str, **fields: object) -> None:
    """Print a line of the JSON log."""
    click.echo(json_log.line(level, whole(text), **fields), err=True)


def show(result: CommandResult, *, as_json: bool) -> None:
    """Print a result and then its notes. The result is JSON if `as_json` is set or `lines` is None."""
    _end_total()
    if result.lines is not None and not as_json:
        _print(result.lines)
    elif isinstance(result.document, Iterator):
        opening = "["
        for document in result.document:
            click.echo(f"{opening}\n{textwrap.indent(json_text(document, indent=2), '  ')}", nl=False)
            opening = ","
        click.echo("[]" if opening == "[" else "\n]")
    elif result.document is not None:
        click.echo(json_text(result.document, indent=None if result.streamed else 2))
    _print(result.notes)


def print_records(lines: Iterable[str]) -> None:
    """Print lines of data on stdout with a single write."""
    click.echo("\n".join(map(escaped, lines)))


def _print(lines: Lines) -> None:
    """Escape and print lines. In JSON log mode, each line's label determines its log level."""
    for line in lines:
        _end_total()
        if _stream.json_log:
            text = line if isinstance(line, str) else line.label + line.text
            label = next((label for label in _LEVELS if text.startswith(label)), "")
            log(_LEVELS.get(label, logging.INFO), text.removeprefix(label))
        elif isinstance(line, str):
            click.echo(escaped(line))
        else:
            label = line.label and click.style(escaped(line.label), fg=line.colour, bold=line.bold)
            click.echo(label + whole(line.text), err=line.stderr)


def failure(error: OutboxError) -> CommandResult:
    """Return the result of a command that raised `error`."""
    remedy = "\n".join(error.choices) or error.remedy
    details = {"problem": error.problem, "where": error.where, "remedy": remedy}
    document = {"error": details, "exit_code": int(error.exit_code)}
    first, *choices = error_lines(error)
    return CommandResult(document, (), error.exit_code, [error_line(first), *map(hint, choices)])


def most_important(codes: Iterable[int]) -> int:
    """Return the exit code that ranks highest in PRECEDENCE."""
    return min(codes, key=PRECEDENCE.index, default=ExitCode.OK)


def hint(text: str) -> Line:
    """Return a line for stderr."""
    return Line(text, stderr=True)


def warning_line(text: str) -> Line:
    """Return a warning for stderr."""
    return Line(text, "warning: ", "yellow", stderr=True)


def error_line(text: str) -> Line:
    """Return an error for stderr."""
    return Line(unwrap_lines(text), "error: ", "red", stderr=True)


def print_progress(text: str) -> None:
    """Print progress on stderr now.

    On a terminal, each RunningTotal overwrites the previous one. If stderr is not a terminal, consecutive
    totals are limited to one every TOTAL_SECONDS.
    """
    if not isinstance(text, RunningTotal):
        _print([hint(text)])
        return

    now, last_printed_at = time.monotonic(), _stream.total_printed_at
    if sys.stderr.isatty():
        click.echo(f"\r{excerpt(text)}", nl=False, err=True)
    elif last_printed_at is None or now - last_printed_at >= TOTAL_SECONDS:
        _print([hint(text)])
    else:
        return
    _stream.total_printed_at = now


def _end_total() -> None:
    """End the line of a running total on a terminal, so that the next output starts on a new line."""
    if _stream.total_printed_at is not None and sys.stderr.isatty():
        click.echo(err=True)
    _stream.total_printed_at = None


def print_warning(text: str) -> None:
    """Print a warning now."""
    _print([warning_line(text)])


def width() -> int | None:
    """Return the output width in columns, or None if stdout is not a terminal and $COLUMNS is unset."""
    if sys.stdout.isatty() or "COLUMNS" in os.environ:
        return shutil.get_terminal_size().columns
    return None


def table(rows: Iterable[Sequence[str]], header: Sequence[str]) -> Lines:
    """Align rows under a header."""
    cells = [header]
    for row in rows:
        cells.append([excerpt(cell) for cell in row])

    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    title, *body = ("  ".join(map(str.ljust, row, widths)).rstrip() for row in cells)
    return [Line("", title, bold=True), *body]

"""Make untrusted text safe for terminals and logs. All output goes through this module."""

from __future__ import annotations

import json
import logging
import re
import traceback
from collections.abc import Callable
from types import TracebackType
from typing import Final

from outbox_connectors.errors import OutboxError
from outbox_connectors.shared.text.shell import MAX_COMMAND_BYTES, Command, Sentence

MAX_LOGGED_BYTES: Final = 8000
_MAX_STEP_BYTES: Final = MAX_COMMAND_BYTES + 3000  # with its advice
_MAX_LINE_BYTES: Final = _MAX_STEP_BYTES + 2 * MAX_LOGGED_BYTES  # with a problem and its place
_BEYOND_ASCII = re.compile(r"[^\x00-\x7e]")


def escaped(text: str) -> str:
    """Return `text` as a single line with all non-printable characters escaped.

    This covers control characters, line separators, bidirectional marks and lone surrogates. Letters of any
    script are preserved. Backslashes are preserved too, so the function is idempotent.
    """
    if text.isprintable():
        return text
    return text.translate({ord(char): ascii(char)[1:-1] for char in set(text) if not char.isprintable()})


def excerpt(text: str, limit: int = MAX_LOGGED_BYTES) -> str:
    """Escape `text` and shorten it to at most `limit` bytes by removing the middle.

    Use this for a value, such as a name or a server's error. Text that may contain a command needs `whole`.
    """
    start = escaped(text[: limit + 1]).encode()
    if len(start) <= limit:
        return start.decode()
    note = f" [cut from {len(text):,} characters] ".encode()
    end = escaped(text[-limit:]).encode()[-(limit // 8) :]
    return (start[: limit - len(note) - len(end)] + note + end).decode(errors="ignore")


def whole(text: str, limit: int = _MAX_LINE_BYTES) -> str:
    """Escape text that may contain a command. It is never cut, but left out if it is far too long.

    A part of a command can do something else than the whole, and a name in it can lose its quotes.
    """
    if len(text) > limit or len((shown := escaped(text)).encode()) > limit:
        return f"[{len(text):,} characters omitted]"
    return shown


def error_lines(error: OutboxError) -> list[str]:
    """Return `error.lines`, escaped. The problem and its place are shortened, but not the remedies."""
    return OutboxError(
        excerpt(unwrap_lines(error.problem)),
        where=excerpt(unwrap_lines(error.where)),
        remedy=whole(unwrap_lines(error.remedy), _MAX_STEP_BYTES),
        choices=[whole(choice, _MAX_STEP_BYTES) for choice in error.choices],
    ).lines


def unwrap_lines(text: str) -> str:
    """Join the lines of a message. Spaces within a line are kept, because they may be in a quoted name."""
    return " ".join(filter(None, map(str.strip, text.splitlines())))


def json_text(document: object, *, indent: int | None = None) -> str:
    """Serialize `document` to JSON, using lossless JSON escapes for all non-printable characters."""
    text = json.dumps(document, indent=indent, ensure_ascii=False, default=str)
    return _BEYOND_ASCII.sub(_json_character, text)


def _json_character(match: re.Match[str]) -> str:
    return match[0] if match[0].isprintable() else json.dumps(match[0])[1:-1]


def escape_log_record(record: logging.LogRecord) -> bool:
    """Escape and shorten a log record's message and traceback.

    An argument that is a command, a `Sentence` or an `OutboxError` keeps its commands whole.
    """
    try:
        message = record.getMessage()
        safe = _with_whole_commands(record) or excerpt(message)
    except Exception:  # a filter must not raise; the handler reports this when it formats the record
        return True
    if safe != message:
        record.msg = "%s"
        record.args = (Sentence((safe,)),)  # so that a second filter does not shorten it again

    if record.exc_info and (error := record.exc_info[1]) is not None and not record.exc_text:
        has_remedy = isinstance(error, OutboxError) and bool(error.remedy or error.choices)
        record.exc_text = traceback_text(error, record.exc_info[2], whole if has_remedy else excerpt)
    return True


def _with_whole_commands(record: logging.LogRecord) -> str | None:
    """Return the message with only its other arguments shortened, or None if no argument has commands."""
    arguments = record.args if isinstance(record.args, tuple) else ()
    if not any(isinstance(one, Command | Sentence | OutboxError) for one in arguments):
        return None
    return escaped(str(record.msg) % tuple(map(_shown, arguments)))


def _shown(argument: object) -> object:
    if isinstance(argument, OutboxError):
        return "\n".join(error_lines(argument))
    if isinstance(argument, Command | Sentence):
        return whole(str(argument), _MAX_STEP_BYTES)
    return argument if len(str(argument)) <= MAX_LOGGED_BYTES else excerpt(str(argument))


def traceback_text(error: BaseException, trace: TracebackType | None, shorten: Callable[[str], str]) -> str:
    """Format a traceback with each exception message on a single, shortened line.

    Every line is indented, so that it cannot be mistaken for a log entry.
    """
    lines: list[str] = []
    for part in traceback.format_exception(type(error), error, trace):
        is_frame = part.lstrip(" |").startswith('File "')
        lines += part.splitlines() if is_frame else [part.strip("\n")]
    return "\n".join(f"  {shorten(line)}" for line in lines)

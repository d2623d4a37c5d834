"""Make untrusted text safe for terminals and logs. All output goes through this module."""

from __future__ import annotations

import json
import logging
import re
import traceback
from types import TracebackType
from typing import Final

MAX_LOGGED_BYTES: Final = 8000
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

    The end is kept because error messages end with the remedy.
    """
    start = escaped(text[: limit + 1]).encode()
    if len(start) <= limit:
        return start.decode()
    note = f" [cut from {len(text):,} characters] ".encode()
    end = escaped(text[-limit:]).encode()[-(limit // 8) :]
    return (start[: limit - len(note) - len(end)] + note + end).decode(errors="ignore")


def json_text(document: object, *, indent: int | None = None) -> str:
    """Serialize `document` to JSON, using lossless JSON escapes for all non-printable characters."""
    text = json.dumps(document, indent=indent, ensure_ascii=False, default=str)
    return _BEYOND_ASCII.sub(_json_character, text)


def _json_character(match: re.Match[str]) -> str:
    return match[0] if match[0].isprintable() else json.dumps(match[0])[1:-1]


def escape_log_record(record: logging.LogRecord) -> bool:
    """Escape and truncate a log record's message and traceback."""
    try:
        message = record.getMessage()
    except Exception:  # a filter must not raise; the handler reports this when it formats the record
        return True
    if (safe := excerpt(message)) != message:
        record.msg = safe
        record.args = ()
    if record.exc_info and record.exc_info[1] is not None and not record.exc_text:
        record.exc_text = traceback_text(record.exc_info[1], record.exc_info[2])
    return True


def traceback_text(error: BaseException, trace: TracebackType | None, limit: int = MAX_LOGGED_BYTES) -> str:
    """Format a traceback with each exception message on a single line of at most `limit` bytes.

    Every line is indented, so that it cannot be mistaken for a log entry.
    """
    lines: list[str] = []
    for part in traceback.format_exception(type(error), error, trace):
        is_frame = part.lstrip(" |").startswith('File "')
        lines += part.splitlines() if is_frame else [part.strip("\n")]
    return "\n".join(f"  {excerpt(line, limit)}" for line in lines)

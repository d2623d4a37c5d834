"""Keep the content of an event from forging log lines, controlling a terminal or flooding the log."""

from __future__ import annotations

import logging
import traceback

from outbox_connectors.shared.text.escaping import excerpt


def escape_log_record(record: logging.LogRecord) -> bool:
    """Escape and truncate a log record's message and traceback."""
    try:
        message = record.getMessage()
    except Exception:  # a filter must not raise; the handler reports this when it formats the record
        return True
    if (safe := excerpt(message)) != message:
        record.msg, record.args = safe, ()
    if record.exc_info and record.exc_info[1] is not None and not record.exc_text:
        record.exc_text = _traceback_text(record.exc_info[1])
    return True


def _traceback_text(error: BaseException) -> str:
    """Format a traceback with each exception message on a single line.

    Every line is indented, so that it cannot be mistaken for a log entry.
    """
    lines: list[str] = []
    for part in traceback.format_exception(error):
        is_frame = part.lstrip(" |").startswith('File "')
        lines += part.splitlines() if is_frame else [part.strip("\n")]
    return "\n".join(f"  {excerpt(line)}" for line in lines)

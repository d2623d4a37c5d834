"""Format the traceback of a failed event for logging and for storage in the database."""

from __future__ import annotations

import os
from pathlib import Path
from types import TracebackType
from typing import Final, TypeAlias

from outbox_connectors.errors import OutboxError
from outbox_connectors.shared.text.escaping import excerpt, traceback_text
from outbox_consumers.errors import Reject
from outbox_consumers.handlers.redaction import redacted

MAX_STORED_CHARACTERS: Final = 16_384
_LINE_BYTES: Final = 1000  # in a stored traceback, so that a long message leaves room for the frames
_PACKAGE: Final = f"{Path(__file__).parents[1]}{os.sep}"

ExcInfo: TypeAlias = tuple[type[BaseException], BaseException, TracebackType | None]


def exc_info(error: BaseException) -> ExcInfo | None:
    """Return the `exc_info` for logging a failure, with a traceback that starts at the handler.

    It has no data from a database error. Returns None for an error that the consumer raised on purpose, such
    as the rejection of a stale event.
    """
    trace = _trace_to_show(error)
    if trace is None:
        return None
    shown = redacted(error)
    return type(shown), shown, trace


def _trace_to_show(error: BaseException) -> TracebackType | None:
    trace = error.__traceback__
    while trace is not None:
        if not trace.tb_frame.f_code.co_filename.startswith(_PACKAGE):
            return trace
        trace = trace.tb_next
    if isinstance(error, Reject | OutboxError) and error.__cause__ is None:
        return None
    return error.__traceback__


def stored_traceback(error: BaseException) -> str | None:
    """Return the traceback of `exc_info` as text, with the data. If it is too long, only its end is kept."""
    trace = _trace_to_show(error)
    if trace is None:
        return None
    return traceback_text(error, trace, lambda line: excerpt(line, _LINE_BYTES))[-MAX_STORED_CHARACTERS:]

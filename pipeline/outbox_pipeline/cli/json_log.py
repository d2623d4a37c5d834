"""The JSON log of `consume`, `relay` and `watch`."""

from __future__ import annotations

import json
import logging
from datetime import UTC, datetime
from typing import Final

_OWN: Final = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "taskName"}


class JsonLines(logging.Formatter):
    """Formats a log record as one line: time (UTC), level, logger, process, message, and its `extra` fields.

    A line about an event also has the fields `event_id`, `event_type`, `aggregate`, `attempt`, `topic`,
    `partition` and `offset`. A traceback is in `exception`.
    """

    def format(self, record: logging.LogRecord) -> str:
        document: dict[str, object] = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "process": record.process,
            "message": record.getMessage(),
        }
        document |= {name: value for name, value in vars(record).items() if name not in _OWN}
        if record.exc_info:
            document["exception"] = record.exc_text or self.formatException(record.exc_info)
        return json.dumps(document, default=str)


def line(level: int, message: str, **fields: object) -> str:
    """Format one of outboxctl's own messages as a JSON log line, with additional fields."""
    record = logging.getLogger().makeRecord("outboxctl", level, "", 0, message, (), None, extra=fields)
    return JsonLines().format(record)

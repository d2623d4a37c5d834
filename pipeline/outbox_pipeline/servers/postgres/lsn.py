"""Convert write-ahead log positions (LSNs) between PostgreSQL's `X/Y` notation and integers.

Kafka Connect stores Debezium's positions as integers, while `pg_replication_slots` shows them as `X/Y`.
"""

from __future__ import annotations

import re

from outbox_connectors.errors import UsageError

_FORM = re.compile(r"([0-9A-Fa-f]{1,8})/([0-9A-Fa-f]{1,8})")
_MAX_LSN = 2**64 - 1


def parse(text: str) -> int:
    """Convert `X/Y`, the format of type pg_lsn, to a number of bytes since the start of the log.

    Raises UsageError for anything else.
    """
    match = _FORM.fullmatch(text.strip())
    if match is None:
        raise UsageError(
            f"{text!r} is not a position in the write-ahead log",
            remedy="use PostgreSQL's LSN format, for example 0/16B3748",
        )
    return int(match[1], 16) << 32 | int(match[2], 16)


def text(position: int) -> str:
    """Format a position as `X/Y`, as PostgreSQL prints type pg_lsn.

    Raises UsageError if it is not an unsigned 64-bit number.
    """
    if not 0 <= position <= _MAX_LSN:
        raise UsageError(f"{position} is not a position in the write-ahead log")
    return f"{position >> 32:X}/{position & 0xFFFFFFFF:X}"


def shown(position: int | None) -> str | None:
    """Format a position like `text`, or return None if the position is None."""
    return None if position is None else text(position)

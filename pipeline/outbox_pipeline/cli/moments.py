"""Parse times given on a command line."""

from __future__ import annotations

from datetime import UTC, datetime

from outbox_connectors.errors import UsageError


def moment(text: str, option: str = "--since") -> datetime:
    """Parse an ISO 8601 time and convert it to UTC. A time without an offset is assumed to be in UTC.

    Raises UsageError if `text` is invalid.
    """
    try:
        found = datetime.fromisoformat(text)
        return found.astimezone(UTC) if found.tzinfo else found.replace(tzinfo=UTC)
    except (ValueError, OverflowError):
        raise UsageError(f"{option} {text}: not an ISO 8601 time", remedy="write 2026-01-31T12:00Z") from None

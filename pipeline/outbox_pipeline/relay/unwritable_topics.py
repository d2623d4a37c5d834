"""Pause aggregate types whose topic is currently unwritable, so that other types can still be published."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from outbox_connectors.shared.service import backoff

FIRST_SECONDS: Final = 2.0
LONGEST_SECONDS: Final = 60.0


@dataclass(slots=True)
class UnwritableTopics:
    """Tracks the aggregate types that the relay has paused because it cannot write to their topics."""

    _until: dict[str, float] = field(default_factory=dict)
    _attempts: dict[str, int] = field(default_factory=dict)

    def pause(self, aggregate_type: str, now: float) -> None:
        """Pause publishing for an aggregate type, with exponential backoff."""
        attempt = self._attempts[aggregate_type] = self._attempts.get(aggregate_type, 0) + 1
        self._until[aggregate_type] = now + backoff.delay(attempt, FIRST_SECONDS, LONGEST_SECONDS)

    def now(self, now: float) -> tuple[str, ...]:
        """Return the aggregate types that are paused at time `now`."""
        return tuple(name for name, until in self._until.items() if now < until)

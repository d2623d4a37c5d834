"""Gaps: losses that were seen where the checkpoint cannot name the events. Performs no I/O.

A lost slot, for example, may have held events that were written with `keep=False` and have no row. Once the
cause is repaired, the servers show no trace of it. So it is stored (see `gap_table`) until an audit has
compared every event, or an operator writes it off.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

# Codes are stored. Most are the key of the verdict that saw the loss.
EVENTS_MISSING: Final = "events_missing"
OFFSET_MOVED: Final = "offset_moved"
RECOVERY_UNFINISHED: Final = "recovery_unfinished"


@dataclass(frozen=True, slots=True)
class Gap:
    """A cause for which events may be missing from Kafka."""

    code: str
    cause: str  # the beginning of a sentence
    seen_at: float | None = None  # epoch seconds on the server's clock; None: not stored yet
    position: int | None = None  # a stored offset that points into WAL which a restore has discarded
    id: int | None = None

    @property
    def needs_repair(self) -> bool:
        """Whether the gap also says that the connector must not resume, which only a recovery changes."""
        return self.position is not None or self.code == RECOVERY_UNFINISHED

    def __str__(self) -> str:
        seen = self.seen_at and f" (seen {datetime.fromtimestamp(self.seen_at, UTC):%Y-%m-%d %H:%M:%S} UTC)"
        return f"{self.cause}{seen or ''}: events of that time may not be in any topic"

    def document(self) -> dict[str, Any]:
        """Return the gap as a JSON document."""
        return {"code": self.code, "cause": self.cause, "seen_at": self.seen_at}


def read_gap(raw: Mapping[str, Any]) -> Gap:
    """Build a Gap from a row of the gap table, given as a JSON object."""
    return Gap(str(raw["code"]), str(raw["cause"]), raw["seen_at"], raw["position"], raw["id"])


def described(gaps: Sequence[Gap]) -> str:
    """Describe the first gap, and say how many others there are."""
    others = len(gaps) - 1
    return f"{gaps[0]}; and {others} more such {'gap' if others == 1 else 'gaps'}" if others else str(gaps[0])

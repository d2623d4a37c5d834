"""Represent gaps: periods in which outbox rows may have been skipped instead of published to Kafka.

Rows are skipped silently if the publication is missing or does not include the table, if the slot does not
exist, or if the slot or the offset is moved forward. Once the cause is repaired, the servers show no trace of
the loss. Each gap is therefore stored (see `gap_table`) until an audit has compared ids and found no missing
rows. This module performs no I/O.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import StrEnum
from typing import Any

from outbox_connectors.findings import Severity

EVENTS_MISSING = "events_missing"


class GapCode(StrEnum):
    """The possible causes of a gap, which is a period in which events may have been lost.

    The values are stored in the database and must never change.
    """

    PUBLICATION_MISSING = "publication_missing"
    TABLE_NOT_PUBLISHED = "table_not_published"
    PUBLICATION_REMADE = "publication_remade"
    SLOT_MISSING = "slot_missing"
    SLOT_LOST = "slot_lost"
    SLOT_MOVED = "slot_moved"
    SLOT_CREATED = "slot_created"
    OFFSET_BEHIND = "offset_behind_slot"
    OFFSET_MOVED = "offset_moved"
    HISTORY_DIVERGED = "history_diverged"
    TOPIC_REMADE = "topic_remade"
    NOT_ARRIVED = "not_arrived"
    RECOVERY_UNFINISHED = "recovery_unfinished"


# These gaps skip only rows that were written in the interval; the others can skip older rows as well.
IN_THE_INTERVAL = frozenset({GapCode.PUBLICATION_MISSING, GapCode.TABLE_NOT_PUBLISHED})
# An audit with --since can close only these gaps. gap_close.sql lists the same codes.
_CLOSED_WITH_SINCE = IN_THE_INTERVAL | {GapCode.PUBLICATION_REMADE}
# Whether any row was written in the interval of these gaps can only be found out by comparing ids.
_UNPROVEN = frozenset({GapCode.PUBLICATION_REMADE, GapCode.SLOT_CREATED})


@dataclass(frozen=True, slots=True)
class Gap:
    """A period in which outbox rows may have been skipped instead of published.

    Times are epoch seconds on the database server's clock.
    """

    code: str  # a GapCode, or one that a later version has stored
    cause: str  # the cause, as the beginning of a sentence
    began_after: float | None  # the last time at which the cause did not exist yet; None: not known
    ended_at: float | None  # None: the gap has not ended
    inserted_before: int | None = None  # the table's counter of inserted rows before the gap began
    events: int | None = None  # the maximum number of rows written in the gap; None: not counted
    id: int | None = None  # None: not stored
    position: int | None = None  # the stored offset, if that is the cause

    @property
    def severity(self) -> Severity:
        """The severity of this gap (a period in which events may have been lost).

        The severity is normally CRITICAL. It is only WARNING if the cause is a recreated publication or a
        newly created slot. In those two cases, it is unknown whether any rows were written in the period.
        """
        return Severity.WARNING if self.code in _UNPROVEN else Severity.CRITICAL

    @property
    def empty(self) -> bool:
        """True if no events were written to the outbox during this period, so none can have been lost."""
        return self.events == 0

    def rows_until(self, inserted: int | None) -> int | None:
        """Count the outbox rows inserted since this gap (a period of possible event loss) began.

        `inserted` is the current value of PostgreSQL's insert counter for the outbox. The counter
        includes rows that were rolled back.

        Returns None if the counter has decreased, or if its current or initial value is unknown.
        """
        if self.inserted_before is None or inserted is None or inserted < self.inserted_before:
            return None
        return inserted - self.inserted_before

    def may_affect_events_before(self, since: datetime) -> bool:
        """Return whether events older than `since` may have been lost during this gap in delivery."""
        began_later = self.began_after is not None and self.began_after >= since.timestamp()
        return not (began_later and self.code in _CLOSED_WITH_SINCE)

    def __str__(self) -> str:
        rows = "rows" if self.events is None else f"up to {self.events:,} rows"
        which = "written in that time" if self.code in IN_THE_INTERVAL else "written before then"
        return f"{self.cause} ({self._interval()}): {rows} {which} may not be in any topic"

    def _interval(self) -> str:
        began = None if self.began_after is None else _time(self.began_after)
        ended = None if self.ended_at is None else _time(self.ended_at)
        if ended is None:
            return "until now" if began is None else f"from {began} until now"
        if began is None or began == ended:
            return f"at {ended}" if began == ended else f"until {ended}"
        return f"from {began} to {ended}"

    def document(self) -> dict[str, Any]:
        """Return the gap as a JSON document."""
        return {
            "code": str(self.code),
            "cause": self.cause,
            "began_after": self.began_after,
            "ended_at": self.ended_at,
            "events": self.events,
        }


def read_gap(raw: Mapping[str, Any]) -> Gap:
    """Build a Gap from a row of the gap table, given as a JSON object."""
    return Gap(
        code=str(raw["code"]),
        cause=str(raw["cause"]),
        began_after=raw["began_after"],
        ended_at=raw["ended_at"],
        inserted_before=raw["inserted_before"],
        events=raw["events"],
        id=raw["id"],
        position=raw["position"],
    )


def described(gaps: Sequence[Gap]) -> str:
    """Summarize gaps (periods in which events may have been lost) in one line.

    The line describes the most severe gap and says how many others there are.
    """
    first = max(gaps, key=lambda gap: (gap.severity is Severity.CRITICAL, gap.events or 0))
    if len(gaps) == 1:
        return str(first)
    others = [gap for gap in gaps if gap is not first]
    counted = sum(gap.events or 0 for gap in others)
    rows = f" with up to {counted:,} rows" if counted else ""
    return f"{first}; and {len(others)} more such {'gap' if len(others) == 1 else 'gaps'}{rows}"


def _time(at: float) -> str:
    return f"{datetime.fromtimestamp(at, UTC):%Y-%m-%d %H:%M:%S} UTC"

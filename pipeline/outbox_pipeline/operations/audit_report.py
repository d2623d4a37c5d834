"""The result of an audit: how many events were written, delivered, and handled by a consumer.

Performs no I/O.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final

from outbox_connectors.errors import ExitCode
from outbox_pipeline.servers.gaps import Gap

MAX_LISTED: Final = 10_000


@dataclass(slots=True)
class AuditReport:
    """The counts that an audit found, and at most MAX_LISTED ids of each kind."""

    written: int = 0
    delivered: int = 0
    missing: int = 0  # not on Kafka when the audit stopped waiting
    in_flight: int = 0  # those of the missing that the publisher has not confirmed yet
    superseded: int = 0  # not in a compacted topic, which has a later record of the key
    unknown: int = 0  # not found, and may have been delivered; retention is one reason
    written_off: int = 0
    applied: int | None = None
    unapplied: int = 0  # on Kafka and not applied; counted only if an inbox was read
    ignored: int = 0  # on Kafka, but of a topic or type that the consumer does not handle
    duplicated: int = 0  # further records of a delivered event
    unexpected: int = 0  # on Kafka and without a row; counted only if published rows are kept
    dead_letters: int = 0  # rows that were set aside; they count neither as written nor as missing
    missing_ids: list[str] = field(default_factory=list)
    unknown_ids: list[str] = field(default_factory=list)
    unapplied_ids: list[str] = field(default_factory=list)
    reasons: tuple[str, ...] = ()  # why rows are missing or unknown, where that is known
    gaps: tuple[Gap, ...] = ()  # those still open after the audit
    why_open: str = ""
    limits: str = ""  # a caveat about the counts, if the destination could not be read

    @property
    def exit_code(self) -> ExitCode:
        """Return CRITICAL if an event was not delivered or not applied, WARNING if that is not known."""
        if self.missing or self.unapplied:
            return ExitCode.CRITICAL
        return ExitCode.WARNING if self.unknown or self.gaps else ExitCode.OK

    def document(self) -> dict[str, Any]:
        """Return the JSON of `outboxctl audit --json`."""
        return {
            "written": self.written,
            "delivered": self.delivered,
            "applied": self.applied,
            "missing": self.missing_ids,
            "missing_count": self.missing,
            "in_flight": self.in_flight,
            "superseded": self.superseded,
            "unknown": self.unknown_ids,
            "unknown_count": self.unknown,
            "written_off": self.written_off,
            "reasons": list(self.reasons),
            "unapplied": self.unapplied_ids,
            "unapplied_count": self.unapplied,
            "duplicated": self.duplicated,
            "unexpected": self.unexpected,
            "ignored": self.ignored,
            "gaps": [gap.document() for gap in self.gaps],
            **({"duplicated": None, "unexpected": None, "limits": self.limits} if self.limits else {}),
        }

"""The result of an audit: how many events were written, delivered, and handled by a consumer.

Performs no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final

from outbox_connectors.errors import ExitCode
from outbox_pipeline.ids.comparison import ComparedIds
from outbox_pipeline.ids.gaps import Gap
from outbox_pipeline.servers.outbox_shape import IdKind, id_text

MAX_LISTED: Final = 10_000
MAX_REMEMBERED: Final = 1_000_000  # maximum number of missing ids kept in memory, as they may still arrive


@dataclass(slots=True)
class AuditReport:
    """The event counts and missing ids that an audit found. Long id lists are truncated, counts are not."""

    written: int = 0
    delivered: int = 0  # distinct ids
    applied: int | None = None
    missing: int = 0  # written and not delivered
    unapplied: int = 0  # delivered and not applied; counted only if an inbox was read
    duplicated: int = 0  # records with an id that another record has too
    unexpected: int = 0  # delivered and not written; counted only if published rows are kept
    meanwhile: int = 0  # written after the audit had read the table
    dead_letters: int = 0  # rows that were set aside; they count neither as written nor as missing
    missing_ids: list[bytes] = field(default_factory=list)
    unapplied_ids: list[bytes] = field(default_factory=list)
    unexpected_ids: list[bytes] = field(default_factory=list)
    gaps: tuple[Gap, ...] = ()  # gaps that are still open after the audit
    since: datetime | None = None  # older events were not audited
    other_topics: tuple[str, ...] = ()  # topics that match kafka.topic, but were not audited
    limits: str = ""  # a caveat about the counts, if the destination could not be read
    id_kind: IdKind = IdKind.UUID
    texts: Mapping[bytes, str] = field(default_factory=dict)  # original strings of the listed text ids

    @property
    def exit_code(self) -> ExitCode:
        """Return CRITICAL if an event was not delivered or not applied, otherwise OK."""
        return ExitCode.CRITICAL if self.missing or self.unapplied else ExitCode.OK

    @property
    def ignored(self) -> int:
        """The number of delivered events whose topic or type the audited consumer does not handle."""
        return 0 if self.applied is None else self.delivered - self.applied - self.unapplied

    def id_text(self, one: bytes) -> str:
        """Convert an event id from its internal 16-byte form to the text shown in the outbox's id column."""
        return id_text(self.id_kind, one, self.texts)

    def document(self) -> dict[str, Any]:
        """Return the JSON of `outboxctl audit --json`, with at most MAX_LISTED ids per list."""
        return {
            "written": self.written,
            "delivered": self.delivered,
            "applied": self.applied,
            "missing": [self.id_text(one) for one in self.missing_ids[:MAX_LISTED]],
            "missing_count": self.missing,
            "unapplied": [self.id_text(one) for one in self.unapplied_ids[:MAX_LISTED]],
            "unapplied_count": self.unapplied,
            "duplicated": self.duplicated,
            "unexpected": self.unexpected,
            "written_meanwhile": self.meanwhile,
            "ignored": self.ignored,
            "other_topics": list(self.other_topics),
            "gaps": [gap.document() for gap in self.gaps],
            **({"duplicated": None, "unexpected": None, "limits": self.limits} if self.limits else {}),
        }

    def add(self, part: ComparedIds, *, rows_kept: bool) -> None:
        """Add the counts for one batch of ids to the report's totals.

        `part` holds the ids of outbox rows and the ids of Kafka records. Pass `rows_kept=True` if rows stay
        in the database after they are published. In that case only, a record without a matching row counts
        as unexpected.
        """
        records = set(part.records)
        self.written += len(part.rows)
        self.delivered += len(records)
        self.duplicated += len(part.records) - len(records)
        missing = part.rows - records
        self.missing += len(missing)
        self.missing_ids += sorted(missing)[: MAX_REMEMBERED - len(self.missing_ids)]
        if rows_kept:
            unexpected = records - part.rows
            self.unexpected += len(unexpected)
            self.unexpected_ids += sorted(unexpected)[: MAX_REMEMBERED - len(self.unexpected_ids)]

    def count_applied(self, parts: Iterable[tuple[set[bytes], set[bytes]]]) -> None:
        """Recount how many events the consumer has applied, and how many it has not.

        The ids arrive in portions to limit memory use. Each item of `parts` is (applied ids, unapplied ids).
        """
        self.applied, self.unapplied, self.unapplied_ids = 0, 0, []
        for applied, unapplied in parts:
            self.applied += len(applied)
            self.unapplied += len(unapplied)
            self.unapplied_ids += sorted(unapplied)[: MAX_REMEMBERED - len(self.unapplied_ids)]

    def written_meanwhile(self, count: int) -> None:
        """Move `count` records from the `unexpected` counter to the `meanwhile` counter.

        These Kafka records seemed to have no outbox row only because their rows were written while the
        audit was running.
        """
        self.unexpected -= count
        self.meanwhile += count
        self.written += count

    def move_to_delivered(self, late: Iterable[bytes]) -> None:
        """Reclassify missing events as delivered if their ids are in `late`."""
        found = set(late).intersection(self.missing_ids)
        self.missing -= len(found)
        self.delivered += len(found)
        if found:
            self.missing_ids = [one for one in self.missing_ids if one not in found]

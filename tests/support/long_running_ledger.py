"""What became of each event of a long run, and the rules that the product's answers are held to.

It shares no code with the product: the facts come from the writer, a plain Kafka consumer and plain SQL.
Times are epoch seconds of this machine, on which all servers run.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from math import inf
from typing import Any, Final

HEALTHY: Final = ("healthy", "idle")
NOTICE_SECONDS: Final = 20.0  # `healthy` may rest on a comparison of this age


@dataclass(slots=True)
class Absence:
    """A time in which Kafka lacks a record that it should have: before its delivery, or after a loss."""

    start: float
    end: float = inf
    excused_from: float = inf  # its record was about to expire, or an operator has given it up

    def covers(self, moment: float) -> bool:
        return self.start < moment < min(self.end, self.excused_from)

    @property
    def is_open(self) -> bool:
        return self.end == self.excused_from == inf


@dataclass(slots=True)
class Fate:
    """The history of one committed event."""

    committed_at: float
    absences: list[Absence]
    row_gone_at: float | None = None
    deleted_by_fault: bool = False


@dataclass(slots=True)
class LongRunningLedger:
    """The events, the status documents and the times of faults. The caller serializes the access."""

    retention_seconds: float
    events: dict[str, Fate] = field(default_factory=dict)
    records: dict[str, set[float]] = field(default_factory=dict)  # the timestamps of each id's records
    statuses: list[Mapping[str, Any]] = field(default_factory=list)
    emergencies: list[Absence] = field(default_factory=list)  # from a harmful fault to its repair
    given_up: list[str] = field(default_factory=list)
    given_up_early: list[str] = field(default_factory=list)
    given_up_unshown: list[str] = field(default_factory=list)

    def note_commit(self, ids: Iterable[str], at: float) -> None:
        for event_id in ids:
            arrived = min(self.records.get(event_id, [inf]))
            self.events[event_id] = Fate(at, [Absence(at, arrived)])

    def note_record(self, event_id: str, timestamp: float) -> None:
        self.records.setdefault(event_id, set()).add(timestamp)
        if (fate := self.events.get(event_id)) and (last := fate.absences[-1]).end == inf:
            last.end = timestamp

    def note_rows(self, ids: Collection[str], read_since: float) -> None:
        """Take the ids in the outbox, from a query that began at `read_since`."""
        now = time.time()
        for event_id, fate in self.events.items():
            if fate.row_gone_at is None and fate.committed_at < read_since and event_id not in ids:
                fate.row_gone_at = now

    def note_destroyed(self, ids: Iterable[str]) -> None:
        """Take the rows whose records are no longer on Kafka, after a fault that destroys records."""
        now = time.time()
        for fate in (self.events[event_id] for event_id in ids if event_id in self.events):
            if fate.absences[-1].end != inf:
                is_old = now - fate.committed_at > self.retention_seconds * 0.75
                fate.absences.append(Absence(now, excused_from=now if is_old else inf))

    def note_write_off(self, shown: Mapping[str, Any], ids: Collection[str], pasted_at: float) -> None:
        """Take a write-off that was printed with the status `shown`, and the ids that it has stored.

        It excuses only what was absent by then: these events, and those without a row. Of the events that
        have a row, only one that may have expired should be given up.
        """
        now, at = time.time(), shown["at"]
        if len(ids) > shown["reconciliation"]["unknown"]:
            self.given_up_unshown.append(f"{_clock(now)}: {len(ids)} rows, after: {shown['cause']}")
        absent, absent_then = set(self.absent(before=now)), set(self.absent(before=at))
        for event_id in ids:
            if self.events[event_id].committed_at > at or event_id in absent - absent_then:
                self.given_up_unshown.append(f"{_clock(now)}: event {event_id}")
        for event_id in absent_then:
            fate = self.events[event_id]
            if event_id in ids or fate.row_gone_at:
                fate.absences[-1].excused_from = pasted_at - 10.0  # a sample is dated by its beginning
                is_young = event_id in ids and now - fate.committed_at < self.retention_seconds
                (self.given_up_early if is_young else self.given_up).append(event_id)

    def absent(self, *, before: float) -> list[str]:
        """Return the events that Kafka has lacked since before a moment, without an excuse."""
        last = ((event_id, fate.absences[-1]) for event_id, fate in self.events.items())
        return [name for name, gap in last if gap.start < before and gap.is_open]

    def violations(self) -> dict[str, list[str]]:
        """Return the breaches of each rule."""
        return {
            "healthy over a missing event": list(self._false_healthy()),
            "undelivered rows pruned": list(self._pruned_undelivered()),
            "false criticals": list(self._false_criticals()),
            "given up before their retention": self.given_up_early,
            "given up without being shown": self.given_up_unshown,
        }

    def _false_healthy(self) -> Iterator[str]:
        long_absences = [
            (event_id, absence, absence is fate.absences[0])
            for event_id, fate in self.events.items()
            for absence in fate.absences
            if absence.end - absence.start > 1.0
        ]
        for status in self.statuses:
            if status["verdict"] not in HEALTHY:
                continue
            at, compared_until = status["at"], status["reconciliation"]["compared_until"] or 0.0
            for event_id, absence, is_first in long_absences:
                is_due = absence.start < at - NOTICE_SECONDS or (is_first and absence.start < compared_until)
                # A sample takes a while, and is dated by its beginning.
                if is_due and absence.covers(at) and absence.covers(max(at, compared_until) + 1.0):
                    yield f"{_clock(at)}: event {event_id}, absent since {_clock(absence.start)}"
                    break

    def _pruned_undelivered(self) -> Iterator[str]:
        for event_id, fate in self.events.items():
            gone_at = fate.row_gone_at
            if gone_at and not fate.deleted_by_fault and any(gap.covers(gone_at) for gap in fate.absences):
                yield f"{_clock(gone_at)}: event {event_id}"

    def _false_criticals(self) -> Iterator[str]:
        for status in self.statuses:
            if status["severity"] != "critical":
                continue
            at = status["at"]
            if not any(emergency.covers(at) for emergency in self.emergencies):
                yield f"{_clock(at)}: {status['verdict']}: {status['cause']}"
            for event_id in (status["reconciliation"] or {}).get("missing_ids", ()):
                fate = self.events.get(event_id)
                if fate and all(gap.end < min(at - NOTICE_SECONDS, gap.start + 1) for gap in fate.absences):
                    yield f"{_clock(at)}: event {event_id} is called missing, and has never been"


def _clock(moment: float) -> str:
    return time.strftime("%X", time.localtime(moment))

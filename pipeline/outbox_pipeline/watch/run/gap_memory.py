"""Remember the losses that the reconciliation cannot: those of rows that cannot be compared.

A repaired slot or publication shows no trace of the rows that it skipped. Where there are no rows to compare,
for example with `keep=False`, the fault itself is therefore stored as a gap (see `servers.gap_table`).
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

import psycopg

from outbox_connectors.definition import Definition
from outbox_connectors.errors import OutboxError
from outbox_connectors.findings import Severity
from outbox_pipeline.servers import gap_table, lsn, postgres
from outbox_pipeline.servers.gap_table import Gap
from outbox_pipeline.watch.assessment import findings_of
from outbox_pipeline.watch.estimates.facts import Facts
from outbox_pipeline.watch.rules import declared
from outbox_pipeline.watch.rules.relay import relayed
from outbox_pipeline.watch.rules.slot_and_offset import seen_before

APPLICATION_NAME = "outboxctl gaps"
_DIVERGED = frozenset({"offset_ahead_of_slot", "history_diverged"})


def present_gaps(facts: Facts, *, compared: bool) -> list[Gap]:
    """Return a gap for each fault that skips rows now, unless the rows are `compared`. Performs no I/O.

    An offset from before a restore is always a gap, because it looks valid once the WAL has passed it.
    """
    offset = facts.present.offset
    has_run = facts.slot is not None or offset is not None or seen_before(facts)
    if facts.postgres is None or facts.postgres.server.in_recovery or relayed(facts) or not has_run:
        return []
    codes = [found.code for found in findings_of(facts) if found.severity is Severity.CRITICAL]
    skipping = [] if compared else [code for code in codes if declared()[code].gap]
    gaps = [Gap(code, declared()[code].gap.format(facts.names)) for code in skipping]
    if _DIVERGED.intersection(codes):
        cause = f"the stored offset {lsn.text(offset or 0)} was from before a restore or failover"
        gaps.append(Gap("history_diverged", cause, position=offset))
    return gaps


class GapMemory:
    """Stores the gaps of one slot. Those that it may not store, it keeps until the process ends."""

    def __init__(self, definition: Definition, *, store: bool = True) -> None:
        self._definition, self._store = definition, store
        self._kept: dict[str, Gap] = {}
        self._compared = True

    def noted(self, facts: Facts) -> Facts:
        """Store the gaps that `facts` shows, and return `facts` with all open gaps in its sample."""
        if not self._definition.ownership.has_outbox:
            return facts
        seen, standing = facts.postgres, facts.sample.standing
        if seen is not None and seen.outbox is not None:  # the rows of a renamed table are compared later
            self._compared = standing is not None and not standing.unavailable
        table = seen.gap_table if seen else None
        known = {gap.code: gap for gap in (table.open if table else ())}
        if self._compared:
            offset = facts.present.offset
            self._kept = {code: gap for code, gap in self._kept.items() if offset and gap.position == offset}
        self._kept |= {gap.code: gap for gap in present_gaps(facts, compared=self._compared)}
        new = self._kept = {code: gap for code, gap in self._kept.items() if code not in known}
        if new and seen and table and table.writable and self._store and not facts.sample.foreign:
            with (
                suppress(OutboxError, psycopg.Error),
                postgres.as_admin(self._definition, APPLICATION_NAME) as conn,
            ):
                for gap in new.values():
                    gap_table.record(conn, self._definition, gap)
                self._kept = {}
        note = "this process may not store that events were skipped, and forgets it when it ends"
        gaps = (*known.values(), *new.values())
        notes = (*facts.notes, note) if self._kept else facts.notes
        return replace(facts, notes=notes, sample=replace(facts.sample, gaps=gaps))

"""Record delivery gaps in the outbox's gap table, or in memory if that table is not writable."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Protocol

import psycopg

from outbox_connectors.definition import Definition
from outbox_pipeline.errors import OutboxError
from outbox_pipeline.ids import gap_table, publisher
from outbox_pipeline.ids.gaps import Gap, GapCode
from outbox_pipeline.ids.publisher import Publisher
from outbox_pipeline.watch.facts import Facts
from outbox_pipeline.watch.gap_detection import GapChanges, changes
from outbox_pipeline.watch.rules.quoting import identifier
from outbox_pipeline.watch.sources.sample import GapTable

RETRY_SECONDS = 30.0  # delay before retrying a failed write to the gap table
APPLICATION_NAME = "outboxctl gaps"


class GapStore(Protocol):
    """The interface for storing gaps: periods in which events may have been lost."""

    def write(self, found: GapChanges, seen_at: float, *, look_back: bool) -> tuple[Gap, ...]: ...


class StoredGaps:
    """Stores gaps (periods in which events may have been lost) in a PostgreSQL table.

    Each write uses a new, short-lived connection.
    """

    def __init__(self, definition: Definition) -> None:
        self._definition = definition

    def write(self, found: GapChanges, seen_at: float, *, look_back: bool) -> tuple[Gap, ...]:
        """Save the changes in `found` to the database, and return the gaps that are still open.

        If `look_back` is set, also check whether the publication was created or changed while the slot
        still had older WAL to read. PostgreSQL 18 can silently skip the rows in that WAL, so this
        counts as a gap, even if it happened before the watch started.

        Raises OutboxError or psycopg.Error.
        """
        definition = self._definition
        with gap_table.session(definition, APPLICATION_NAME) as conn:
            by_relay = publisher.read_stored(conn, definition) is Publisher.RELAY
            with conn.transaction():
                for gap in found.begun:
                    if not (by_relay and gap.code == GapCode.SLOT_MISSING):
                        gap_table.begin(conn, definition, gap, seen_at)
                for gap in found.ended:
                    gap_table.end(conn, definition, gap)
                for gap in found.added:
                    gap_table.add(conn, definition, gap)
                for gap in found.settled:
                    gap_table.settle(conn, definition, gap)
                if look_back:
                    gap_table.add_late_publication(conn, definition)
            return gap_table.open_gaps(conn, definition)


class GapMemory:
    """Tracks the gaps (periods of possible event loss) that are detected in a pipeline's samples.

    Gaps are saved to the database through `store`. If `store` is None, they are kept only in memory.
    """

    def __init__(self, store: GapStore | None, *, clock: Callable[[], float] = time.monotonic) -> None:
        self._store, self._clock = store, clock
        self._kept: tuple[Gap, ...] = ()  # gaps that could not be stored
        self._again_at = float("-inf")
        self._problem = ""
        self._look_back = True

    def noted(self, facts: Facts) -> Facts:
        """Store newly detected gaps in the database, and return `facts` with all known gaps attached.

        A gap is a period in which events may have been lost. If a gap cannot be stored, no error is raised.
        The gap is kept in memory instead, and `gap_note` in the returned sample says why.
        """
        table = facts.postgres.gap_table if facts.postgres else None
        if facts.postgres is None:
            return _with(facts, self._kept, "")
        stored = table.open if table else ()
        found = changes(facts, (*stored, *self._kept))
        why = self._why_not(facts, table)
        self._look_back = self._look_back and facts.postgres.late_publication
        due = bool(found or self._kept or self._look_back) and self._clock() >= self._again_at
        if self._store is not None and due and not why and self._may_store(facts, table):
            written = self._write(self._store, found, facts.postgres.server.clock)
            stored = stored if written is None else written
            found = found if written is None else GapChanges()
        self._kept = _kept(self._kept, found) if found else self._kept
        note = why or (self._problem if self._kept else "")
        return _with(facts, (*stored, *self._kept), note)

    def _why_not(self, facts: Facts, table: GapTable | None) -> str:
        """Explain why gaps (periods of possible event loss) cannot be saved in the database.

        Returns an empty string if there is no known obstacle.
        """
        if self._observing(facts):
            return "nothing is written while a pipeline is only observed" if self._kept else ""
        if table is None or facts.postgres is None or facts.postgres.outbox is None:
            return ""
        if not table.there:
            return f"table {table.name} does not exist: outboxctl apply creates it"
        if not table.writable:
            right = f"GRANT SELECT, INSERT, UPDATE ON {table.name} TO {identifier(table.role)}"
            return f"role {table.role} may not write to table {table.name}: {right}"
        return ""

    def _observing(self, facts: Facts) -> bool:
        return self._store is None or bool(facts.sample.foreign)

    def _may_store(self, facts: Facts, table: GapTable | None) -> bool:
        standby = facts.postgres is not None and facts.postgres.server.in_recovery
        return not self._observing(facts) and not standby and table is not None and table.writable

    def _write(self, store: GapStore, found: GapChanges, seen_at: float) -> tuple[Gap, ...] | None:
        """Save the changes in `found` to the database, along with any gaps that are only in memory.

        A gap is a period in which events may have been lost. Returns the gaps that are still open, or None
        if the write failed.
        """
        kept = GapChanges(
            begun=tuple(gap for gap in self._kept if gap.ended_at is None),
            added=tuple(gap for gap in self._kept if gap.ended_at is not None and not gap.empty),
        )
        together = GapChanges(
            (*kept.begun, *found.begun), found.ended, (*kept.added, *found.added), found.settled
        )
        try:
            stored = store.write(together, seen_at, look_back=self._look_back)
        except (OutboxError, psycopg.Error) as error:
            self._problem = f"the table cannot be written: {' '.join(str(error).split())}"
            self._again_at = self._clock() + RETRY_SECONDS
            return None
        self._kept, self._problem, self._look_back = (), "", False
        return stored


def _kept(known: Sequence[Gap], found: GapChanges) -> tuple[Gap, ...]:
    """Apply the changes in `found` to the in-memory gaps `known`, and return the updated gaps.

    A gap is a period in which events may have been lost.
    """
    ended = {gap.code: gap for gap in found.ended}
    settled = {(gap.code, gap.ended_at): gap for gap in found.settled}
    after = [
        ended.get(gap.code, gap) if gap.ended_at is None else settled.get((gap.code, gap.ended_at), gap)
        for gap in known
    ]
    emptied = {key for key, gap in settled.items() if gap.empty}
    left = [gap for gap in after if (gap.code, gap.ended_at) not in emptied]
    # Omit NOT_ARRIVED: an audit cannot close an in-memory gap, and the delivery check tracks those rows.
    return (*left, *found.begun, *(gap for gap in found.added if gap.code != GapCode.NOT_ARRIVED))


def _with(facts: Facts, gaps: Sequence[Gap], why: str) -> Facts:
    note = f"gaps are remembered only until this process ends: {why}" if why else ""
    return replace(facts, sample=replace(facts.sample, gaps=tuple(gaps), gap_note=note))

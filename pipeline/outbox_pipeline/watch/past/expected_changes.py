"""Count the committed changes that should have produced a record. No I/O.

Every rule takes that number from here, so that none of them waits for a change which the connector was told
to leave out. `sources.asked_tables` reads from the configuration which changes those are.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from outbox_connectors.connector.table_topics import DELETE, INSERT, UPDATE
from outbox_pipeline.watch.sources.sample import PostgresSample, TableStatistics


@dataclass(frozen=True, slots=True)
class ExpectedChanges:
    """A running total of the changes that Kafka should have been given, and the statistics counted last."""

    total: int = 0
    counts: Mapping[int, TableStatistics] = field(default_factory=dict)


def add_changes(before: ExpectedChanges, postgres: PostgresSample) -> ExpectedChanges:
    """Add the changes since the previous sample. A table counts from the first sample that has it."""
    total, counts = before.total, {}
    for oid, operations in _expected_operations(postgres).items():
        counts[oid] = postgres.counts[oid]
        if oid in before.counts:
            total += committed_rows(before.counts[oid], counts[oid], operations) or 0

    return ExpectedChanges(total, counts)


def _expected_operations(postgres: PostgresSample) -> dict[int, str]:
    """Return, by the oid of each table, the operations that always become a record."""
    if postgres.outbox is not None:
        return dict.fromkeys(postgres.counts, INSERT)

    operations: dict[int, str] = {}
    for table in postgres.listing.asked if postgres.listing else ():
        if not table.is_filtered:
            operations |= {oid: table.operations for oid in table.oids if oid in postgres.counts}
    return operations


def committed_rows(before: TableStatistics, after: TableStatistics, operations: str) -> int | None:
    """Return a lower bound on the committed changes of these kinds; None if the statistics do not tell.

    `operations` is a string of the one-letter constants INSERT, UPDATE and DELETE: the kinds to count.

    Only `since_analyze` and `live` leave out what was rolled back. ANALYZE sets the first to zero and
    estimates the second anew, so `live` is believed only if it has grown just as the other counters have.
    """
    tried = {
        INSERT: after.inserted - before.inserted,
        UPDATE: after.updated - before.updated,
        DELETE: after.deleted - before.deleted,
    }
    if min(tried.values()) < 0:  # the statistics were reset
        return None

    wanted = sum(tried[operation] for operation in operations)
    was_analyzed = after.since_analyze < before.since_analyze or after.analyzed != before.analyzed
    committed = after.since_analyze - before.since_analyze
    if committed < 0:
        committed = after.since_analyze
    # The committed changes are not counted by kind, so assume that all of the other kinds are among them.
    rows = committed - (sum(tried.values()) - wanted)

    added = tried[INSERT] - tried[DELETE]
    if INSERT in operations and abs(after.live - before.live - added) <= added / 10:
        rows = max(rows, added)

    if rows <= 0 and wanted and was_analyzed:
        return None
    return max(0, min(rows, wanted))

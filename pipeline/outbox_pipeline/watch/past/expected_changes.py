"""Count the committed changes that should have produced a record. No I/O.

All rules use this count, so that no rule waits for a change that the connector is configured to exclude.
`sources.asked_tables` determines the excluded changes from the connector's configuration.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from outbox_connectors.connector.table_topics import DELETE, INSERT, UPDATE
from outbox_pipeline.watch.sources.sample import PostgresSample, TableStatistics


@dataclass(frozen=True, slots=True)
class ExpectedChanges:
    """A running total of the changes that should be in Kafka, with the latest table statistics."""

    total: int = 0
    counts: Mapping[int, TableStatistics] = field(default_factory=dict)


def add_changes(before: ExpectedChanges, postgres: PostgresSample) -> ExpectedChanges:
    """Add the changes since the previous sample. A new table is counted from its first sample onwards."""
    total, counts = before.total, {}
    for oid, operations in _expected_operations(postgres).items():
        counts[oid] = postgres.counts[oid]
        if oid in before.counts:
            total += committed_rows(before.counts[oid], counts[oid], operations) or 0

    return ExpectedChanges(total, counts)


def _expected_operations(postgres: PostgresSample) -> dict[int, str]:
    """Map each table's oid to the operations that always produce a record."""
    if postgres.outbox is not None:
        return dict.fromkeys(postgres.counts, INSERT)

    operations: dict[int, str] = {}
    for table in postgres.listing.asked if postgres.listing else ():
        if not table.is_filtered:
            operations |= {oid: table.operations for oid in table.oids if oid in postgres.counts}
    return operations


def committed_rows(before: TableStatistics, after: TableStatistics, operations: str) -> int | None:
    """Return a lower bound on the number of committed changes, or None if it cannot be determined.

    `operations` selects the changes to count, as a string of the one-letter constants INSERT, UPDATE and
    DELETE.

    Only the counters `since_analyze` and `live` exclude rolled-back changes. ANALYZE resets `since_analyze`
    and re-estimates `live`, so `live` is trusted only if its growth matches the other counters.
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
    # Commits are not counted per operation, so assume that all changes of the other operations committed.
    rows = committed - (sum(tried.values()) - wanted)

    added = tried[INSERT] - tried[DELETE]
    if INSERT in operations and abs(after.live - before.live - added) <= added / 10:
        rows = max(rows, added)

    if rows <= 0 and wanted and was_analyzed:
        return None
    return max(0, min(rows, wanted))

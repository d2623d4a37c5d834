"""Detect a connector offset that was stored before PostgreSQL was restored or failed over.

A restore or failover can discard the end of the WAL. The server then reuses those WAL positions for
different data. At first, the connector's offset is beyond the end of the WAL, and the rule
`offset_ahead_of_slot` reports the problem. But once the new WAL has grown past the offset, the
offset looks valid again. This module detects that case by looking at earlier monitoring samples.

Performs no I/O.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise

from outbox_pipeline.servers.gaps import Gap
from outbox_pipeline.servers.positions import LogMark, contradicts
from outbox_pipeline.watch.estimates.facts import Facts
from outbox_pipeline.watch.past.points import Point

# The sources of a sample answer one after the other, up to this long apart.
SAMPLE_SECONDS = 5.0


def diverged(facts: Facts) -> bool:
    """Return whether the connector's offset points into WAL that a restore or failover discarded.

    The evidence comes from earlier samples and from the open gaps.
    """
    offset = facts.present.offset
    if offset is None:
        return False
    if offset in (gap.position for gap in remembered(facts)):
        return True
    seen = [point for point in facts.sample_past if point.offset == offset]
    if not seen:
        return False
    since = seen[0].at
    later = [point for point in facts.sample_past if point.at >= since]
    if contradicts(offset, since, _marks(later), SAMPLE_SECONDS):
        return True
    # The WAL position went backwards after the offset was seen, and the slot is now before that offset.
    return _went_backwards([*later, facts.present]) and _beyond_slot(facts, offset)


def remembered(facts: Facts) -> tuple[Gap, ...]:
    """Return the open gaps.

    If this process tracks gaps, its own list is returned. Otherwise the gaps come from the latest
    sample of the table `<outbox>_gap`.
    """
    if facts.sample.gaps is not None:
        return facts.sample.gaps
    table = facts.postgres.gap_table if facts.postgres else None
    return table.open if table else ()


def _marks(points: Sequence[Point]) -> Iterator[LogMark]:
    for point in points:
        if point.wal is not None:
            yield LogMark(point.at, point.wal)


def _went_backwards(points: Sequence[Point]) -> bool:
    walls = [point.wal for point in points if point.wal is not None]
    return any(after < before for before, after in pairwise(walls))


def _beyond_slot(facts: Facts, offset: int) -> bool:
    slot = facts.slot
    return slot is not None and slot.confirmed_lsn is not None and offset > slot.confirmed_lsn

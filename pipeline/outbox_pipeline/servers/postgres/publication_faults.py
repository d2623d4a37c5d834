"""Decide whether a publication makes PostgreSQL skip rows of the outbox. Performs no I/O.

`plan` and the watch both ask `faults_of`, and choose their repair by the fault. `doctor` leaves these faults
to the watch's verdict, whose step also publishes the skipped rows.
"""

from __future__ import annotations

from enum import Enum, auto

from outbox_pipeline.servers.postgres.catalog import Publication


class PublicationFault(Enum):
    """A reason why rows of the outbox do not reach the slot's reader."""

    MISSING = auto()
    EXCLUDED = auto()  # the outbox is in its EXCEPT list
    NOT_COVERED = auto()  # the outbox is no member, or is unlogged
    NO_INSERTS = auto()
    WRONG_FILTER = auto()


def faults_of(live: Publication | None, outbox: str, *, wrong_filter: bool) -> list[PublicationFault]:
    """Return the faults of a publication, in the order in which they must be repaired.

    `outbox` is schema.table. `wrong_filter` is True if the outbox's row filter is not that of its shard, or
    if it has one without being sharded.
    """
    if live is None:
        return [PublicationFault.MISSING]

    is_present = {
        PublicationFault.EXCLUDED: outbox in live.excluded,
        PublicationFault.NOT_COVERED: not live.covers_table,
        PublicationFault.NO_INSERTS: "insert" not in live.operations,
        PublicationFault.WRONG_FILTER: wrong_filter,
    }
    return [fault for fault, present in is_present.items() if present]

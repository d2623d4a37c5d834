"""Detect that the checkpoint has become invalid, in which case the comparison restarts from the beginning.

The checkpoint identifies rows by position and records by offset. Both can be reused: `setval`, a restore or a
writer can give a position to another row, and a broker that has lost the end of its log reuses offsets.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from math import inf

from outbox_pipeline.reconciliation.checkpoint import Checkpoint
from outbox_pipeline.reconciliation.expiry import RecordDigest
from outbox_pipeline.reconciliation.position_set import PositionSet
from outbox_pipeline.reconciliation.records import RecordForm, Topics
from outbox_pipeline.reconciliation.rows import Rows
from outbox_pipeline.servers.kafka.offset_reader import Partition


def follow_sequence(checkpoint: Checkpoint, rows: Rows) -> None:
    """Restart the comparison if new rows may have reused positions that were already compared."""
    state = rows.state
    surplus = state.inserted - (state.last or 0)  # PostgreSQL's count of inserts, less the sequence's value
    if sign := _find_sign_of_reused_positions(checkpoint, rows):
        for group in checkpoint.groups:
            if group.survives_start_over and group.positions:
                group.restrict_to(_read_older_rows(rows, group.positions, group.judged_at))
        checkpoint.start_over(sign)
        checkpoint.restarted_at = state.at

    if sign or not checkpoint.last_known or checkpoint.relayed:  # with a relay, rows move between tables
        checkpoint.surplus = max(0, surplus)
    checkpoint.numbering = list(state.numbering)


def _read_older_rows(rows: Rows, positions: PositionSet, before: float) -> PositionSet:
    groups = rows.read_groups(positions.first, positions.last, only=positions, before=before)
    return PositionSet.union(group.numbers for group in groups)


def _find_sign_of_reused_positions(checkpoint: Checkpoint, rows: Rows) -> str | None:
    state = rows.state
    known = checkpoint.last_known
    if not known:
        return None

    last = state.last or 0
    # The checkpoint may be newer than `state`, so the sequence is read again.
    if last < known and rows.read_last_position() < known:
        return "the sequence of the position column has moved backwards"

    fingerprint = rows.read_fingerprint(checkpoint.last_row.position) if checkpoint.last_row else None
    if checkpoint.last_row and fingerprint not in (None, checkpoint.last_row.fingerprint):
        return f"the row at position {checkpoint.last_row.position} was changed or replaced"
    if fingerprint is None and _has_new_files(checkpoint.numbering, state.numbering):
        return "the table and its sequence were emptied or restored"

    # Normally each row takes a value of the sequence. PostgreSQL's count of rows can only be too low.
    has_surplus = not checkpoint.relayed and state.inserted - last > checkpoint.surplus
    if has_surplus and state.inserted - rows.read_last_position() > checkpoint.surplus:
        return "rows were inserted at positions that had already been checked"
    return None


def _has_new_files(before: Sequence[int], now: Sequence[int]) -> bool:
    """Return whether the file numbers of both the table and its sequence have changed."""
    return bool(before) and all(old != new for old, new in zip(before[1:], now[1:], strict=False))


def shortened_partition(checkpoint: Checkpoint, name: str, ends: Sequence[int]) -> Partition | None:
    """Return a partition of the topic whose end offset has moved backwards, or None. Pure."""
    for mark in checkpoint.marks:
        for index, (before, now) in enumerate(zip(mark.ends.get(name, ()), ends, strict=False)):
            if now < before:
                return name, index

    for index, partition in enumerate(checkpoint.topics[name].partitions):
        if partition.offset > (ends[index] if index < len(ends) else -1):
            return name, index
    return None


def find_rewritten_partition(
    checkpoint: Checkpoint, kafka: Topics, form: RecordForm, partitions: Collection[Partition]
) -> Partition | None:
    """Return a partition whose last-read record has changed or disappeared, or None if there is none.

    Fetches these records from Kafka again, without a deadline.
    """
    expected = {}
    for name, index in partitions:
        progress = checkpoint.topics[name].partitions[index]
        if progress.last_record and progress.last_record.offset >= progress.start:
            expected[name, index] = progress.last_record

    ranges = {partition: range(record.offset, record.offset + 1) for partition, record in expected.items()}
    answers: dict[Partition, RecordDigest | None] = {}
    for batches in kafka.read(ranges, form, inf, messages=False) if ranges else ():
        for partition, batch in batches.items():
            if batch.next_offset:
                answers[partition] = batch.last_record

    for partition, record in answers.items():
        compacted_away = record is None and kafka.read_retention(partition[0]).may_compact
        if record != expected[partition] and not compacted_away:
            return partition
    return None

"""Check that the slot and Connect's stored offset are consistent, using the rules in `positions.py`.

A sample reads PostgreSQL and Connect at slightly different moments, so the slot could falsely seem to be
ahead of the offset. The offset is therefore compared with the slot's position from the previous sample.

Nothing is reported on a standby that the connector does not read.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import pairwise

from outbox_connectors.definition import Capture
from outbox_connectors.findings import Finding
from outbox_pipeline.servers.postgres.catalog import Slot
from outbox_pipeline.servers.postgres.positions import (
    HolderKind,
    LogMark,
    PositionCode,
    SlotAndOffset,
    StoredOffset,
    contradicts,
    expected_plugin,
    holder_kind,
    judge,
)
from outbox_pipeline.servers.state.gap_table import ExpiredRecords, Gap
from outbox_pipeline.watch.estimates.facts import Facts
from outbox_pipeline.watch.past.points import Point
from outbox_pipeline.watch.sources.sample import ConnectSample, PostgresSample

# Within one sample, the servers may respond up to this many seconds apart.
SAMPLE_SECONDS = 5.0
HIGHEST_LSN = 2**64 - 1


def position(facts: Facts, code: PositionCode) -> Finding | None:
    """Check the slot and the stored offset for the problem `code`, and return its finding or None.

    The result is always None if PostgreSQL did not respond, or is a standby that the connector does not read.
    """
    if facts.postgres is None or facts.read_elsewhere:
        return None
    return next((finding for finding in judge(state_of(facts, facts.postgres)) if finding.code == code), None)


def state_of(facts: Facts, postgres: PostgresSample) -> SlotAndOffset:
    """Build the input for `positions.judge`, which compares the slot with the connector's offset."""
    config = facts.connect.config if facts.connect else None
    if config is None and facts.slot and facts.names.capture is not Capture.OUTBOX:
        # Without a configuration to compare with, whichever plug-in the slot has is accepted.
        config = {"plugin.name": facts.slot.plugin or ""}
    return SlotAndOffset(
        facts.names.slot,
        facts.names.database,
        None if facts.slot is None else _slot_as_before(facts, facts.slot),
        _stored_offset(facts.connect),
        _log_end(facts, postgres),
        expected_plugin(config),
        slot_existed=seen_before(facts) or _may_have_offset(facts, postgres),
        diverged=diverged(facts),
        holder=holder(facts),
        task_runs=task_runs(facts.connect),
    )


def offset_unknown(facts: Facts) -> bool:
    """Return whether the stored offset is unavailable, because there is no REST API or offsets endpoint."""
    return facts.names.external or (facts.connect is not None and not facts.connect.offset_known)


def _may_have_offset(facts: Facts, postgres: PostgresSample) -> bool:
    """Return whether the connector may have stored an offset that cannot be read from here.

    If so, a missing slot is assumed to have existed, and `recover` is suggested instead of `apply`.
    """
    if facts.names.external and postgres.publication is None:
        return False  # apply has not run yet
    return offset_unknown(facts)


def seen_before(facts: Facts) -> bool:
    """Return whether the slot existed in any earlier sample of this server."""
    return any(point.confirmed is not None for point in facts.sample_past)


def fails_before_first_offset(facts: Facts) -> bool:
    """Return whether the task has failed and there is no evidence that it ever delivered a record."""
    connect = facts.connect
    if connect is None or connect.offset_lsn is not None or connect.offset_unreadable:
        return False
    if any(point.offset is not None or point.pid is not None for point in facts.sample_past):
        return False
    return "FAILED" in (connect.state, *(task.state for task in connect.tasks))


def confirmed_before(facts: Facts) -> int | None:
    """Return the slot's last known confirmed position before the current sample, or None.

    Use this value when comparing the slot with Kafka Connect's stored offset. Within one sample, the slot may
    be read later than the offset, and would then wrongly appear to be ahead. Samples from before a failover,
    a restore or a recreation of the slot are not used.
    """
    positions = [point.confirmed for point in facts.past if point.confirmed is not None]
    return positions[-1] if positions else None


def holder(facts: Facts) -> HolderKind:
    """Determine who is using the replication slot: this pipeline's connector or another client.

    The result is UNKNOWN if the client cannot be identified, or if the slot is inactive.
    """
    sender, connect = facts.sender, facts.connect
    if sender is None:
        return HolderKind.UNKNOWN
    if connect is not None and connect.state is None:  # ours does not exist, so another client is reading
        return HolderKind.UNKNOWN
    if not sender.application and sender.backend_type not in (None, "walsender"):
        return HolderKind.UNKNOWN

    return holder_kind(
        sender,
        connect.config if connect else None,
        expected_user=facts.names.connector_user,
        worker=connect.tasks[0].worker if connect and connect.tasks else "",
        running=task_runs(connect),
    )


def task_runs(connect: ConnectSample | None) -> bool:
    """Return whether any task of the connector is running."""
    return connect is not None and connect.has_running_task


def _slot_as_before(facts: Facts, slot: Slot) -> Slot:
    """Return the slot with its confirmed position from an earlier sample (see `confirmed_before`).

    The slot's restart_lsn is capped at that position. If no earlier sample has a position, the confirmed
    position of the result is None.
    """
    confirmed = confirmed_before(facts)
    restart = slot.restart_lsn
    if restart is not None and confirmed is not None:
        restart = min(restart, confirmed)
    return replace(slot, restart_lsn=restart, confirmed_lsn=confirmed)


def _stored_offset(connect: ConnectSample | None) -> StoredOffset | None:
    """Return the stored offset, or None if it is unknown. If it is unreadable, its position is None."""
    if connect is None or (connect.offset_lsn is None and not connect.offset_unreadable):
        return None
    return StoredOffset(connect.offset_lsn)


def _log_end(facts: Facts, postgres: PostgresSample) -> int:
    """Return the highest WAL position that is plausible for the connector's stored offset.

    This is the end of the WAL plus a margin, because Kafka Connect may have stored a newer offset just
    after PostgreSQL was sampled.

    The margin is left out if the previous sample's offset is also beyond the end of the WAL. That
    offset was read before PostgreSQL was sampled, so timing cannot explain the difference.
    """
    end = postgres.server.wal_position
    if end is None:
        return HIGHEST_LSN

    earlier_offsets = [point.offset for point in facts.whole_past if point.offset is not None]
    offset = facts.connect.offset_lsn if facts.connect else None
    was_beyond_end = (
        bool(earlier_offsets)
        and earlier_offsets[-1] > end
        and offset is not None
        and offset >= earlier_offsets[-1]
    )
    return end if was_beyond_end else end + facts.thresholds.quiet_bytes


def diverged(facts: Facts) -> bool:
    """Return whether the connector's offset points into WAL that a restore or failover discarded.

    Such an offset looks valid again once the new WAL has grown past it. The check therefore relies on earlier
    samples and on the open gaps. A recreated server reuses the WAL positions of the old one, so two offsets
    are considered equal only if their timestamps match too.
    """
    offset = facts.present.offset
    if offset is None:
        return False
    if offset in (gap.position for gap in remembered(facts)):
        return True

    with_same_offset = [
        point
        for point in facts.whole_past
        if (point.offset, point.offset_at) == (offset, facts.present.offset_at)
    ]
    if not with_same_offset:
        return False

    first_seen_at = with_same_offset[0].at
    later = [point for point in facts.whole_past if point.at >= first_seen_at]
    if contradicts(offset, first_seen_at, _marks(later), SAMPLE_SECONDS):
        return True
    # The WAL position went backwards after the offset was seen, and the slot is now before that offset.
    return _went_backwards([*later, facts.present]) and _beyond_slot(facts, offset)


def reader_passed_offset(facts: Facts) -> bool:
    """Return whether the connector itself advanced the slot past its stored offset, which loses no rows.

    The JDBC driver can confirm WAL that contains no captured changes. It does so if Debezium's
    `lsn.flush.mode` is `connector_and_driver`. In some releases, it does so regardless of the configuration.
    """
    config = (facts.connect.config if facts.connect else None) or {}
    if config.get("lsn.flush.mode") == "connector_and_driver":
        return True

    # Otherwise, the same session must have held the slot while restart_lsn passed the offset.
    offset = facts.present.offset or 0
    with_slot = [point for point in facts.points if point.restart is not None]
    return any(
        before.pid is not None and before.pid == after.pid
        for before, after in pairwise(with_slot)
        if (before.restart or 0) <= offset < (after.restart or 0)
    )


def open_gaps(facts: Facts) -> tuple[Gap, ...]:
    """Return all open gaps. They are taken from the sample if it lists them, or else from the gap table."""
    if facts.sample.gaps is not None:
        return facts.sample.gaps
    table = facts.postgres.gap_table if facts.postgres else None
    return table.open if table else ()


def remembered(facts: Facts) -> tuple[Gap, ...]:
    """Return the open gaps for which events may be missing from the topics.

    This leaves out the gaps about records that expired before a consumer group had read them.
    """
    return tuple(gap for gap in open_gaps(facts) if not ExpiredRecords.of(gap))


def _marks(points: Sequence[Point]) -> Iterator[LogMark]:
    for point in points:
        if point.wal is not None:
            yield LogMark(point.at, point.wal)


def _went_backwards(points: Sequence[Point]) -> bool:
    wal_positions = [point.wal for point in points if point.wal is not None]
    return any(after < before for before, after in pairwise(wal_positions))


def _beyond_slot(facts: Facts, offset: int) -> bool:
    slot = facts.slot
    return slot is not None and slot.confirmed_lsn is not None and offset > slot.confirmed_lsn

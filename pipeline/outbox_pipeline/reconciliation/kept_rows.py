"""Track since when the delete trigger guarantees that every lost event still has its row.

The reconciliation finds a lost event by its row, so it cannot notice the loss of an event whose row was
deleted. With `outbox.rows: kept`, a trigger on the outbox table refuses deletes. If that trigger was created
together with the table and was never disabled, every event has its row.

A trigger that was added or enabled later protects only the events written after that moment. Earlier events
whose rows were deleted may still be waiting in the replication slot, or may have been lost in an outage that
is not over yet. The reconciliation therefore relies on a late trigger only after it has confirmed that all
earlier events were delivered.
"""

from __future__ import annotations

from dataclasses import replace

from outbox_pipeline.reconciliation.checkpoint import MAX_BIGINT, Checkpoint, LateTrigger, Mark
from outbox_pipeline.reconciliation.rows import Rows
from outbox_pipeline.reconciliation.status import Outcome
from outbox_pipeline.servers.postgres.delete_trigger import DeleteTrigger


def kept_since(trigger: DeleteTrigger | None, noted: LateTrigger | None) -> float | None:
    """Return the epoch time since which every lost event is guaranteed to still have its row. No I/O.

    For a late trigger, this is when all earlier events were confirmed as delivered. Returns 0 if rows have
    always been protected, and None if there is currently no such guarantee. `trigger` is the trigger's state
    in the catalog. `noted` is the checkpoint's entry for a trigger that was added late.
    """
    if trigger is None or not trigger.enabled:
        return None
    if noted is None:  # `unaltered` means that the trigger was not disabled since it was created or restored
        return 0.0 if trigger.created_with_table and trigger.unaltered else None

    # pg_restore and pg_upgrade give the trigger a new version. They copy the trigger and the checkpoint
    # together, so the checkpoint's record still applies.
    restored = noted.table_version != trigger.table_version and trigger.unaltered
    return noted.passed_at if restored or noted.version == trigger.version else None


def follow_trigger(checkpoint: Checkpoint, rows: Rows, target: Mark) -> None:
    """Update `checkpoint.late_trigger` if the delete trigger was added or enabled after table creation.

    When the trigger is first seen, the outbox's last position and the end of the WAL are recorded. Once the
    publisher has delivered the events up to that point, the time is recorded as well. Call this function
    after the rows up to `target` have been compared with Kafka.
    """
    trigger, noted = rows.state.trigger, checkpoint.late_trigger
    since = kept_since(trigger, noted)
    if trigger is None or not trigger.enabled or since == 0.0:
        return

    if noted is None or (noted.version, noted.table_version) != (trigger.version, trigger.table_version):
        position = rows.read_last_position()  # the sequence's value, whether or not a row has it
        noted = LateTrigger(trigger.version, trigger.table_version, position, rows.read_log_end(), since)
    if noted.passed_at is None and _has_passed(checkpoint, rows, target, noted):
        noted = replace(noted, passed_at=rows.state.at)
    checkpoint.late_trigger = noted


def _has_passed(checkpoint: Checkpoint, rows: Rows, target: Mark, trigger: LateTrigger) -> bool:
    """Return whether all events written before the trigger are known to have been delivered."""
    position = min(trigger.position, rows.read_last_position())  # the sequence may have been restarted
    if checkpoint.decided < position or checkpoint.positions(Outcome.MISSING):
        return False
    if checkpoint.relayed or not position:  # no earlier event can wait in a slot
        return True

    # The proof below is a later row whose record came through the slot. While an outboxctl command is at work
    # (no LSN) or a slot is gone (MAX_BIGINT), the record may have come from a replay or a recovery instead.
    if not target.confirmed or MAX_BIGINT in target.confirmed:
        return False
    # A delivered row proves progress only for its own shard, so every shard's slot must be past the trigger.
    if len(target.confirmed) > 1 and min(target.confirmed) < trigger.lsn:
        return False

    later_rows = rows.read_by_topic(position, checkpoint.decided)  # both ends are included
    return any(map(checkpoint.delivered_among, later_rows.values()))

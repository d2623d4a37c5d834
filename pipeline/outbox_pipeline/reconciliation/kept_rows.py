"""Decide since when every event that could be lost has had a row.

The trigger of `outbox.rows: kept` vouches only for the events that were written after it. If it was created
with the table and never disabled, those are all events. Otherwise, earlier events without a row may still
wait in the slot, or may have been lost in an outage that is not over. Such a trigger therefore counts only
from the moment at which the publisher is seen to have delivered everything before it.
"""

from __future__ import annotations

from dataclasses import replace

from outbox_pipeline.reconciliation.checkpoint import MAX_BIGINT, Checkpoint, LateTrigger, Mark
from outbox_pipeline.reconciliation.rows import Rows
from outbox_pipeline.reconciliation.status import Outcome
from outbox_pipeline.servers.postgres.delete_trigger import DeleteTrigger


def kept_since(trigger: DeleteTrigger | None, noted: LateTrigger | None) -> float | None:
    """Return the time since which no fault can have lost an event without a row; 0 for always. Pure.

    Returns None if a fault can do so even now. `noted` is what the checkpoint remembers.
    """
    if trigger is None or not trigger.enabled:
        return None
    if noted is None:  # `unaltered` means that the trigger was not disabled since it was created or restored
        return 0.0 if trigger.created_with_table and trigger.unaltered else None

    # A dump carries the trigger and the checkpoint into a new table together.
    restored = noted.table_version != trigger.table_version and trigger.unaltered
    return noted.passed_at if restored or noted.version == trigger.version else None


def follow_trigger(checkpoint: Checkpoint, rows: Rows, target: Mark) -> None:
    """Note a trigger that is new, and when the publisher has passed it. Call this after judging `target`."""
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
    """Return whether the publisher is seen to have delivered everything from before the trigger."""
    position = min(trigger.position, rows.read_last_position())  # the sequence may have been restarted
    if checkpoint.decided < position or checkpoint.positions(Outcome.MISSING):
        return False
    if checkpoint.relayed or not position:  # no earlier event can wait in a slot
        return True

    # While a command is at work (no LSN) or a slot is gone (MAX_BIGINT), a record may be that of a replay or
    # a recovery.
    if not target.confirmed or MAX_BIGINT in target.confirmed:
        return False
    # One row speaks only for its own shard.
    if len(target.confirmed) > 1 and min(target.confirmed) < trigger.lsn:
        return False

    later_rows = rows.read_by_topic(position, checkpoint.decided)  # both ends are included
    return any(map(checkpoint.delivered_among, later_rows.values()))

"""The rules that detect faults. Each is a function that takes `Facts` and returns a `Finding` or None."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

from outbox_connectors.findings import Finding, Severity
from outbox_pipeline.watch.estimates.facts import Facts
from outbox_pipeline.watch.rules.formatting import duration, size, span
from outbox_pipeline.watch.sources.sample import PostgresSample, Slot
from outbox_pipeline.watch.thresholds import Thresholds
from outbox_pipeline.watch.verdict import SecondsLeft, rank

FAR_SECONDS = 90 * 86_400.0  # a loss that is further away is not mentioned

Rule: TypeAlias = Callable[[Facts], Finding | None]


def urgency(facts: Facts, base: Severity, standing: float = 0.0) -> Severity:
    """Return the severity for a finding whose normal severity is `base`.

    The severity is raised if events may soon be lost, or if delivery has been stalled for too long.
    `standing` is the number of seconds for which delivery has been stalled.
    """
    if base is Severity.WARNING and standing >= facts.thresholds.stalled_critical:
        return Severity.CRITICAL
    return severity_by_time(facts.left, base, facts.thresholds)


def severity_by_time(left: SecondsLeft | None, base: Severity, limits: Thresholds) -> Severity:
    """Return the severity `base`, or a higher severity if little time is left.

    `left` is the forecast time until the replication slot is invalidated or the disk is full. `limits`
    holds the thresholds for WARNING and CRITICAL.
    """
    if left is None or left.earliest is None:
        return base
    # A few seconds of history say little about the next hour: checkpoints and vacuum write in bursts.
    sight = left.history_seconds * limits.sight
    if left.earliest < min(limits.critical_left, sight):
        return Severity.CRITICAL
    near = left.earliest < min(limits.warn_left, sight)
    return max(base, Severity.WARNING, key=rank) if near else base


def time_left(facts: Facts) -> str:
    """Format the current forecast as a message suffix, such as `; the disk will be full in ...`.

    Returns an empty string if there is no forecast or it is more than FAR_SECONDS away.
    """
    return worded(facts.left)


def worded(left: SecondsLeft | None) -> str:
    """Format a forecast as a message suffix, such as `; the slot will be invalidated in ...`.

    Returns an empty string if there is no forecast or it is more than FAR_SECONDS away.
    """
    if left is None or (left.earliest is None and left.expected is None):
        return ""
    if min(seconds for seconds in (left.earliest, left.expected) if seconds is not None) > FAR_SECONDS:
        return ""
    what = "the slot will be invalidated" if left.end.value == "invalidation" else "the disk will be full"
    basis = (
        f" (estimated from {duration(left.history_seconds)} of history)"
        if left.history_seconds < 86_400 * 0.9
        else ""
    )
    return f"; {what} in {span(left.earliest, left.expected)}{basis}"


def since(seconds: float) -> str:
    """Format a duration for the end of a sentence: ` (for 3 min)`; empty if it is less than a second."""
    return f" (for {duration(seconds)})" if seconds >= 1 else ""


def waiting(facts: Facts) -> str:
    """Return how much WAL the connector has not confirmed, as text: `; 3.1 MB of WAL waiting`."""
    if facts.unconfirmed is None:
        return ""
    rate = f", growing by {size(facts.wal_rate)}/s" if facts.wal_rate and facts.wal_rate >= 1024 else ""
    return f"; {size(facts.unconfirmed)} of WAL waiting{rate}"


def kept_by(slot: Slot, postgres: PostgresSample) -> int:
    """Return the bytes of WAL that a slot retains."""
    return max(0, postgres.server.wal_position - (slot.restart_lsn or postgres.server.wal_position))


def slot_title(slot: Slot, postgres: PostgresSample) -> str:
    """Describe a slot and the process using it, so that an operator can identify its owner."""
    sender = next((found for found in postgres.senders if found.pid == slot.active_pid), None)
    whose = f"of database {slot.database}" if slot.database else "of a standby or a backup"
    if slot.active_pid is None:
        used = "not in use"
    elif sender is None:
        used = f"used by process {slot.active_pid}"
    else:
        used = f"used by process {sender.pid}, {sender.application or sender.user or 'unknown'}"
        used += f", from {sender.client or 'this host'}"
    return f"slot {slot.name} ({slot.kind}, {whose}, {used})"

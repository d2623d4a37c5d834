"""Health rules about WAL that piles up."""

from __future__ import annotations

from collections.abc import Iterator

from outbox_connectors.findings import Finding, NextStep, Problem, Severity
from outbox_connectors.shared.text.formatting import duration, size
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.servers.postgres.catalog import Slot
from outbox_pipeline.watch.estimates.facts import Facts, retained_bytes, unchanged_seconds, unchanged_since
from outbox_pipeline.watch.estimates.pins import oldest_writer
from outbox_pipeline.watch.rules import (
    Effect,
    Setup,
    VerdictKind,
    declared,
    rule_of,
    severity_by_time,
    slot_title,
    urgency,
)
from outbox_pipeline.watch.rules.figures import disk_figures, wal_figures, wal_limit
from outbox_pipeline.watch.rules.next_steps import SPEED_UP, look_at, look_at_connector, look_at_slot
from outbox_pipeline.watch.sources.sample import PostgresSample
from outbox_pipeline.watch.verdict import End, SecondsLeft


@VerdictKind(
    "pinned_by_transaction",
    "slot",
    "An open transaction holds back the slot",
    Severity.WARNING,
    precedence=720,
    setups=Setup.ANY_SLOT,
    effect=Effect.WAL_GROWS,
)
def pinned_by_transaction(facts: Facts) -> Problem | None:
    """Report an open transaction that keeps the slot's `restart_lsn` from advancing.

    WAL then piles up even though events are being delivered, and restarting the connector does not
    help. The cause can be any transaction on the server that has written data, including a prepared
    transaction (measured on PostgreSQL 13 to 18).
    """
    slot, transaction = facts.slot, facts.pin
    if slot is None or transaction is None or facts.retained is None or facts.unconfirmed is None:
        return None
    if transaction == facts.sample.snapshot_session:
        return None

    left = facts.left
    is_end_near = (
        left is not None and left.earliest is not None and left.earliest < facts.thresholds.warn_left
    )
    pinned_bytes = facts.retained - facts.unconfirmed  # confirmed, but still kept

    # Unless time is short, report the transaction only if it keeps much WAL, and the connector does not have
    # a large backlog that keeps even more.
    if not is_end_near and (
        pinned_bytes < _pinned_bytes_limit(facts)
        or facts.unconfirmed > max(pinned_bytes, facts.thresholds.quiet_bytes)
    ):
        return None

    age = (
        f" that has been open for {duration(transaction.seconds)}" if transaction.seconds is not None else ""
    )
    shown_bytes = max(pinned_bytes, facts.retained if is_end_near else 0)
    return Problem(
        f"a transaction{age} forces slot {slot.name} to keep {size(shown_bytes)} of WAL, and restarting the "
        "connector will not help",
        look_at(transaction),
        evidence={
            "xid": transaction.xid,
            "catalog_xmin": slot.catalog_xmin,
            "gap_bytes": pinned_bytes,
            "pid": transaction.pid,
            "gid": transaction.gid,
            "database": transaction.database,
        },
        stalled=0.0,  # makes the finding critical if little time is left
        details=wal_figures(facts),
        explanation=(f"The WAL is held by {transaction.title}",),
    )


@rule_of("pinned_by_transaction", Setup.ANY_SLOT)
def _slot_creation_waits(facts: Facts) -> Problem | None:
    """Report a slot that is still being created, because it must wait for open transactions to finish.

    Only transactions that have written data delay the creation. Meanwhile, the slot is active and has no
    confirmed position (measured on PostgreSQL 18).
    """
    slot, postgres = facts.slot, facts.postgres
    if slot is None or postgres is None or slot.kind != "logical" or facts.is_copy:
        return None
    if not slot.active or slot.confirmed_lsn is not None:
        return None

    cause = f"slot {slot.name} is still being created, so nothing is delivered yet"
    writer = oldest_writer(postgres)
    if writer is None:
        return Problem(
            cause,
            NextStep(
                "check again later. Slot creation waits for all open transactions that have written data"
            ),
        )
    age = f" that has been open for {duration(writer.seconds)}" if writer.seconds is not None else ""
    return Problem(
        cause,
        look_at(writer),
        evidence={"xid": writer.xid, "pid": writer.pid, "gid": writer.gid, "database": writer.database},
        stalled=facts.session_seconds,
        details=wal_figures(facts),
        explanation=(f"Slot creation is waiting for a transaction{age}: {writer.title}",),
    )


def _pinned_bytes_limit(facts: Facts) -> int:
    """Return the threshold, in bytes of retained WAL, for reporting an open transaction.

    The threshold is `thresholds.pinned_bytes`, but at most a tenth of max_slot_wal_keep_size.
    """
    cap = facts.postgres.server.settings.slot_cap_bytes if facts.postgres else None
    limit = facts.thresholds.pinned_bytes
    return min(limit, cap // 10) if cap else limit


@VerdictKind(
    "wal_kept_by_other_slot",
    "slot",
    "Another slot makes WAL pile up",
    Severity.WARNING,
    precedence=880,
    setups=Setup.ANY_SLOT | Setup.RELAY,
    effect=Effect.WAL_GROWS,
)
def wal_kept_by_other_slot(facts: Facts) -> Problem | None:
    """Report another stalled slot that retains a lot of WAL.

    The slot is reported only if WAL retention is unlimited or the disk is filling up.
    """
    other, postgres = facts.other, facts.postgres
    if other is None or postgres is None:
        return None

    kept_bytes = retained_bytes(postgres, other) or 0
    is_fault = kept_bytes >= facts.thresholds.other_slot_bytes and _grows_unchecked(facts, postgres, other)
    severity = severity_by_time(
        facts.disk_forecast, Severity.WARNING if is_fault else Severity.OK, facts.thresholds
    )
    if severity is Severity.OK:
        return None

    return Problem(
        f"{slot_title(other)} keeps {size(kept_bytes)} of WAL and is not advancing",
        look_at_slot(other),
        evidence={"slot": other.name, "retained": kept_bytes, "pid": other.active_pid},
        severity=severity,
        details=(*disk_figures(facts, postgres), wal_limit(postgres, facts.sample.disk)),
        explanation=(
            "A full disk would stop every database on this server, including the database of this pipeline",
        ),
    )


def _grows_unchecked(facts: Facts, postgres: PostgresSample, other: Slot) -> bool:
    """Return whether WAL retention is unlimited and `other` is inactive or has been stalled for minutes."""
    if postgres.server.settings.slot_cap_bytes is not None:
        return False
    still_seconds = unchanged_seconds(facts.points, lambda point: point.other_restart)
    return not other.active or still_seconds >= facts.thresholds.stalled_critical


@VerdictKind(
    "time_running_out",
    "slot",
    "The WAL is approaching its limit",
    Severity.WARNING,
    precedence=940,
    setups=Setup.ANY_SLOT,
)
def time_running_out(facts: Facts) -> Problem | None:
    """Report that the slot will soon be invalidated or the disk will soon be full, and list likely causes.

    The rule applies only while WAL is piling up, because `facts.left` is None otherwise. Nothing is reported
    if the connector is expected to clear its backlog in time (`facts.will_be_gone`).
    """
    slot, left, severity = facts.slot, facts.left, time_running_out_severity(facts)
    if slot is None or left is None or severity is Severity.OK:
        return None

    explanation = ["No cause was found"]
    step = NextStep("see which slot keeps WAL", (outboxctl("slots"),))
    if causes := list(_likely_causes(facts, slot, left)):
        explanation = [f"Likely cause: {causes[0].summary}", *(f"or {other.summary}" for other in causes[1:])]
        step = causes[0].next_step

    progress = "is falling behind" if facts.falls_behind else "is not advancing"
    return Problem(
        f"slot {slot.name} {progress}, and its retained WAL is approaching the limit",
        step,
        explanation=tuple(explanation),
        evidence={"retained": facts.retained, "wal_rate": facts.wal_rate, "end": left.end.value},
        severity=severity,
        details=wal_figures(facts),
    )


def time_running_out_severity(facts: Facts) -> Severity:
    """Return the severity of `time_running_out`, which is OK if that verdict does not apply."""
    slot, left = facts.slot, facts.left
    if slot is None or left is None or facts.will_be_gone:
        return Severity.OK
    if not facts.falls_behind and _awaits_next_flush(facts, slot, left):
        return Severity.OK
    return urgency(facts, Severity.OK)


def _awaits_next_flush(facts: Facts, slot: Slot, left: SecondsLeft) -> bool:
    """Return whether restart_lsn may simply be waiting for the next offset flush.

    restart_lsn lags by up to two offset flushes, which are a minute apart by default. It therefore does not
    move immediately after an idle period. After a busy period, the slot still retains the last minute or two
    of WAL.

    The result is False if the slot is inactive, a transaction holds it back, or only minutes are left.
    """
    is_end_near = left.earliest is not None and left.earliest < facts.thresholds.stalled_critical
    last_move = unchanged_since(facts.points, lambda point: point.restart)
    if not slot.active or facts.pin is not None or is_end_near or last_move is None:
        return False

    # restart_lsn was seen to advance, and little WAL has piled up since.
    if last_move is not facts.points[0] and not facts.has_piled_up(
        min(last_move.wal or 0, slot.confirmed_lsn or 0)
    ):
        return True

    # Or records have only just started to arrive after an idle period.
    quiet_until = max(point.at for point in facts.points if point.produced == last_move.produced)
    return facts.records_arrive and facts.sample.at - quiet_until < 2 * facts.thresholds.stuck


def without_explained(findings: list[Finding]) -> list[Finding]:
    """Return the findings, leaving out `time_running_out` if it is redundant.

    `time_running_out` is a general warning that WAL is piling up. It is redundant if another finding
    identifies the cause and is at least as severe.
    """
    causes = [finding for finding in findings if Effect.WAL_GROWS in declared()[finding.code].effect]
    worst_rank = max((finding.severity.rank for finding in causes), default=-1)
    return [
        finding
        for finding in findings
        if finding.code != "time_running_out" or finding.severity.rank > worst_rank
    ]


def _likely_causes(facts: Facts, slot: Slot, left: SecondsLeft) -> Iterator[Problem]:
    """Yield the possible reasons why WAL piles up, each with a next step. Only the first step is shown."""
    postgres = facts.postgres
    if postgres is None:
        return

    if facts.sample.snapshot_session is not None:
        advice = "allow enough WAL space for the snapshot to finish. A restart would repeat the snapshot"
        yield Problem("the connector is taking a snapshot", NextStep(advice, (outboxctl("slots"),)))
        return

    if (holder := facts.pin) is not None:
        age = f", open for {duration(holder.seconds)}" if holder.seconds is not None else ""
        yield Problem(f"{holder.title}{age}", look_at(holder))
    if left.end is End.DISK and facts.other is not None:
        yield Problem(slot_title(facts.other), look_at_slot(facts.other))
    if not slot.active:
        yield Problem(
            "nothing is reading the slot", look_at_connector("find out why the connector is not running")
        )
    elif facts.falls_behind:
        yield Problem("changes are written faster than they are delivered", SPEED_UP)
    elif facts.unconfirmed:
        eta = facts.eta
        when = f" (catching up would take {duration(eta)} at the present rate)" if eta is not None else ""
        yield Problem(
            f"the slot's consumer (process {slot.active_pid}) has not confirmed {size(facts.unconfirmed)} "
            f"of WAL{when}, and its position has not moved for {duration(facts.confirmed_still)}",
            look_at_connector("read the worker's log"),
        )

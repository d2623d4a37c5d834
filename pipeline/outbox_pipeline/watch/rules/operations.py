"""Rules that report a running recovery and overdue maintenance."""

from __future__ import annotations

import re
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Final

from outbox_connectors.findings import NextStep, Problem, Severity
from outbox_connectors.shared.text.formatting import duration
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.provision.tables import DAYS_AHEAD
from outbox_pipeline.servers.postgres.positions import judge
from outbox_pipeline.watch.estimates.facts import Facts
from outbox_pipeline.watch.past.history import DAY_SECONDS
from outbox_pipeline.watch.rules import NO_TASK, Effect, Setup, VerdictKind
from outbox_pipeline.watch.rules.connector import down_seconds
from outbox_pipeline.watch.rules.figures import wal_figures
from outbox_pipeline.watch.rules.relay import relayed
from outbox_pipeline.watch.rules.slot_and_offset import state_of
from outbox_pipeline.watch.sources.sample import OutboxSample, PostgresSample

_DAY_OF_PARTITION: Final = re.compile(r"_(\d{8})$")
_REPAIRED: Final = {"slot_lost", "slot_missing", "slot_taken", "history_diverged", "events_missing"}

_RECOVERY_SESSION = "outboxctl recover"  # its application_name


@VerdictKind(
    "recovery_running",
    "connector",
    "A recovery is running",
    Severity.CRITICAL,
    precedence=130,
    setups=Setup.OUTBOX | Setup.RELAY,
    effect=Effect.STANDSTILL,
    explains=NO_TASK | _REPAIRED,
    # The recovery has stopped the connector and replaced its offset. Resuming it would break the order.
    hides=frozenset({"offset_behind_slot", "connector_stopped", "connector_down", "catching_up"}),
)
def recovery_running(facts: Facts) -> Problem | None:
    """Report that a recovery is running.

    The finding is a warning if the pipeline is intact: no event is missing, and either the relay is the
    publisher or the connector is active or able to resume. For a broken pipeline, the finding stays critical
    until the pipeline is intact again, because the recovery might hang.

    While delivery is stopped, a warning also becomes critical if the slot has been inactive for too long, or
    if little time is left.
    """
    holder = facts.postgres.lock_holder if facts.postgres else None
    if holder is None or holder.application != _RECOVERY_SESSION:
        return None

    status = facts.sample.reconciliation
    delivers = relayed(facts) or (facts.slot is not None and facts.slot.active)
    is_intact = (delivers or _can_resume(facts)) and not (status and status.missing)

    cause = f"{outboxctl('recover')} is running (pid {holder.pid} on the database server)"
    if not delivers:
        cause += ", and new events wait until the connector starts again"
    return Problem(
        cause,
        NextStep("wait until the recovery has finished, and do not change the connector in the meantime"),
        evidence={"pid": holder.pid},
        severity=Severity.WARNING if is_intact else Severity.CRITICAL,
        stalled=None if delivers else down_seconds(facts),  # as severe as connector_stopped, which it hides
        details=wal_figures(facts),
    )


def _can_resume(facts: Facts) -> bool:
    """Return whether the connector is known to be able to resume from its stored offset."""
    if facts.postgres is None or facts.connect is None or facts.connect.offset_lsn is None:
        return False
    findings = judge(state_of(facts, facts.postgres))
    return all(finding.severity is not Severity.CRITICAL for finding in findings)


@VerdictKind(
    "maintenance_overdue",
    "table",
    "The maintenance of the outbox is overdue",
    Severity.WARNING,
    precedence=970,
    setups=Setup.OUTBOX | Setup.RELAY,
)
def maintenance_overdue(facts: Facts) -> Problem | None:
    """Report that daily partitions are running out or that old rows are not being pruned.

    The rule inspects the tables, so it works whether the watch, the relay or a scheduled job does the
    maintenance.
    """
    postgres = facts.postgres
    if postgres is None or postgres.outbox is None or postgres.server.in_recovery:
        return None

    few_partitions = _few_partitions(facts, postgres, postgres.outbox)
    signs = [*filter(None, [few_partitions]), *_old_rows(facts, postgres, postgres.outbox)]
    if not signs:
        return None
    return Problem(
        signs[0],
        NextStep(
            "run this command now as the table's owner. Schedule it daily, unless the watch or the relay "
            "does the maintenance. If the command cannot prune some old rows, it prints the reason",
            (outboxctl("prune"),),
        ),
        explanation=tuple(signs[1:]),
    )


def _few_partitions(facts: Facts, postgres: PostgresSample, outbox: OutboxSample) -> str | None:
    """Return a warning if the outbox is running out of daily partitions, or else None."""
    if not (facts.names.daily and outbox.partitions):
        return None

    seconds_left = _end_of_last_day(outbox.partitions) - postgres.server.clock
    if seconds_left >= DAYS_AHEAD * DAY_SECONDS - facts.thresholds.maintenance_overdue:
        return None

    table = facts.names.table
    if seconds_left <= 0:
        return f"the daily partitions of {table} have run out, so new rows go to its default partition"
    return f"the daily partitions of {table} will run out in {duration(seconds_left)}"


def _end_of_last_day(partitions: Iterable[str]) -> float:
    """Return the epoch time at which the last daily partition ends, or 0 if there is none."""
    ends = [0.0]
    for match in filter(None, map(_DAY_OF_PARTITION.search, partitions)):
        try:
            ends.append(datetime.strptime(match[1], "%Y%m%d").replace(tzinfo=UTC).timestamp() + DAY_SECONDS)
        except ValueError:  # the partition was not named by outboxctl
            continue
    return max(ends)


def _old_rows(facts: Facts, postgres: PostgresSample, outbox: OutboxSample) -> tuple[str, ...]:
    """Return the sentences that describe a row which should have been pruned days ago, if there is one."""
    retention, status = facts.names.retention_seconds, facts.sample.reconciliation
    if retention is None or (status and (status.missing or status.unknown)):
        return ()  # such rows must be kept, and are reported by another verdict

    ages = {f"{facts.names.table}_history": postgres.relay.history_seconds if postgres.relay else None}
    if not relayed(facts):  # a relay's outbox holds only rows that are not published yet
        ages[facts.names.table] = outbox.oldest_seconds

    # A daily partition is dropped only once its youngest row is old, which takes one day more.
    limit = retention + DAY_SECONDS + facts.thresholds.maintenance_overdue
    for table, age in ages.items():
        if age is not None and age > limit:
            return (
                "old rows are not being pruned",
                f"Table {table} has a row that is {duration(age)} old, but "
                f"outbox.retention is {duration(retention)}",
            )
    return ()

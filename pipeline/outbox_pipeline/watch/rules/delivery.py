"""Report the results of the reconciliation, and drift in the connector's configuration."""

from __future__ import annotations

from dataclasses import replace

from outbox_connectors.findings import Detail, Finding, NextStep, Problem, Severity
from outbox_connectors.shared.text.formatting import count, duration
from outbox_connectors.shared.text.shell import outboxctl, sentence
from outbox_pipeline.connect.registration import fingerprint
from outbox_pipeline.reconciliation import Outcome, OutcomeCount, ReasonCode, ReconciliationStatus
from outbox_pipeline.reconciliation.status import ONCE_DELIVERED
from outbox_pipeline.servers.plan import APPLY
from outbox_pipeline.servers.postgres import delete_trigger
from outbox_pipeline.servers.postgres.positions import RECOVER, RECOVERY
from outbox_pipeline.servers.state.gap_table import described
from outbox_pipeline.servers.state.scope import write_off_command
from outbox_pipeline.watch.estimates.facts import Facts, lasted
from outbox_pipeline.watch.rules import Setup, VerdictKind, arrivals, slot
from outbox_pipeline.watch.rules.next_steps import RECREATE_TOPIC
from outbox_pipeline.watch.rules.slot_and_offset import remembered

# Verdicts for a pipeline without problems. If any shard is unverified, so is the whole pipeline.
VerdictKind("unverified", "", "Delivery cannot be verified", Severity.OK, precedence=9000)
VerdictKind("verifying", "", "Delivery is being verified", Severity.OK, precedence=9010)
VerdictKind("healthy", "", "The pipeline is healthy", Severity.OK, precedence=9020)
VerdictKind("idle", "", "The pipeline is idle", Severity.OK, precedence=9040)

NO_FAULT = frozenset({"unverified", "verifying", "healthy", "idle"})

SHOWN = 3  # ids, topics or properties in one finding
CATCH_UP = NextStep(
    "wait until the outbox has been compared with Kafka. If an open transaction blocks the comparison, ask "
    "its owner to commit or roll back. If the comparison cannot keep up, run the watch as a service",
    (outboxctl("status --wait 300"),),
)
AUDIT = NextStep(
    "find out whether these events are missing. If they are, check whether they are filtered or rerouted by "
    "the connector's transforms, its include lists or the kafka.topic setting",
    (outboxctl("audit"),),
)
PUBLISH_UNKNOWN = NextStep(
    "publish the events again. Consumers that use an inbox will skip any duplicates. If you know that the "
    "consumers have received the events, run the write-off command with --only-unknown instead",
    (outboxctl("recover --include-unknown"),),
)


@VerdictKind(
    "events_missing",
    "table",
    "Events are missing from Kafka",
    Severity.CRITICAL,
    precedence=680,  # after the faults that exist now
    setups=Setup.OUTBOX | Setup.RELAY,
)
def events_missing(facts: Facts) -> Problem | None:
    """Report the events that the reconciliation could not find in Kafka, and any open gaps.

    Gaps for records that expired before a group read them are left to `groups.records_expired`.
    """
    status = facts.sample.reconciliation or ReconciliationStatus()
    gaps = remembered(facts)

    if status.missing:
        problem = _describe_missing(status).explained(*(described(gaps).sentences if gaps else ()))
    elif gaps:
        problem = described(gaps)
    else:
        return None

    return replace(
        problem,
        next_step=_recovery_step(facts, status),
        evidence={
            "missing": status.missing,
            "ids": list(status.missing_ids),
            "gaps": [gap.document() for gap in gaps],
        },
    )


def _groups(status: ReconciliationStatus, *outcomes: Outcome) -> list[OutcomeCount]:
    """Return the groups with these outcomes, largest first."""
    groups = [group for group in status.groups if group.outcome in outcomes]
    return sorted(groups, key=lambda group: -group.count)


def _first_few(names: list[str], total: int) -> str:
    """Join the first SHOWN names, and add an ellipsis if `total` is larger."""
    shown = names[:SHOWN]
    ellipsis = ", ..." if total > len(shown) else ""
    return ", ".join(shown) + ellipsis


def _describe_missing(status: ReconciliationStatus) -> Problem:
    groups = _groups(status, Outcome.MISSING)
    topics = list(dict.fromkeys(group.topic for group in groups))
    noticed_at = min((group.since for group in groups), default=status.at)

    summary = (
        f"{count(status.missing, 'event is', 'events are')} missing from {_first_few(topics, len(topics))} "
        f"(detected {duration(max(0.0, status.at - noticed_at))} ago)"
    )
    why = next((group.why for group in groups if group.why), "")
    ids = f"event ids: {_first_few(list(status.missing_ids), status.missing)}" if status.missing_ids else ""
    return Problem(summary, explanation=(why, ids))


def _recovery_step(facts: Facts, status: ReconciliationStatus) -> NextStep:
    """Return the next step for missing events and open gaps.

    If new events are still being lost, the step fixes the cause first. Otherwise, the step normally runs a
    recovery, which republishes the rows. A write-off is suggested only if there is nothing left to publish.
    """
    for rule in (slot.table_missing, slot.publication_missing, slot.table_not_published):
        if facts.slot is not None and (fault := rule(facts)) is not None:
            return fault.next_step
    if facts.slot is not None and facts.sample.drift:
        return restore(facts, lost=True)
    if facts.slot and facts.kafka and facts.kafka.missing_topics:
        return RECREATE_TOPIC

    if status.unavailable and status.repair:
        # Repair first, because otherwise the checkpoint cannot record what the recovery publishes.
        return NextStep(status.remedy, (*status.repair, RECOVER))

    if status.missing > status.missing_without_row or any(gap.needs_repair for gap in remembered(facts)):
        return RECOVERY
    if not status.missing and status.before_recovery:
        return NextStep(
            sentence(
                "list the missing events. The alert clears if there are none. Otherwise, publish each event "
                "with {}, and run the audit again. To use {} instead, first {}",
                outboxctl("replay --id"),
                outboxctl("recover"),
                status.before_recovery,
            ),
            AUDIT.commands,
        )
    if not status.missing:
        return _close_gaps(facts, status)
    return NextStep(
        "the rows are no longer in the outbox, so they cannot be published. Restore them from a backup, or "
        "accept the loss",
        (write_off_command([status.missing_scope], "loss accepted"),),
    )


def _close_gaps(facts: Facts, status: ReconciliationStatus) -> NextStep:
    """Choose between a recovery and a write-off when gaps are open but no event is known to be missing.

    A write-off is advised only if all of these conditions are met:
    - No audit can close the gaps, because rows may have been deleted when each gap occurred.
    - The relay is the publisher, or the slot is active.
    - The reconciliation is up to date and has passed every gap.
    """
    gaps = remembered(facts)
    relayed = facts.postgres is not None and facts.postgres.by_relay(facts.names.slot)
    slot_is_read = facts.slot is not None and facts.slot.active
    if not (relayed or slot_is_read) or not is_current(facts):
        return RECOVERY

    for gap in gaps:
        if status.had_rows_at(gap.seen_at) or (status.compared_until or 0.0) < (gap.seen_at or 0.0):
            return RECOVERY

    return NextStep(
        "no row is missing, but rows may have been deleted from the outbox while the problem lasted, and "
        "their events cannot be checked. Have the application write those events again, or accept that "
        "they may be lost",
        (write_off_command([gap.scope for gap in gaps], "loss accepted"),),
    )


def _decide_unknown(status: ReconciliationStatus) -> NextStep:
    """Return the next step for events whose delivery is unknown.

    The step is a write-off if a recovery cannot resolve any of the causes. Otherwise it republishes the
    events.
    """
    reasons = {group.reason for group in _groups(status, Outcome.UNKNOWN)}
    beyond_recovery = {
        ReasonCode.BEFORE_FIRST_LOOK,
        ReasonCode.ROW_DELETED,
        ReasonCode.SHARED_POSITION,
        ReasonCode.OTHER_TOPIC,
        *ONCE_DELIVERED,
    }
    if not reasons <= beyond_recovery:
        return PUBLISH_UNKNOWN
    return NextStep(
        "if the consumers have received these events, write them off. Otherwise, publish them by running "
        "the recover command with --include-unknown. The write-off command first compares the outbox with "
        "Kafka, and fails if an event is missing",
        (write_off_command([status.unknown_scope], "accepted as unknown"),),
    )


@VerdictKind(
    "events_unknown",
    "table",
    "Events may be missing from Kafka",
    Severity.WARNING,
    precedence=1010,
    setups=Setup.OUTBOX | Setup.RELAY,
)
def events_unknown(facts: Facts) -> Problem | None:
    """Report events that were not found in Kafka for a reason that may be harmless, such as retention."""
    status = facts.sample.reconciliation
    if status is None:
        return None
    groups = _groups(status, Outcome.UNKNOWN)
    if not groups:
        return None

    unknown = sum(group.count for group in groups)
    destination = f"topic {groups[0].topic}" if groups[0].topic else "Kafka"
    return Problem(
        f"could not verify that {count(unknown, 'event')} reached {destination}",
        _decide_unknown(status),
        reason=groups[0].why,
        evidence={"unknown": unknown},
    )


def comparison_age(facts: Facts) -> float | None:
    """Return the number of seconds by which the reconciliation is behind, or None if this is unknown."""
    status = facts.sample.reconciliation
    if status is None or status.unavailable or status.compared_until is None or facts.postgres is None:
        return None
    return max(0.0, facts.postgres.server.clock - status.compared_until)


def is_current(facts: Facts) -> bool:
    """Return whether all rows except those of the last few seconds have been compared with Kafka."""
    age = comparison_age(facts)
    return age is not None and age <= facts.thresholds.comparison_current


def oldest_in_flight(facts: Facts) -> float | None:
    """Return an upper bound on the age of the oldest event in flight: 0 if there is none, None if unknown."""
    status = facts.sample.reconciliation
    if status and not status.in_flight and is_current(facts):
        return 0.0
    return comparison_age(facts)


@VerdictKind(
    "reconciliation_stale",
    "table",
    "Events have not been compared for a while",
    Severity.WARNING,
    precedence=1020,
    setups=Setup.OUTBOX | Setup.RELAY,
)
def reconciliation_stale(facts: Facts) -> Problem | None:
    """Report that the reconciliation is failing or has fallen too far behind.

    If the reconciliation does not cover every event, this rule also reports rows that were written while no
    topic grew. The finding is dropped if another finding already reports that events are not being delivered
    or compared.
    """
    status, age = facts.sample.reconciliation, comparison_age(facts)
    if status is None or facts.postgres is None:
        return None

    if status.fault:
        return Problem(status.fault, NextStep(status.remedy, status.repair))
    if not status.covers_every_event and (suspicion := _rows_without_records(facts)):
        return suspicion
    if status.unavailable:
        return None

    if age is None:  # the first pass has not ended, so its duration counts
        age = lasted(facts.points, lambda point: point.in_first_pass)
    if age < facts.thresholds.reconciliation_stale:
        return None
    return replace(_describe_behind(facts, status), next_step=CATCH_UP, evidence={"seconds": age})


def _rows_without_records(facts: Facts) -> Problem | None:
    """Report rows that were written while no topic grew. This is a suspicion, based on statistics."""
    late = arrivals.overdue(facts)
    if not late or facts.kafka is None:
        return None
    rows = late[0].rows
    seconds = facts.sample.at - (late[0].arrived_at or min(facts.arrivals.since, late[0].awaited_at))
    return Problem(
        "events do not seem to reach Kafka",
        AUDIT,
        evidence={"seconds": seconds, "rows": rows},
        explanation=(
            f"In the last {duration(seconds)}, about {count(rows, 'row')} were written to table "
            f"{facts.names.table}, but its topics received no records",
        ),
    )


def _describe_behind(facts: Facts, status: ReconciliationStatus) -> Problem:
    age = comparison_age(facts)
    what = "some events" if age is None else f"some events from the last {duration(age)}"
    flight = f" ({status.in_flight:,} in flight)" if status.in_flight else ""
    waits = f"Verification is waiting for {status.waiting_for}" if status.waiting_for else ""
    return Problem(f"{what} have not been verified in Kafka yet{flight}", explanation=(waits,))


def in_order(facts: Facts, flow: str, idle: str | None = None) -> Finding:
    """Return the finding of a pipeline without faults: `healthy`, `idle`, `verifying` or `unverified`.

    The cause summarizes what is known about delivery, and `flow` describes the traffic. If no events are
    being written, the caller also passes an `idle` text. This text replaces `flow`, and the verdict is `idle`
    instead of `healthy`.
    """
    status = facts.sample.reconciliation
    key = "idle" if idle else "healthy"
    nothing_else = ("No other problem was found",)
    if status is None:  # only PostgreSQL is watched
        known = Problem("no problem was found" if idle else "events are flowing")
    elif status.unavailable:
        key, summary = "unverified", f"delivery cannot be verified: {status.unavailable}"
        known = Problem(summary, NextStep(status.remedy), explanation=nothing_else)
    elif status.unknown or not is_current(facts):
        key, known = "verifying", _describe_behind(facts, status).explained(*nothing_else)
    elif not status.rows_kept:
        key, delivered = "unverified", _describe_delivered(facts, status)
        summary = f"{delivered}, but rows may be deleted before their delivery is verified"
        known = Problem(summary, NextStep(status.remedy), explanation=nothing_else)
    else:
        known = Problem(_describe_delivered(facts, status))

    evidence = {"unconfirmed": facts.unconfirmed, "insert_rate": facts.insert_rate}
    traffic = Detail("traffic", idle or flow)
    return Finding.of(known, code=key, severity=Severity.OK, evidence=evidence, details=(traffic,))


def _describe_delivered(facts: Facts, status: ReconciliationStatus) -> str:
    """Describe which events the reconciliation has shown to be delivered."""
    until = f"up to {duration(comparison_age(facts) or 0.0)} ago"
    others = {
        "superseded by compaction": status.superseded,
        "written off": status.written_off,
        "in flight": status.in_flight,
    }
    counts = ", ".join(f"{number:,} {what}" for what, number in others.items() if number)
    rest = f" ({counts})" if counts else ""

    event = "event"
    if not status.rows_kept:
        event = "remaining row"
    elif status.kept_since != 0.0:  # older events may have lost their rows
        event = f"event written with trigger {delete_trigger.NAME} enabled"

    # `by_batch_numbers` means that the relay deletes the rows which the broker has confirmed.
    if status.by_batch_numbers and not status.rows_kept:
        return f"the broker has confirmed every row that the relay has read {until}{rest}"
    if status.by_batch_numbers:
        return f"the broker has confirmed every {event} {until}{rest}"
    if not status.delivered or status.superseded or status.written_off:
        return f"no {event} {until} is missing{rest}"
    return f"every {event} {until} has reached Kafka{rest}"


@VerdictKind(
    "configuration_drift",
    "connector",
    "The connector's configuration has drifted",
    Severity.WARNING,
    precedence=660,
    gap="connector {0.connector} did not route events to their topics",
)
def configuration_drift(facts: Facts) -> Problem | None:
    """Report safety-related connector properties that differ from the values `outboxctl apply` sets.

    The finding is critical if the live value keeps events from reaching their topics, and a warning if it
    only removes a safeguard.
    """
    drift = facts.sample.drift
    if not drift:
        return None

    misroutes = any(difference.routes for difference in drift)
    first = drift[0]
    others = f" (and {count(len(drift) - 1, 'more property', 'more properties')})" if len(drift) > 1 else ""
    effect = "As a result, new events do not reach their topics"
    if not misroutes:
        effect = f"Why the setting matters: {first.why}"
    expected = "its definition file" if facts.names.target.has_file else "the expected configuration"
    return Problem(
        f"connector {facts.names.connector} differs from {expected}: {first}{others}",
        restore(facts, lost=misroutes),
        explanation=(effect,),
        evidence={"drift": [str(difference) for difference in drift[:SHOWN]]},
        severity=Severity.CRITICAL if misroutes else Severity.WARNING,
    )


def restore(facts: Facts, *, lost: bool) -> NextStep:
    """Return the commands that the user should run to restore the connector's configuration.

    The usual command is `outboxctl apply`. However, `apply` refuses to change a connector that seems to
    belong to someone else, such as one that reads another database. In that case, the command is
    `outboxctl connectors register --accept-change`, which fails if the configuration has changed again.

    If `lost` is True, a command that republishes the missing events is added.
    """
    restore_command = APPLY
    if facts.sample.drift_guarded:
        seen_fingerprint = fingerprint((facts.connect.config if facts.connect else None) or {})
        restore_command = outboxctl(
            "connectors register {} --accept-change --replaces {}", facts.names.connector, seen_fingerprint
        )

    advice = "restore the connector's configuration from the definition file"
    if lost:
        return NextStep(f"{advice}, then publish the events that did not arrive", (restore_command, RECOVER))
    return NextStep(advice, (restore_command,))

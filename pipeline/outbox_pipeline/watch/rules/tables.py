"""Rules for slots without an outbox. The reader is a connector for ordinary tables or an unknown client.

Some of these rules, such as `snapshot_running`, also apply to outbox connectors; see their `setups`.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from outbox_connectors.connector.config_view import View
from outbox_connectors.definition import Capture
from outbox_connectors.findings import Detail, Finding, NextStep, Problem, Severity
from outbox_connectors.shared.text.formatting import duration, size
from outbox_pipeline.servers.postgres.positions import show_slot
from outbox_pipeline.servers.postgres.shell_commands import NEW_SNAPSHOT
from outbox_pipeline.watch.estimates.facts import Facts
from outbox_pipeline.watch.rules import (
    Setup,
    VerdictKind,
    arrivals,
    connector,
    figures,
    rule_of,
    slot,
    slot_progress,
    slot_title,
    urgency,
)
from outbox_pipeline.watch.rules.figures import wal_figures
from outbox_pipeline.watch.rules.next_steps import look_at_slot
from outbox_pipeline.watch.rules.slot_and_offset import fails_before_first_offset, seen_before


@rule_of("slot_lost", Setup.TABLES | Setup.UNKNOWN)
def _slot_lost(facts: Facts) -> Problem | None:
    if facts.slot is None or not facts.slot.lost:
        return None
    reason, meaning = slot.loss_of(facts.slot)
    cause = f"slot {facts.names.slot} is lost ({reason}), because {meaning}"
    explanation = ("Changes after the slot's position will not be delivered",)
    return Problem(cause, NEW_SNAPSHOT, {"reason": reason}, explanation=explanation)


@rule_of("slot_missing", Setup.TABLES | Setup.UNKNOWN)
def _slot_missing(facts: Facts) -> Problem | None:
    """Report that the slot does not exist: either it has not been created yet, or it has disappeared."""
    if facts.slot is not None or facts.postgres is None or facts.read_elsewhere:
        return None
    if fails_before_first_offset(facts) and not seen_before(facts):
        return None  # the task failed before creating the slot; `task_failed` reports the reason

    connect = facts.connect
    if connect and not View(connect.config or {}).streams:
        return None  # it only takes a snapshot, which needs no slot
    if connect is None and facts.sample.connect and not (seen_before(facts) or facts.unreachable("connect")):
        return None  # Connect has missed this one sample, and the next will show whether a slot is needed
    if connect and connect.offset_known and connect.offset_lsn is None and not seen_before(facts):
        cause = f"slot {facts.names.slot} does not exist, and no offset is stored"
        if obstacle := connector.why_it_cannot_start(facts):
            return Problem(
                cause, obstacle.next_step, reason=obstacle.sentences[0], explanation=obstacle.explanation
            )
        return Problem(
            f"{cause}: the connector has not created the slot yet",
            NextStep("if this persists, check the worker's log"),
            severity=Severity.WARNING,
            stalled=facts.sample.at - facts.points[0].at,
        )

    cause = f"slot {facts.names.slot} does not exist on this server, so no changes are kept for its reader"
    step = NextStep(
        "make sure that you are connected to the right server. If the slot was dropped, "
        f"{NEW_SNAPSHOT.advice}"
    )
    evidence = {"slots": [slot.name for slot in facts.postgres.slots]}
    return Problem(cause, step, evidence)


@rule_of("publication_missing", Setup.TABLES)
def publication_missing(facts: Facts) -> Finding | None:
    """Report a missing publication if the slot uses pgoutput.

    A task that has failed before delivering any record is reported by `task_failed` instead.
    """
    if fails_before_first_offset(facts):
        return None
    return slot.publication_missing(facts) if facts.slot and facts.slot.plugin == "pgoutput" else None


@VerdictKind(
    "snapshot_running",
    "connector",
    "The connector is taking a snapshot",
    Severity.OK,
    precedence=1040,
    setups=Setup.CONNECTOR,
)
def snapshot_running(facts: Facts) -> Problem | None:
    """Report that the connector is taking an initial or incremental snapshot. This is not a problem."""
    session, name = facts.sample.snapshot_session, facts.names.connector
    explanation: list[str] = []
    if session is not None:
        began = f" for {duration(session.seconds)}" if session.seconds is not None else ""
        cause = f"connector {name} has been taking a snapshot{began}, and will read the slot afterwards"
        if facts.present.produced is None:
            explanation.append("The snapshot's progress is not checked")
        if timeouts := connector.snapshot_timeouts(facts):
            explanation += timeouts.introduced("Note that ").sentences
    elif facts.connect is not None and facts.connect.incremental_snapshot:
        cause = f"connector {name} is taking an incremental snapshot, and reads the slot at the same time"
    else:
        return None
    return Problem(cause, explanation=tuple(explanation), details=wal_figures(facts))


def _reader_stalled(key: str, facts: Facts) -> Finding | None:
    """Report a slot that does not advance, without assuming what kind of program reads it.

    This function is registered for three verdicts, and at most one of them is reported. It runs the connector
    rules for all three, and returns the first finding, reworded, if that finding's code is `key`. The reader
    may run on a schedule, so the finding becomes critical only if little time is left.
    """
    finding = (
        connector.connector_down(facts)
        or slot_progress.kafka_not_acking(facts)
        or slot_progress.heartbeat_missing(facts)
    )
    if finding is None or finding.code != key or facts.slot is None or facts.postgres is None:
        return None

    still = duration(facts.confirmed_still)
    problem, sign, advice = {
        "connector_down": (
            "has no reader",
            "",
            "start the program that reads the slot, or ask its owner whether the slot can be dropped. If the "
            "program runs on a schedule, this warning clears during each run",
        ),
        "kafka_not_acking": (
            f"has confirmed nothing for {still}",
            "Tables in the slot's database have changed in that time",
            "check the slot's reader. Either it cannot deliver changes, or it ignores those tables and has "
            "no heartbeat",
        ),
        "heartbeat_missing": (
            f"has confirmed nothing for {still}",
            "The slot's database is idle, while other databases are writing WAL",
            "configure the slot's reader with a heartbeat that writes to this database",
        ),
    }[key]

    cause = f"{slot_title(facts.slot)} {problem}"
    step = NextStep(advice, (show_slot(facts.slot.name),))
    if facts.slot.kind == "physical":
        step = look_at_slot(facts.slot)
    severity = urgency(facts, Severity.WARNING)
    return replace(
        finding,
        severity=severity,
        summary=cause,
        reason="",
        explanation=(sign,),
        next_step=step,
        details=wal_figures(facts),
    )


for _key in ("connector_down", "kafka_not_acking", "heartbeat_missing"):
    rule_of(_key, Setup.UNKNOWN)(partial(_reader_stalled, _key))


def in_order(facts: Facts) -> Finding:
    """Return the finding for a healthy slot, which is `unverified` because there are no event ids."""
    flow = [figures.insert_rate(facts, "changes")]
    if facts.unconfirmed is not None:
        flow.append(f"{size(facts.unconfirmed)} of WAL unconfirmed")

    cause = "nothing is wrong with the slot"
    explanation: tuple[str, ...] = (
        "The delivery of individual changes cannot be verified, because they have no event ids",
    )
    evidence: dict[str, object] = {"unconfirmed": facts.unconfirmed, "insert_rate": facts.insert_rate}
    if facts.names.capture is Capture.TABLES:
        explanation, arrival_evidence = arrivals.summary(facts)
        cause, evidence = "no problem was found", evidence | arrival_evidence
    return Finding(
        cause,
        explanation=explanation,
        code="unverified",
        severity=Severity.OK,
        evidence=evidence,
        details=(Detail("traffic", ", ".join(flow)),),
    )

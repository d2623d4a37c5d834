"""Rules about the relay, and about conflicts between the relay and the connector."""

from __future__ import annotations

from dataclasses import replace
from math import inf

from outbox_connectors.findings import Detail, Finding, NextStep, Problem, Severity
from outbox_connectors.shared.text.formatting import count, duration, number
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.watch.estimates.facts import SECOND_LOOK_SECONDS, Facts, rate
from outbox_pipeline.watch.rules import Effect, Setup, VerdictKind, delivery, figures, rule_of, since
from outbox_pipeline.watch.sources.sample import DEAD_LETTERS_COUNTED, RelaySample

START = outboxctl("relay")
LIST_DEAD_LETTERS = outboxctl("dead-letters outbox list")
_START_BROKERS = "start the brokers; the relay resumes automatically"
_STEPS_OF_A_SWITCH = frozenset({"slot_missing", "connector_stopped", "connector_down", "catching_up"})


def relayed(facts: Facts) -> bool:
    """Return whether the relay publishes the outbox, by the last sample in which PostgreSQL responded."""
    if facts.names.destination.only_relay:
        return True
    if facts.postgres is not None:
        return facts.postgres.by_relay(facts.names.slot)
    return next((point.relayed for point in reversed(facts.sample_past) if point.relayed is not None), False)


def oldest_event_seconds(facts: Facts) -> float | None:
    """Return the age in seconds of the oldest unpublished event: 0 if there is none, None if unknown.

    If a connector publishes the outbox, the age is an upper bound.
    """
    if not relayed(facts):
        return delivery.oldest_in_flight(facts)
    relay = facts.postgres.relay if facts.postgres else None
    if relay is None or not relay.backlog_known:
        return None
    return relay.oldest_seconds or 0.0


def seen(facts: Facts) -> RelaySample | None:
    """Return the relay's sampled state, or None if it is unavailable or the server is a standby."""
    if facts.postgres is None or facts.postgres.server.in_recovery:
        return None
    return facts.postgres.relay


@VerdictKind(
    "switch_unfinished",
    "relay",
    "A switch of the publisher is unfinished",
    Severity.CRITICAL,
    precedence=160,
    setups=Setup.OUTBOX | Setup.RELAY,
    effect=Effect.UNVERIFIED,
    hides=_STEPS_OF_A_SWITCH,
)
def switch_unfinished(facts: Facts) -> Problem | None:
    """Report an interrupted switch between connector and relay.

    A switch to the connector that is still in progress has the severity OK, or WARNING if events have been
    waiting too long.
    """
    relay = seen(facts)
    if relay is None:
        return None
    if relay.switching:
        cause = "another process is switching the outbox to the connector"
        if (relay.oldest_free_seconds or 0.0) < facts.thresholds.relay_behind:
            return Problem(cause, severity=Severity.OK)
        step = NextStep("wait for the switch to finish. If it hangs, stop the process and run it again")
        return Problem(cause, step, severity=Severity.WARNING, details=(_backlog(relay),))

    # `switch_begun` is set only by a switch to the connector.
    if relay.switch_begun and facts.slot is not None:
        to = "cdc"
    elif facts.slot is None and relay.slot_dropped_by_switch:
        to = "relay"
    else:
        return None

    publisher = "connector" if to == "cdc" else "relay"
    return Problem(
        f"a switch of the outbox to the {publisher} was interrupted, so nothing is being published",
        NextStep("finish the switch", (outboxctl("switch --to {}", to),)),
        evidence={"slot": facts.slot is not None, "stored": relay.stored.publisher if relay.stored else None},
        details=(_backlog(relay),),
    )


@VerdictKind(
    "two_publishers",
    "relay",
    "Connector and relay both publish",
    Severity.CRITICAL,
    precedence=180,
    setups=Setup.OUTBOX | Setup.RELAY,
    hides=_STEPS_OF_A_SWITCH,
)
def two_publishers(facts: Facts) -> Problem | None:
    """Report that a slot was created, or the connector is not stopped, although the relay publishes."""
    relay, connect, names = seen(facts), facts.connect, facts.names
    if relay is None or relay.switching or relay.switch_begun:
        return None

    if facts.slot is not None and relay.slot_appeared(names.slot):
        return Problem(
            f"slot {names.slot} was created while the relay was publishing outbox {names.table}, so the "
            "relay stops publishing",
            NextStep(
                "remove the published rows from the outbox and drop the slot, then start the relay again",
                (outboxctl("switch --to relay"),),
            ),
            evidence={"workers": relay.workers, "slot_active": facts.slot.active},
            severity=Severity.WARNING if facts.slot.active and not relay.workers else Severity.CRITICAL,
            explanation=(
                f"Connector {names.connector} duplicates rows that the relay has already published",
                "It also skips the rows that were still unpublished when the slot was created",
            ),
        )

    if relayed(facts) and connect is not None and connect.state not in (None, "STOPPED"):
        return Problem(
            f"the relay publishes outbox {names.table}, but connector {names.connector} is {connect.state}",
            NextStep("stop the connector", (outboxctl("connectors stop"),)),
            evidence={"connector_state": connect.state, "workers": relay.workers},
            severity=Severity.CRITICAL if connect.has_running_task else Severity.WARNING,
            explanation=(
                "The connector creates a slot when its task starts, and then publishes the same rows",
            ),
        )
    return None


@VerdictKind(
    "relay_not_running",
    "relay",
    "The relay is not running",
    Severity.WARNING,
    precedence=590,
    setups=Setup.RELAY,
    effect=Effect.UNVERIFIED,
)
def relay_not_running(facts: Facts) -> Problem | None:
    relay = seen(facts)
    if relay is None or not relayed(facts) or relay.workers or relay.switching:
        return None
    if not _is_absence_confirmed(facts):
        return None

    return Problem(
        f"no relay worker is running, so outbox {facts.names.table} is not being published",
        NextStep(
            "start the relay with the same options as before, and keep it running as a service",
            (START,) if relay.set_up else (outboxctl("relay --init"), START),
        ),
        evidence={"workers": 0, "stripes": relay.stripes, "oldest_seconds": relay.oldest_seconds},
        details=(_backlog(relay),),
        severity=severity_by_wait(facts, relay),
    )


def _is_absence_confirmed(facts: Facts) -> bool:
    """Return whether to report now that the relay has no workers.

    Workers that have only just disappeared may be restarting. The result is therefore False if the
    previous sample still showed workers publishing and that sample is at most SECOND_LOOK_SECONDS old.
    """
    before = facts.sample_past[-1] if facts.sample_past else None
    if before is None or facts.sample.at - before.at > SECOND_LOOK_SECONDS:
        return True
    return not before.relay_workers or not before.relayed


def severity_by_wait(facts: Facts, relay: RelaySample) -> Severity:
    """Rate a relay fault by how long outbox rows have been waiting to be published.

    Returns CRITICAL once the wait reaches `thresholds.stalled_critical`, and WARNING before that. Rows are
    ignored if they are blocked by a dead letter. A row's age is based on occurred_at, which the application
    can set, so the wait is limited to the time since the relay was last seen to advance.
    """
    others = [point.at for point in facts.past if point.relay_position not in (None, relay.waiting_position)]
    if facts.records_arrive:  # the first row may be just about to advance
        others.append(facts.points[0].at)

    waited = min(relay.oldest_free_seconds or 0.0, facts.sample.at - max(others, default=-inf))
    return Severity.CRITICAL if waited >= facts.thresholds.stalled_critical else Severity.WARNING


@VerdictKind(
    "relay_stripe_unowned",
    "relay",
    "A stripe of the relay has no worker",
    Severity.WARNING,
    precedence=610,
    setups=Setup.RELAY,
)
def relay_stripe_unowned(facts: Facts) -> Problem | None:
    """Report stripes that have no worker although the relay is running.

    Workers need a moment to take over a stripe. The rule therefore applies only after a stripe has had no
    worker for `thresholds.relay_unowned` seconds, or a publishable row has waited that long.
    """
    relay, limit = seen(facts), facts.thresholds.relay_unowned
    if relay is None or not relayed(facts) or not relay.workers or not relay.unowned:
        return None

    points = facts.points
    times_without_fault = [
        point.at for point in points if point.unowned_stripes == 0 or not point.relay_workers
    ]
    unowned_seconds = facts.sample.at - max(times_without_fault, default=points[0].at)
    if unowned_seconds < limit and (relay.oldest_free_seconds or 0.0) < limit:
        return None

    have = "has" if relay.unowned == 1 else "have"
    return Problem(
        f"some events are not being published, because {relay.unowned} of {relay.stripes} stripes {have} no "
        f"worker{since(unowned_seconds)}, although {count(relay.workers, 'worker is', 'workers are')} "
        "running",
        NextStep(
            "start another worker, which will take over the unowned stripes. Then stop the old workers "
            "with SIGTERM and check their logs",
            (START,),
        ),
        evidence={"stripes": relay.stripes, "held": sorted(relay.held), "workers": relay.workers},
        details=(_backlog(relay),),
        severity=severity_by_wait(facts, relay),
    )


@VerdictKind(
    "relay_behind",
    "relay",
    "The relay is falling behind",
    Severity.WARNING,
    precedence=605,
    setups=Setup.RELAY,
    effect=Effect.UNVERIFIED,
)
def relay_behind(facts: Facts) -> Problem | None:
    """Report a running relay if its oldest publishable row is at least `thresholds.relay_behind` old."""
    relay = seen(facts)
    if relay is None or not relayed(facts) or not relay.workers:
        return None
    oldest_seconds = relay.oldest_free_seconds or 0.0
    if oldest_seconds < facts.thresholds.relay_behind:
        return None

    why = _why_behind(facts)
    return Problem(
        f"the relay is running, but the oldest publishable event is {duration(oldest_seconds)} old",
        why.next_step,
        reason=why.summary,
        explanation=why.explanation,
        evidence={"oldest_free_seconds": oldest_seconds, "workers": relay.workers, "stripes": relay.stripes},
        severity=severity_by_wait(facts, relay),
    )


def _why_behind(facts: Facts) -> Problem:
    """Return the likely reason why the relay is behind, and a next step.

    A reason supplied by the destination takes precedence. All other checks are specific to Kafka.
    """
    if problem := facts.names.destination.why_behind:
        return problem

    records_per_second = rate(facts.points, lambda point: point.produced)
    unreachable = facts.unreachable("kafka")
    if unreachable is not None:
        return Problem(unreachable.reason, NextStep(unreachable.remedy or _START_BROKERS))

    missing = facts.kafka.missing_topics if facts.kafka else ()
    if missing:
        topic = missing[0]
        return Problem(
            f"topic {topic} does not exist",
            NextStep(f"create topic {topic}; the relay resumes automatically"),
        )

    if records_per_second:
        incoming = ""
        if facts.insert_rate is not None:
            incoming = f"the outbox receives {number(facts.insert_rate)} rows/s and "
        return Problem(
            f"{incoming}Kafka receives {number(records_per_second)} records/s "
            f"{figures.measured(facts.rate_seconds)}",
            NextStep(
                "check the relay's log, because one topic or stripe may be failing. If there are no errors, "
                "start another relay process. The processes share the stripes automatically. If the events "
                "are backdated, this warning clears when the last one is published",
                (START,),
            ),
            explanation=("Either events are late, or they are written with an earlier occurred_at",),
        )
    return Problem(
        "no records are reaching Kafka",
        NextStep(
            "check the relay's log for a missing topic, a missing permission or a changed column. The relay "
            "resumes automatically once the problem is fixed"
        ),
    )


@VerdictKind(
    "relay_dead_letters",
    "relay",
    "The relay could not publish some events",
    Severity.WARNING,
    precedence=960,
    setups=Setup.OUTBOX | Setup.RELAY,
    precedence_in={Setup.RELAY: 690},
)
def relay_dead_letters(facts: Facts) -> Problem | None:
    relay = seen(facts)
    if relay is None or not relay.dead_letters:
        return None

    at_least = "at least " if relay.dead_letters >= DEAD_LETTERS_COUNTED else ""
    behind = "Later events of the same aggregates are blocked" if relay.blocking else ""
    return Problem(
        f"{at_least}{count(relay.dead_letters, 'event')} of outbox {facts.names.table} could not be "
        f"published to any {facts.names.destination.holder}",
        NextStep("check why each event failed, then retry or discard the events", (LIST_DEAD_LETTERS,)),
        evidence={"dead_letters": relay.dead_letters, "blocking": relay.blocking},
        explanation=(behind,),
    )


@rule_of("kafka_unreachable", Setup.RELAY)
def kafka_unreachable(facts: Facts) -> Problem | None:
    """Report that this process cannot reach Kafka, and whether the relay appears to be publishing."""
    unreachable, relay = facts.unreachable("kafka"), seen(facts)
    if unreachable is None:
        return None

    # Rows are being written and none is waiting, so the relay must be reaching Kafka.
    nothing_waits = relay is not None and relay.backlog_known and not relay.oldest_free_seconds
    still_publishes = nothing_waits and bool(facts.insert_rate)
    effect = "Event delivery cannot be verified"
    if still_publishes:
        effect = "The relay is still publishing, so the connection problem affects only this command"

    return Problem(
        f"{unreachable.reason}{since(facts.unreachable_seconds('kafka'))}",
        NextStep(unreachable.remedy or _START_BROKERS),
        evidence={"seconds": facts.unreachable_seconds("kafka")},
        explanation=(effect,),
        details=(_backlog(relay),),
        severity=Severity.WARNING if relay is None or still_publishes else severity_by_wait(facts, relay),
    )


def while_rows_wait(facts: Facts, problem: Problem) -> Problem:
    """Describe a fault that stops the relay. The severity depends on how long rows have been waiting."""
    relay_sample = seen(facts) or RelaySample()
    severity, details = severity_by_wait(facts, relay_sample), (_backlog(relay_sample),)
    return Problem.of(problem, severity=severity, details=details)


def destination_fault(facts: Facts, key: str) -> Problem | None:
    """Report the destination's problem `key`, which stops the relay. Return None if it is not present."""
    fault = next((fault for fault in facts.destination.faults if fault.code == key), None)
    return while_rows_wait(facts, fault) if fault else None


def _backlog(relay: RelaySample | None) -> Detail:
    """Return a detail line that shows how long the oldest unpublished event has waited."""
    if relay is None or not relay.backlog_known:
        return Detail("backlog", "unknown, because it could not be read")
    if relay.oldest_seconds is None:
        return Detail("backlog", "no rows are waiting")
    return Detail("backlog", f"the oldest event has waited {duration(relay.oldest_seconds)}")


def in_order(facts: Facts) -> Finding:
    """Return the finding for a relay without faults: healthy, idle, verifying or unverified."""
    relay = seen(facts)
    if relay is None:
        cause = "this server is a standby, so it cannot show whether the relay is publishing on the primary"
        return Finding(
            cause, NextStep("connect to the primary instead"), code="unverified", severity=Severity.WARNING
        )

    workers = count(relay.workers, "worker")
    if relay.stripes is not None:
        workers += f", {count(relay.stripes, 'stripe')}"

    if relay.backlog_known and relay.oldest_seconds is None and _is_outbox_idle(facts):
        words = f"the relay ({workers}) has nothing left to publish, and no new events are being written"
        return delivery.in_order(facts, words, idle=words)

    finding = delivery.in_order(
        facts, f"the relay is publishing ({workers}), {figures.insert_rate(facts, 'rows')}"
    )
    return replace(finding, details=(*finding.details, _backlog(relay)))


def _is_outbox_idle(facts: Facts) -> bool:
    """Return whether the samples show that no row was inserted for `thresholds.idle` seconds."""
    counted = [point for point in facts.points if point.inserted is not None]
    unchanged_at = [point.at for point in counted if point.inserted == counted[-1].inserted]
    return bool(unchanged_at) and facts.sample.at - min(unchanged_at) >= facts.thresholds.idle

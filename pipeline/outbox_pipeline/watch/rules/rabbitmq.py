"""Rules about RabbitMQ as the relay's destination."""

from __future__ import annotations

from outbox_connectors.findings import NextStep, Severity
from outbox_pipeline.servers.positions import APPLY
from outbox_pipeline.watch.estimates.facts import Facts
from outbox_pipeline.watch.rules import (
    RELAY_WAITS,
    Diagnosis,
    Effect,
    Setup,
    VerdictKind,
    relay,
    rule_of,
    since,
)
from outbox_pipeline.watch.rules.formatting import count
from outbox_pipeline.watch.sources.relay_sample import DEAD_LETTERS_COUNTED, RelaySample


@VerdictKind(
    "rabbitmq_unreachable",
    "exchange",
    "RabbitMQ cannot be reached",
    Severity.WARNING,
    precedence=422,  # no relay can start without the broker and the exchange
    setups=Setup.RELAY,
    alerts=("OutboxRelayStopped",),
    effect=Effect.NO_PROOF,
    explains=RELAY_WAITS,
)
def rabbitmq_unreachable(facts: Facts) -> Diagnosis | None:
    """Report that the broker does not answer or rejects the login."""
    unseen = facts.unreachable("rabbitmq")
    if unseen is None:
        return None
    cause = unseen.reason + since(facts.unseen_seconds("rabbitmq"))
    return _while_rows_wait(facts, cause, NextStep(unseen.remedy))


@VerdictKind(
    "rabbitmq_blocked",
    "exchange",
    "A RabbitMQ alarm blocks the relay",
    Severity.WARNING,
    precedence=426,
    setups=Setup.RELAY,
    alerts=("OutboxRelayStopped",),
    effect=Effect.NO_PROOF,
    explains=RELAY_WAITS,
)
def rabbitmq_blocked(facts: Facts) -> Diagnosis | None:
    """Report that the broker has stopped reading from publishers."""
    if facts.rabbitmq is None or not facts.rabbitmq.blocked:
        return None
    return _while_rows_wait(
        facts,
        "a memory or disk alarm of RabbitMQ blocks all publishers",
        NextStep(
            "free the resource that is short; the relay resumes once the alarm clears",
            ("rabbitmq-diagnostics alarms",),
        ),
    )


@VerdictKind(
    "exchange_unwritable",
    "exchange",
    "The relay cannot publish to the exchange",
    Severity.WARNING,
    precedence=424,
    setups=Setup.RELAY,
    alerts=("OutboxRelayStopped",),
    effect=Effect.NO_PROOF,
    explains=RELAY_WAITS,
)
def exchange_unwritable(facts: Facts) -> Diagnosis | None:
    """Report that the exchange, the permission to publish to it, or a queue of `relay.queues` is missing."""
    broker = facts.rabbitmq
    if broker is None or not broker.unwritable:
        return None
    step = NextStep(broker.remedy)
    if broker.declarable:
        step = NextStep("first stop any running relay; bind the queues before you start it again", (APPLY,))
    return _while_rows_wait(facts, broker.unwritable, step)


@rule_of("events_unroutable", Setup.RELAY)
def queue_unbound(facts: Facts) -> Diagnosis | None:
    """Report a queue of `relay.queues` that gets no events, although other queues may confirm them."""
    if facts.rabbitmq is None or not facts.rabbitmq.unbound:
        return None
    return Diagnosis(
        f"queue {facts.rabbitmq.unbound[0]} is not bound to exchange {facts.names.exchange}: "
        "it misses the events that are published now",
        NextStep("bind the queue, or remove it from relay.queues"),
        evidence={"unbound": list(facts.rabbitmq.unbound)},
        severity=Severity.CRITICAL,
    )


@VerdictKind(
    "events_unroutable",
    "exchange",
    "Some events have reached no queue",
    Severity.WARNING,
    precedence=428,
    setups=Setup.RELAY,
    alerts=("OutboxRelayDeadLetters",),
)
def events_unroutable(facts: Facts) -> Diagnosis | None:
    """Report events that became dead letters because RabbitMQ could not route them to any queue."""
    found = relay.seen(facts)
    if found is None or not found.unroutable or not facts.names.exchange:
        return None
    more = "at least " if found.dead_letters == DEAD_LETTERS_COUNTED else ""
    return Diagnosis(
        f"RabbitMQ returned {more}{count(found.unroutable, 'event')}: no queue was bound to exchange "
        f"{facts.names.exchange} for the routing key",
        NextStep(
            "bind a queue for the routing keys in the list, then requeue the events",
            (relay.LIST_DEAD_LETTERS,),
        ),
        evidence={"unroutable": found.unroutable},
    )


def _while_rows_wait(facts: Facts, cause: str, next_step: NextStep) -> Diagnosis:
    found = relay.seen(facts) or RelaySample()
    return Diagnosis(
        cause + relay.longest_wait(found), next_step, severity=relay.severity_by_wait(facts, found)
    )

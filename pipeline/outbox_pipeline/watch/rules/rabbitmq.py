"""Rules for a relay that publishes to RabbitMQ."""

from __future__ import annotations

from outbox_connectors.definition import RabbitMQ
from outbox_connectors.findings import Finding, NextStep, Problem, Severity
from outbox_connectors.shared.text.formatting import count
from outbox_pipeline.watch.estimates.facts import Facts
from outbox_pipeline.watch.rules import RELAY_WAITS, Effect, Setup, VerdictKind, relay, rule_of, since
from outbox_pipeline.watch.sources.sample import DEAD_LETTERS_COUNTED


@VerdictKind(
    "rabbitmq_unreachable",
    "exchange",
    "RabbitMQ cannot be reached",
    Severity.WARNING,
    precedence=422,  # no relay can start without the broker and the exchange
    setups=Setup.RELAY,
    effect=Effect.UNVERIFIED,
    explains=RELAY_WAITS,
)
def rabbitmq_unreachable(facts: Facts) -> Problem | None:
    """Report that the broker does not respond or rejects the credentials.

    A single failed sample is not always enough; see `Facts.unreachable`.
    """
    unreachable = facts.unreachable("rabbitmq")
    if unreachable is None:
        return None
    cause = unreachable.reason + since(facts.unreachable_seconds("rabbitmq"))
    return relay.while_rows_wait(facts, Problem(cause, NextStep(unreachable.remedy)))


@VerdictKind(
    "rabbitmq_blocked",
    "exchange",
    "A RabbitMQ alarm blocks the relay",
    Severity.WARNING,
    precedence=426,
    setups=Setup.RELAY,
    effect=Effect.UNVERIFIED,
    explains=RELAY_WAITS,
)
def rabbitmq_blocked(facts: Facts) -> Problem | None:
    """Report that the broker has stopped reading from publishers."""
    return relay.destination_fault(facts, "rabbitmq_blocked")


@VerdictKind(
    "exchange_unwritable",
    "exchange",
    "The relay cannot publish to the exchange",
    Severity.WARNING,
    precedence=424,
    setups=Setup.RELAY,
    effect=Effect.UNVERIFIED,
    explains=RELAY_WAITS,
)
def exchange_unwritable(facts: Facts) -> Problem | None:
    """Report that the exchange, the permission to publish to it, or a queue of `relay.queues` is missing."""
    return relay.destination_fault(facts, "exchange_unwritable")


@rule_of("events_unroutable", Setup.RELAY)
def queue_unbound(facts: Facts) -> Finding | None:
    """Report a queue of `relay.queues` that is not bound to the exchange."""
    return next((fault for fault in facts.destination.faults if fault.code == "events_unroutable"), None)


@VerdictKind(
    "events_unroutable",
    "exchange",
    "Some events have reached no queue",
    Severity.WARNING,
    precedence=428,
    setups=Setup.RELAY,
)
def events_unroutable(facts: Facts) -> Problem | None:
    """Report events that became dead letters because RabbitMQ could not route them to any queue."""
    relay_sample, destination = relay.seen(facts), facts.names.destination
    if relay_sample is None or not relay_sample.unroutable or destination.name != RabbitMQ.name:
        return None
    at_least = "at least " if relay_sample.dead_letters == DEAD_LETTERS_COUNTED else ""
    return Problem(
        f"RabbitMQ returned {at_least}{count(relay_sample.unroutable, 'event')} because no queue was bound "
        f"to exchange {dict(destination.parts)['exchange']} with a matching routing key",
        NextStep(
            "list the returned events, bind a queue for their routing keys, and then retry the events",
            (relay.LIST_DEAD_LETTERS,),
        ),
        evidence={"unroutable": relay_sample.unroutable},
    )

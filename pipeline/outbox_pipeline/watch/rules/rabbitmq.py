"""Rules about RabbitMQ as the relay's destination."""

from __future__ import annotations

from outbox_connectors.findings import Finding, NextStep, Severity
from outbox_pipeline.servers.positions import APPLY
from outbox_pipeline.watch.estimates.facts import Facts
from outbox_pipeline.watch.rules import relay, since
from outbox_pipeline.watch.rules.formatting import count
from outbox_pipeline.watch.sources.relay_sample import DEAD_LETTERS_COUNTED, RelaySample
from outbox_pipeline.watch.verdict import VerdictKey


def rabbitmq_unreachable(facts: Facts) -> Finding | None:
    """Report that the broker does not answer or rejects the login."""
    unseen = facts.unreachable("rabbitmq")
    if unseen is None:
        return None
    cause = unseen.reason + since(facts.unseen_seconds("rabbitmq"))
    return _while_rows_wait(facts, VerdictKey.RABBITMQ_UNREACHABLE, cause, NextStep(unseen.remedy))


def rabbitmq_blocked(facts: Facts) -> Finding | None:
    """Report that the broker has stopped reading from publishers."""
    if facts.rabbitmq is None or not facts.rabbitmq.blocked:
        return None
    return _while_rows_wait(
        facts,
        VerdictKey.RABBITMQ_BLOCKED,
        "a memory or disk alarm of RabbitMQ blocks all publishers",
        NextStep(
            "free the resource that is short; the relay resumes once the alarm clears",
            ("rabbitmq-diagnostics alarms",),
        ),
    )


def exchange_unwritable(facts: Facts) -> Finding | None:
    """Report that the exchange, the permission to publish to it, or a queue of `relay.queues` is missing."""
    broker = facts.rabbitmq
    if broker is None or not broker.unwritable:
        return None
    step = NextStep(broker.remedy)
    if broker.declarable:
        step = NextStep("first stop any running relay; bind the queues before you start it again", (APPLY,))
    return _while_rows_wait(facts, VerdictKey.EXCHANGE_UNWRITABLE, broker.unwritable, step)


def queue_unbound(facts: Facts) -> Finding | None:
    """Report a queue of `relay.queues` that gets no events, although other queues may confirm them."""
    if facts.rabbitmq is None or not facts.rabbitmq.unbound:
        return None
    return Finding(
        VerdictKey.EVENTS_UNROUTABLE,
        Severity.CRITICAL,
        f"queue {facts.rabbitmq.unbound[0]} is not bound to exchange {facts.names.exchange}: "
        "it misses the events that are published now",
        NextStep("bind the queue, or remove it from relay.queues"),
        evidence={"unbound": list(facts.rabbitmq.unbound)},
    )


def events_unroutable(facts: Facts) -> Finding | None:
    """Report events that became dead letters because RabbitMQ could not route them to any queue."""
    found = relay.seen(facts)
    if found is None or not found.unroutable or not facts.names.exchange:
        return None
    more = "at least " if found.dead_letters == DEAD_LETTERS_COUNTED else ""
    return Finding(
        VerdictKey.EVENTS_UNROUTABLE,
        Severity.WARNING,
        f"RabbitMQ returned {more}{count(found.unroutable, 'event')}: no queue was bound to exchange "
        f"{facts.names.exchange} for the routing key",
        NextStep(
            "bind a queue for the routing keys in the list, then requeue the events",
            (relay.LIST_DEAD_LETTERS,),
        ),
        evidence={"unroutable": found.unroutable},
    )


def _while_rows_wait(facts: Facts, key: VerdictKey, cause: str, next_step: NextStep) -> Finding:
    found = relay.seen(facts) or RelaySample()
    return Finding(key, relay.severity_by_wait(facts, found), cause + relay.longest_wait(found), next_step)

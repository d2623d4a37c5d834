"""RabbitMQ as the relay's destination: at least once, in order for each aggregate.

The modules that need pika are imported when the broker is contacted, because it is an optional extra.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from functools import partial
from importlib.util import find_spec
from typing import ClassVar
from urllib.parse import urlsplit

from outbox_connectors.checks.value_rules import is_local
from outbox_connectors.definition import Definition, RabbitMQ
from outbox_connectors.errors import UsageError
from outbox_connectors.findings import Finding, NextStep, Severity
from outbox_connectors.record import OutboxEvent
from outbox_pipeline.destinations.rabbitmq.message import routing_key_of
from outbox_pipeline.servers import Say
from outbox_pipeline.servers.destination import (
    NEED_KAFKA,
    Destination,
    DestinationNames,
    DestinationSource,
    NewProducer,
)
from outbox_pipeline.servers.plan import ProvisioningStep, RemovalStep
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
from outbox_pipeline.watch.sources.sample import DEAD_LETTERS_COUNTED


class RabbitMQDestination(Destination):
    """An exchange."""

    unsupported: ClassVar[Mapping[str, str]] = {
        **NEED_KAFKA,
        "write-off": "to give up rows that RabbitMQ refuses, "
        "see outboxctl dead-letters outbox discard --help",
        "tail": "look at a queue in RabbitMQ's management UI",
    }

    def __init__(self, definition: Definition) -> None:
        super().__init__(definition)
        assert isinstance(definition.destination, RabbitMQ)
        self._broker = definition.destination

    def steps(self, stripes: int) -> Iterator[ProvisioningStep]:
        _require_pika()
        from outbox_pipeline.destinations.rabbitmq import client

        broker = self._broker
        declare = partial(client.call, broker, client.ExchangeClient.declare)
        yield ProvisioningStep(
            client.KIND, broker.exchange, partial(client.plan, broker), lambda _: declare()
        )

    def removals(self, shards: Sequence[Definition], *, data: bool) -> Iterator[tuple[str, str, RemovalStep]]:
        """Remove the exchange, which holds no events. Queues belong to the consumers."""
        _require_pika()
        from outbox_pipeline.destinations.rabbitmq import client

        broker = self._broker
        delete = partial(client.call, broker, client.ExchangeClient.delete)
        yield client.KIND, broker.exchange, RemovalStep(partial(client.plan_removal, broker), delete)

    def admit(self, stripes: int, *, transactions: bool) -> None:
        _require_pika()
        from outbox_pipeline.destinations.rabbitmq import client

        client.require_writable(self._broker)

    @contextmanager
    def producers(self, say: Say, *, transactions: bool) -> Iterator[NewProducer]:
        from outbox_pipeline.destinations.rabbitmq.producer import ExchangeProducer, SharedExchange

        with closing(SharedExchange(self._broker, self.definition.pipeline, say)) as exchange:
            yield lambda stripe, _: ExchangeProducer(exchange, stripe)

    def route(self, event: OutboxEvent) -> dict[str, str]:
        return {
            "exchange": self._broker.exchange,
            "routing_key": routing_key_of(event, self._broker.routing_key),
        }

    def names(self) -> DestinationNames:
        behind = "RabbitMQ does not confirm events as fast as they are written"
        step = "look at the relay's log for a full queue (nack) or another error; without one, add a worker"
        parts = (("exchange", self._broker.exchange),)
        return DestinationNames(RabbitMQ.name, (RabbitMQ.name,), "queue", parts, (behind, NextStep(step)))

    def risks(self) -> Iterator[Finding]:
        broker, management = self._broker, urlsplit(self._broker.management_url)
        for key, host, plain, scheme in (
            ("url", broker.host, not broker.tls, "amqps"),
            ("management_url", management.hostname or "", management.scheme == "http", "https"),
        ):
            if plain and not is_local(host):
                cause = f"with relay.{key}, the password is sent to {host} without encryption"
                yield Finding(
                    "no_tls", Severity.WARNING, cause, NextStep(f"write {scheme}:// in relay.{key}")
                )

    def source(self) -> DestinationSource:
        _require_pika()
        from outbox_pipeline.destinations.rabbitmq import client

        return client.RabbitMQSource(self._broker)


DESTINATION = RabbitMQDestination


def _require_pika() -> None:
    if find_spec("pika") is None:
        raise UsageError(
            "relay.destination is rabbitmq, but its client library is not installed",
            remedy="pip install 'outbox-pipeline[rabbitmq]'",
        )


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
    return relay.while_rows_wait(facts, cause, NextStep(unseen.remedy))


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
    return relay.destination_fault(facts, "rabbitmq_blocked")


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
    return relay.destination_fault(facts, "exchange_unwritable")


@rule_of("events_unroutable", Setup.RELAY)
def queue_unbound(facts: Facts) -> Finding | None:
    """Report a queue of `relay.queues` that is not bound to the exchange."""
    return next((one for one in facts.destination.faults if one.code == "events_unroutable"), None)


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
    found, names = relay.seen(facts), facts.names.destination
    if found is None or not found.unroutable or names.name != RabbitMQ.name:
        return None
    more = "at least " if found.dead_letters == DEAD_LETTERS_COUNTED else ""
    return Diagnosis(
        f"RabbitMQ returned {more}{count(found.unroutable, 'event')}: no queue was bound to exchange "
        f"{dict(names.parts)['exchange']} for the routing key",
        NextStep(
            "bind a queue for the routing keys in the list, then requeue the events",
            (relay.LIST_DEAD_LETTERS,),
        ),
        evidence={"unroutable": found.unroutable},
    )

"""The relay's RabbitMQ destination. Events are delivered at least once, and in order for each aggregate.

pika is an optional dependency, so the modules that need it are imported only when the broker is contacted.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from functools import partial
from importlib.util import find_spec
from typing import ClassVar
from urllib.parse import urlsplit

from outbox_connectors.definition import Definition, RabbitMQ
from outbox_connectors.errors import UsageError
from outbox_connectors.findings import Finding, NextStep, Problem, Severity
from outbox_connectors.record import OutboxEvent
from outbox_connectors.shared.local_host import is_local
from outbox_connectors.shared.text.formatting import OnProgress
from outbox_connectors.shared.text.shell import Sentence, outboxctl, sentence
from outbox_pipeline.destinations.protocol import (
    NEED_KAFKA,
    Destination,
    DestinationNames,
    DestinationSource,
    Producers,
)
from outbox_pipeline.destinations.rabbitmq.message import routing_key_of
from outbox_pipeline.servers.plan import ProvisioningStep, RemovalStep


class RabbitMQDestination(Destination):
    """Publishes to a RabbitMQ exchange."""

    unsupported: ClassVar[Mapping[str, str | Sentence]] = {
        **NEED_KAFKA,
        "write-off": sentence(
            "to discard rows that RabbitMQ rejects, see {}", outboxctl("dead-letters outbox discard --help")
        ),
        "tail": "look at a queue in RabbitMQ's management UI",
    }

    def __init__(self, definition: Definition) -> None:
        super().__init__(definition)
        assert isinstance(definition.destination, RabbitMQ)
        self._broker = definition.destination

    def steps(self, stripes: int, *, add_partitions: bool, has_publisher: bool) -> Iterator[ProvisioningStep]:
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

    def admit(self) -> None:
        _require_pika()
        from outbox_pipeline.destinations.rabbitmq import client

        client.require_writable(self._broker)

    @contextmanager
    def open_producers(self, on_progress: OnProgress) -> Iterator[Producers]:
        from outbox_pipeline.destinations.rabbitmq.producer import ExchangeProducer, SharedExchange

        with closing(SharedExchange(self._broker, self.definition.pipeline, on_progress)) as exchange:
            header_columns = self.definition.outbox.header_columns
            yield Producers(lambda stripe, _: ExchangeProducer(exchange, stripe, header_columns))

    def route(self, event: OutboxEvent) -> dict[str, str]:
        return {
            "exchange": self._broker.exchange,
            "routing_key": routing_key_of(event, self._broker.routing_key),
        }

    def names(self) -> DestinationNames:
        behind = "events are being written faster than RabbitMQ confirms them"
        step = (
            "check the relay's log for a full queue (nack) or other errors; if there are none, add a worker"
        )
        parts = (("exchange", self._broker.exchange),)
        return DestinationNames(
            RabbitMQ.name, (RabbitMQ.name,), "queue", parts, Problem(behind, NextStep(step))
        )

    def read_risks(self) -> Iterator[Finding]:
        broker, management = self._broker, urlsplit(self._broker.management_url)
        for key, host, plain, scheme in (
            ("url", broker.host, not broker.tls, "amqps"),
            ("management_url", management.hostname or "", management.scheme == "http", "https"),
        ):
            if plain and not is_local(host):
                cause = f"with relay.{key}, the password is sent to {host} without encryption"
                yield Finding(
                    cause,
                    NextStep(f"write {scheme}:// in relay.{key}"),
                    code="no_tls",
                    severity=Severity.WARNING,
                )

    def source(self) -> DestinationSource:
        _require_pika()
        from outbox_pipeline.destinations.rabbitmq import client

        return client.RabbitMQSource(self._broker)


def _require_pika() -> None:
    if find_spec("pika") is None:
        raise UsageError(
            "relay.destination is rabbitmq, but its client library is not installed",
            remedy="pip install 'outbox-pipeline[rabbitmq]'",
        )

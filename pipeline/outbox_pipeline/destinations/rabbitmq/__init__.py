"""RabbitMQ as the relay's destination: at least once, in order for each aggregate.

The modules that need pika are imported when the broker is contacted, because it is an optional extra.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial

from outbox_connectors.definition import Definition, RabbitMQ
from outbox_pipeline.destination import Destination, NewProducer
from outbox_pipeline.provision.pipeline import ProvisioningStep
from outbox_pipeline.servers import Say


class RabbitMQDestination(Destination):
    """An exchange."""

    def __init__(self, definition: Definition) -> None:
        super().__init__(definition)
        assert isinstance(definition.destination, RabbitMQ)
        self._broker = definition.destination

    def steps(self, stripes: int) -> Iterator[ProvisioningStep]:
        from outbox_pipeline.servers.rabbitmq import exchange

        broker = self._broker
        yield ProvisioningStep(
            exchange.KIND, broker.exchange, partial(exchange.plan, broker), lambda _: exchange.declare(broker)
        )

    def admit(self, stripes: int, *, transactions: bool) -> None:
        from outbox_pipeline.servers.rabbitmq import exchange

        exchange.require_writable(self._broker)

    @contextmanager
    def producers(self, say: Say, *, transactions: bool) -> Iterator[NewProducer]:
        from outbox_pipeline.destinations.rabbitmq.producer import ExchangeProducer, SharedExchange

        with closing(SharedExchange(self._broker, self.definition.pipeline, say)) as exchange:
            yield lambda stripe, _: ExchangeProducer(exchange, stripe)


DESTINATION = RabbitMQDestination

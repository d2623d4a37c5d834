"""The relay's destinations: their common interface, and one implementation for each `relay.destination`.

To add a destination, add a dataclass for its settings to `DestinationSettings` in
`outbox_connectors.definition`, subclass `protocol.Destination` in a new module, and return an instance from
`destination_of`. Add its verdicts to `watch.rules`.
"""

from __future__ import annotations

from outbox_connectors.definition import Definition, RabbitMQ
from outbox_pipeline.destinations.protocol import Destination


def destination_of(definition: Definition) -> Destination:
    """Return the destination for a definition, importing only that destination's client library."""
    if isinstance(definition.destination, RabbitMQ):
        from outbox_pipeline.destinations.rabbitmq import RabbitMQDestination

        return RabbitMQDestination(definition)

    from outbox_pipeline.destinations.kafka import KafkaDestination

    return KafkaDestination(definition)

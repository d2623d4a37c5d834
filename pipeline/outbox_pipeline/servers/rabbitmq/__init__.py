"""Access to RabbitMQ. Only this package uses pika; import it only for a definition that names RabbitMQ."""

from importlib.util import find_spec

from outbox_connectors.errors import UsageError

if find_spec("pika") is None:
    raise UsageError(
        "relay.destination is rabbitmq, but its client library is not installed",
        remedy="pip install 'outbox-pipeline[rabbitmq]'",
    )

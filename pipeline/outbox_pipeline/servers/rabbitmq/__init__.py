"""Access to RabbitMQ.

This is the only package that needs pika. Import it only if the pipeline is configured to use RabbitMQ.
"""

from importlib.util import find_spec

from outbox_connectors.errors import UsageError

if find_spec("pika") is None:
    raise UsageError(
        "relay.destination is rabbitmq, but its client library is not installed",
        remedy="pip install 'outbox-pipeline[rabbitmq]'",
    )

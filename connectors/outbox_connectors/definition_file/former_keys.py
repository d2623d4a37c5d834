"""Keys that older definition files may have, each with what to do about it."""

from collections.abc import Mapping
from typing import Final

FORMER_KEYS: Final[Mapping[str, str]] = {
    "connect.keep": "rename it to preserve",
    "outbox.keep": "rename it to retention",
    "relay.exchange_type": "delete it; for an exchange that is no topic exchange, set relay.declare: false",
    "watch.reconcile": "delete it; the rows are always compared with Kafka",
    "watch.ticker": "rename it to heartbeat_interval",
    "watch.webhooks": "delete it; the alert OutboxWebhookBehind now uses the metrics of the webhook workers",
}

"""Signed webhooks in the format of Standard Webhooks: `Webhooks` sends them, `verify` checks one.

Only sending needs the extra: `pip install outbox-pipeline[webhooks]`.
"""

from outbox_consumers.webhooks.delivery_policy import DeliveryPolicy
from outbox_consumers.webhooks.dispatch import Webhooks
from outbox_consumers.webhooks.endpoints import Endpoints
from outbox_consumers.webhooks.signatures import InvalidSignature, verify

__all__ = ["DeliveryPolicy", "Endpoints", "InvalidSignature", "Webhooks", "verify"]

"""The events of the shop. The name of a class is its event type."""

from dataclasses import dataclass
from decimal import Decimal


@dataclass
class OrderPlaced:
    order_id: int
    total: Decimal

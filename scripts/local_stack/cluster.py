"""The brokers and Connect workers of a stack. The first has no number in its name: kafka, kafka2, kafka3."""

from __future__ import annotations

BROKER_COUNTS = (1, 3)  # each broker is a controller too, and a quorum of two survives no failure
BROKERS = ("kafka", "kafka2", "kafka3")
WORKERS = ("connect", "connect2", "connect3", "connect4")


def node_id(broker: str) -> int:
    """Return the id by which Kafka knows a broker."""
    return BROKERS.index(broker) + 1


def controller_of(broker: str) -> str:
    """Return the name of a broker's controller port."""
    return broker.replace("kafka", "controller")

"""Relay statistics, summed over all workers and printed on exit."""

from __future__ import annotations

from dataclasses import asdict, dataclass, fields


@dataclass(slots=True)
class RelayCounters:
    """Counters of a relay worker's activity since the worker started."""

    published: int = 0  # events whose transaction committed
    batches: int = 0
    sent_again: int = 0  # events of a previous owner's last batch, and those that RabbitMQ did not confirm
    refused: int = 0  # batches that Kafka refused
    fenced: int = 0  # producers that were replaced, mostly because another producer fenced them
    taken: int = 0  # stripes taken over
    dead_letters: int = 0

    def __add__(self, other: RelayCounters) -> RelayCounters:
        return RelayCounters(*(getattr(self, f.name) + getattr(other, f.name) for f in fields(RelayCounters)))

    def document(self) -> dict[str, int]:
        """Return the counters as a JSON document."""
        return asdict(self)

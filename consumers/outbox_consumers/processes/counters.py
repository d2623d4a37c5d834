"""Counters of a consumer."""

from __future__ import annotations

from dataclasses import dataclass, field, fields

from outbox_consumers.processes.latency import EventLatencies


@dataclass(slots=True)
class ConsumerCounters:
    """Counts since the consumer started. Reads need no lock."""

    processed: int = 0  # events whose effects are committed
    duplicates: int = 0  # handled before, nothing done
    skipped: int = 0  # no handler for the type
    untyped: int = 0  # skipped, since the record has no type
    stale: int = 0  # older than the inbox's retention window
    rejected: int = 0  # the handler raised Reject
    dead_letters: int = 0  # rejected, or failed too often
    parked: int = 0  # put into the queue of their aggregate
    unparked: int = 0  # parked events that were handled
    failures: int = 0  # attempts that raised
    transient: int = 0  # temporary errors of the database
    batches: int = 0  # committed transactions of handlers
    singles: int = 0  # transactions for one event, after a batch failed
    without_id: int = 0  # records without an id, or with a placeholder such as "null"
    falling_ids: int = 0  # numeric ids that are lower than an earlier one of their partition
    expired: int = 0  # offsets that Kafka deleted before they were read
    revoked: int = 0  # partitions revoked or lost
    fenced: int = 0  # offsets not stored, since the partition was not assigned any more
    commit_errors: int = 0  # offset commits that Kafka refused
    stalls: int = 0  # times that Kafka accepted no offset commits for too long
    evictions: int = 0  # times that max.poll.interval.ms was exceeded
    latencies: EventLatencies = field(default_factory=EventLatencies, repr=False, compare=False)

    def __str__(self) -> str:
        parts = [f"{name} {count}" for name, count in self.document().items() if count]
        return ", ".join(parts) or "nothing done"

    def document(self) -> dict[str, int]:
        """Return the counters by name, for JSON and metrics."""
        return {each.name: getattr(self, each.name) for each in fields(self) if each.name != "latencies"}

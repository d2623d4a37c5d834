"""The backlog: an ordered in-memory buffer for partitions that are blocked until a record is retried.

A failing event holds up only its own partition.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from confluent_kafka import Message

from outbox_consumers.failures.dead_letter import NO_FAILURES, FailureHistory
from outbox_consumers.loop.group_member import Partition, partition_of


@dataclass(slots=True)
class HeldRecords:
    """The buffered records of one blocked partition, starting with the record that failed."""

    messages: list[Message]
    due: float  # monotonic clock
    history: FailureHistory = NO_FAILURES  # of the first record's event


class Backlog:
    """Records held in memory for a later attempt, grouped by partition."""

    def __init__(self) -> None:
        self._held: dict[Partition, HeldRecords] = {}

    def __len__(self) -> int:
        return sum(len(held.messages) for held in self._held.values())

    def hold(self, messages: list[Message], due: float, history: FailureHistory = NO_FAILURES) -> None:
        """Append records to their partition's backlog.

        All records must be from the same partition.

        `due` and `history` are used only if the partition has no backlog yet. `due` is the time of the
        retry on the monotonic clock. `history` describes the failures of the first record.
        """
        partition = partition_of(messages[0])
        held = self._held.get(partition)
        if held is not None:
            held.messages.extend(messages)
        else:
            self._held[partition] = HeldRecords(list(messages), due, history)

    def hold_each(self, messages: Iterable[Message], due: float) -> None:
        """Append each record to its partition's backlog.

        `due` is the time of the retry, on the monotonic clock. It applies only to partitions that have no
        backlog yet.
        """
        for message in messages:
            self.hold([message], due)

    def hold_or_return(self, messages: list[Message]) -> list[Message]:
        """Buffer the records whose partition already has a backlog, and return the remaining records."""
        if not self._held:
            return messages
        free = []
        for message in messages:
            held = self._held.get(partition_of(message))
            if held is None:
                free.append(message)
            else:
                held.messages.append(message)
        return free

    def drop(self, partitions: Iterable[Partition]) -> None:
        """Discard the records of partitions that were revoked: Kafka delivers them to the next owner."""
        for partition in partitions:
            self._held.pop(partition, None)

    def take(self, partition: Partition) -> HeldRecords:
        """Remove the records of a partition and return them."""
        return self._held.pop(partition)

    def due(self, now: float) -> list[Partition]:
        """Return the partitions that are due for a retry, most overdue first."""
        ready = [(held.due, partition) for partition, held in self._held.items() if held.due <= now]
        return [partition for _, partition in sorted(ready)]

    def seconds_until_due(self, now: float, longest: float) -> float:
        """Return the seconds until the next retry of any blocked partition, capped at `longest`."""
        return max(0.0, min([longest, *(held.due - now for held in self._held.values())]))

    def longer_than(self, limit: int) -> set[Partition]:
        """Return the partitions with more than `limit` records in their backlog, for the caller to pause."""
        return {p for p, held in self._held.items() if len(held.messages) > limit}

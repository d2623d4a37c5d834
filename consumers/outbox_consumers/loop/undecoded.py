"""Hold back a partition while a record cannot be decoded, for example during a schema registry outage."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from confluent_kafka import Message

from outbox_consumers.failures.dead_letter import FailureHistory
from outbox_consumers.loop.group_member import partition_of
from outbox_consumers.positions.position import Partition


@dataclass(slots=True)
class HeldRecords:
    """The records of one partition, starting with the one that failed."""

    messages: list[Message]
    due: float  # monotonic clock
    history: FailureHistory  # of the first record


class UndecodedRecords:
    """Holds records in memory until decoding is retried.

    The keys of these records are unknown, so each record blocks its whole partition.
    """

    def __init__(self) -> None:
        self._held: dict[Partition, HeldRecords] = {}

    def sizes(self) -> dict[Partition, int]:
        return {partition: len(held.messages) for partition, held in self._held.items()}

    def hold(self, message: Message, due: float, history: FailureHistory) -> None:
        """Hold a record and all later records of its partition until `due`."""
        self._held[partition_of(message)] = HeldRecords([message], due, history)

    def hold_or_return(self, messages: list[Message]) -> list[Message]:
        """Hold the records of blocked partitions, and return the others."""
        if not self._held:
            return messages
        free: list[Message] = []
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

    def take_due(self, now: float) -> list[HeldRecords]:
        due = [partition for partition, held in self._held.items() if held.due <= now]
        return [self._held.pop(partition) for partition in due]

    def seconds_until_due(self, now: float, longest: float) -> float:
        return max(0.0, min([longest, *(held.due - now for held in self._held.values())]))

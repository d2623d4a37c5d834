"""Determine which rows cannot be published, and why. Pure.

The relay's reaction to a batch that Kafka refuses depends on the cause:

- A row is too large or invalid: the row becomes a dead letter, or the relay stops (see OnPoison).
- A topic is missing or forbidden: the rows for that topic wait, and the other rows are published.
- Anything else is treated as temporary: the same batch is sent again.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from outbox_connectors import record
from outbox_connectors.record import Row

_AGGREGATE_TYPE: Final = re.compile(record.AGGREGATE_TYPE_PATTERN)
_NEEDED: Final = ("aggregate_type", "aggregate_id", "event_type", "event_version", "occurred_at")


class OnPoison(StrEnum):
    """The policy for handling a row that can never be published."""

    SKIP = "skip"  # later events of the aggregate are published without it
    BLOCK_AGGREGATE = "block_aggregate"  # they wait until the dead letter is requeued or discarded
    STOP = "stop"  # the relay exits, and the row stays in the outbox


def why_undeliverable(row: Row) -> str:
    """Explain why a row cannot be converted to a Kafka record, or return "" if the row is valid.

    Invalid rows can occur only if the table's constraints were disabled.
    """
    for name in _NEEDED:
        if getattr(row, name) is None:
            return f"{name} is NULL"
    if not row.aggregate_id:
        return "aggregate_id is empty"
    return why_no_topic(row)


def why_no_topic(row: Row) -> str:
    """Return an error message if the row's aggregate type is invalid in a topic name, otherwise ""."""
    aggregate_type = row.aggregate_type or ""
    if aggregate_type in (".", "..") or not _AGGREGATE_TYPE.fullmatch(aggregate_type):
        return f"aggregate_type {aggregate_type[:60]!r} cannot be part of a topic name"
    return ""


@dataclass(frozen=True, slots=True)
class Search:
    """A binary search for the row that causes Kafka to reject a batch.

    One bad record fails the whole request, and Kafka's response does not identify the record. The batch is
    therefore halved repeatedly, preserving row order, until only the bad row is left.
    """

    suspects: int = 0  # the bad row is among the next `suspects` rows; 0 if no search is active

    def limit(self, usual: int) -> int:
        """Return the size of the next batch: half of the suspect rows, or `usual` if no search is active."""
        return max(1, self.suspects // 2) if self.suspects else usual

    def sent(self, count: int) -> Search:
        """Return the new search state after Kafka has accepted `count` rows."""
        return Search(max(0, self.suspects - count))

    def refused(self, count: int) -> Search:
        """Return the new search state after Kafka has rejected a batch of `count` rows.

        If `count` is 1, the bad row has been found and the search is over.
        """
        return Search(count if count > 1 else 0)

"""Write and read the metadata of a consumer group's offsets, which tells who has committed them.

A consumer keeps its position in its database, and commits a copy to Kafka. The copy is marked, so that it can
be told from an offset that a person or another program has set. The mark repeats the offset, because a tool
may change an offset and keep its metadata.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final, Self

from confluent_kafka import OFFSET_INVALID, TopicPartition

# Offsets from before positions were saved have only the second part.
_METADATA: Final = re.compile(r"(?:saved=(?P<saved>[0-9]+) )?topic_id=(?P<topic_id>.*)")


@dataclass(frozen=True, slots=True)
class CommittedOffset:
    """A group's offset in one partition. It is negative if Kafka has none."""

    offset: int = OFFSET_INVALID
    epoch: int | None = None  # the leader epoch of the record before it
    topic_id: str = ""  # empty unless one of our consumers has committed it
    is_copy: bool = False  # of a position in a consumer's database

    @classmethod
    def of(cls, answer: TopicPartition) -> Self:
        found = _METADATA.fullmatch(answer.metadata or "")
        if found is None:
            return cls(answer.offset, answer.leader_epoch)
        return cls(
            answer.offset, answer.leader_epoch, found["topic_id"], found["saved"] == str(answer.offset)
        )

    def is_in(self, topic_id: str) -> bool:
        """Return whether the offset exists, and does not predate a re-creation of the topic."""
        return self.offset >= 0 and self.topic_id in ("", topic_id)

    def overrides_position(self, topic_id: str) -> bool:
        """Return whether a consumer continues at this offset instead of its saved position."""
        return self.is_in(topic_id) and not self.is_copy


def copy_of_position(
    partition: tuple[str, int], topic_id: str, offset: int, epoch: int | None
) -> TopicPartition:
    """Return the offset to commit for a position that the database has."""
    metadata = f"saved={offset} topic_id={topic_id}"
    return TopicPartition(*partition, offset, metadata, -1 if epoch is None else epoch)

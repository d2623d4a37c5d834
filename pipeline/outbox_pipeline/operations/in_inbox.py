"""Find out which of the events in Kafka a consumer has processed. Uses constant memory.

An event can have one id in the outbox and a different id in the consumer's inbox. The two ids are
therefore stored as a pair, in temporary files.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TypeAlias

from confluent_kafka import Message

from outbox_pipeline.operations.spool import ID_BYTES, Spool, temporary_spool

# Maps a record and its outbox id to its possible inbox ids. The inbox must contain at least one of them.
# The result is empty if the consumer ignores the record.
InboxIds: TypeAlias = Callable[[Message, bytes], Sequence[bytes]]


@dataclass(frozen=True, slots=True)
class ExpectedEvents:
    """The events that an audit expects to find in a consumer's inbox, kept in temporary files."""

    inbox_ids: InboxIds
    ids: Spool  # in the outbox
    pairs: Spool  # an id in the inbox, followed by the id in the outbox

    def add(self, records: Sequence[tuple[Message, bytes]]) -> None:
        """Add events that the audit should find in the consumer's inbox.

        A record is left out if the consumer does not subscribe to it.
        """
        pairs = [stored + one for message, one in records for stored in self.inbox_ids(message, one)]
        self.pairs.add(pairs)
        self.ids.add(pair[ID_BYTES:] for pair in pairs)

    def compare(self, inbox: Spool) -> Iterator[tuple[set[bytes], set[bytes]]]:
        """Check which of the expected events the consumer has applied. `inbox` holds the ids in its inbox.

        Yields pairs of sets: (outbox ids of applied events, outbox ids of the other events). To save memory,
        each pair covers only a portion of the events.
        """
        with temporary_spool() as applied:
            for pairs, stored in zip(
                self.pairs.buckets(2 * ID_BYTES), map(set, inbox.buckets()), strict=True
            ):
                applied.add(pair[ID_BYTES:] for pair in pairs if pair[:ID_BYTES] in stored)
            for expected, done in zip(self.ids.buckets(), applied.buckets(), strict=True):
                yield set(done), set(expected).difference(done)


@contextmanager
def expected_events(inbox_ids: InboxIds) -> Iterator[ExpectedEvents]:
    """Yield an empty collection, in temporary files, for the events that an inbox is expected to contain."""
    with temporary_spool() as ids, temporary_spool() as pairs:
        yield ExpectedEvents(inbox_ids, ids, pairs)

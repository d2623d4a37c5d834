"""Find which delivered events a consumer has applied, in constant memory.

An inbox may know an event by another id than the outbox does, so both ids are spooled as a pair.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TypeAlias

from confluent_kafka import Message

from outbox_pipeline.ids.spool import ID_BYTES, Spool, temporary_spool

# Given a record and its id in the outbox: the ids of which an inbox has to hold one; none if it is ignored.
InboxIds: TypeAlias = Callable[[Message, bytes], Sequence[bytes]]


@dataclass(frozen=True, slots=True)
class ExpectedEvents:
    """The events that a consumer has to apply."""

    inbox_ids: InboxIds
    ids: Spool  # in the outbox
    pairs: Spool  # an id in the inbox, followed by the id in the outbox

    def add(self, records: Sequence[tuple[Message, bytes]]) -> None:
        """Add the records that the consumer handles. `records` holds pairs of a record and its outbox id."""
        pairs = [stored + one for message, one in records for stored in self.inbox_ids(message, one)]
        self.pairs.add(pairs)
        self.ids.add(pair[ID_BYTES:] for pair in pairs)

    def compare(self, inbox: Spool) -> Iterator[tuple[set[bytes], set[bytes]]]:
        """Yield the outbox ids of the applied and of the unapplied events, bucket by bucket."""
        with temporary_spool() as applied:
            for pairs, stored in zip(
                self.pairs.buckets(2 * ID_BYTES), map(set, inbox.buckets()), strict=True
            ):
                applied.add(pair[ID_BYTES:] for pair in pairs if pair[:ID_BYTES] in stored)
            for expected, done in zip(self.ids.buckets(), applied.buckets(), strict=True):
                yield set(done), set(expected).difference(done)


@contextmanager
def expected_events(inbox_ids: InboxIds) -> Iterator[ExpectedEvents]:
    """Collect expected events in temporary files, for the duration of a block."""
    with temporary_spool() as ids, temporary_spool() as pairs:
        yield ExpectedEvents(inbox_ids, ids, pairs)

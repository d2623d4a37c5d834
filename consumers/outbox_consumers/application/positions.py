"""Find the offsets at which a consumer resumes after it takes over another consumer's events.

A group has only one offset per partition, so it resumes at the lower of the two consumers' offsets. Events
that are read a second time are skipped as duplicates.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any
from uuid import UUID

import psycopg

from outbox_consumers.application.topics import event_reader, group_of, open_topics
from outbox_consumers.consumer import Consumer
from outbox_consumers.event import Event
from outbox_consumers.inbox.claims import Inbox, OwnStatements
from outbox_consumers.loop.consumer_name import StoredGroup
from outbox_consumers.loop.consumer_topics import open_consumer_topics
from outbox_consumers.loop.group_member import Partition, partition_of
from outbox_consumers.loop.handled_events import TopicAndType, pairs_include
from outbox_consumers.loop.offsets import first_offset


def find_positions(
    receiver: Consumer,
    conn: psycopg.Connection[Any],
    former: Sequence[StoredGroup],
    own: Sequence[StoredGroup],
    events: Collection[TopicAndType],
    *,
    from_start: bool,
) -> dict[Partition, int]:
    """Return the offsets to resume from, so that the former consumer's pending `events` are not missed.

    If `from_start` is true, the former consumer's offsets are ignored, because it may have skipped some of
    these events.
    """
    with open_topics(receiver) as topics:
        readers = [group for group in former if group.reads(topics.listing.cluster_id, topics.topic_ids)]
    held = topics.offsets
    if from_start:
        starts = earliest_starts(readers)
        positions = {
            (topic, number): max(first_offset(starts[topic], topics.topic_ids[topic], number), offsets.start)
            for (topic, number), offsets in held.items()
            if topic in starts
        }
    else:
        positions = read_lowest_positions(receiver, readers)

    # In a topic that the consumer already reads, going back further than necessary could make it apply events
    # from before its own start, so the first missing event is looked up. An offset that has expired is kept,
    # so that the consumer reports the loss.
    searched = {
        partition: offset
        for partition, offset in positions.items()
        if any(partition[0] in group.starts for group in own) and offset >= held[partition].start
    }
    positions |= {partition: held[partition].stop for partition in searched}
    former_inbox = Inbox(former[0].consumer, receiver.table)
    for batch in _read_events(receiver, searched):
        wanted = [event for event in batch if _is_one_of(event, events)]
        applied = former_inbox.find_handled(OwnStatements(conn), wanted) if wanted else set()
        for event in wanted:
            if event._packed_id not in applied:
                partition = partition_of(event.message)
                positions[partition] = min(positions[partition], event.message.offset() or 0)
    return positions


def find_unread_ids(
    receiver: Consumer, own: Sequence[StoredGroup], excluded: Collection[TopicAndType]
) -> list[UUID]:
    """Return the ids of the events that the consumer has yet to apply, omitting those in `excluded`.

    The former consumer may have applied the same events with a different handler, so its claims must not
    cause this consumer to skip them.
    """
    batches = _read_events(receiver, read_lowest_positions(receiver, own))
    events = (event for batch in batches for event in batch if not _is_one_of(event, excluded))
    return [UUID(bytes=event._packed_id) for event in events]


def earliest_starts(groups: Sequence[StoredGroup]) -> dict[str, Any]:
    """Return the groups' earliest start offsets for each topic, in the form of `StoredGroup.starts`."""
    topics = {topic for group in groups for topic in group.starts}
    return {topic: min(group.starts[topic] for group in groups if topic in group.starts) for topic in topics}


def read_lowest_positions(receiver: Consumer, groups: Sequence[StoredGroup]) -> dict[Partition, int]:
    """Return the offsets at which `groups` would resume reading the consumer's topics.

    Topics that the groups have never read are omitted. The groups must all belong to the same consumer name.
    If one group has the consumer's group id, the other groups are obsolete and are ignored.
    """
    current = [group for group in groups if group.group_id == group_of(receiver)]
    positions: dict[Partition, int] = {}
    for group in current or groups:
        settings = receiver._settings | {"group.id": group.group_id}
        with open_consumer_topics(settings, receiver.topics) as topics:
            if not group.reads(topics.listing.cluster_id, topics.topic_ids):
                continue
            found = topics.read_positions(group.starts)

        for partition, offset in found.items():
            if partition[0] not in group.starts:
                continue
            if not group.is_reader_of(partition[0]):  # records that expired after it left are no loss
                offset = max(offset, topics.offsets[partition].start)
            positions[partition] = min(offset, positions.get(partition, offset))
    return positions


def set_offsets(receiver: Consumer, positions: Mapping[Partition, int], own: Sequence[StoredGroup]) -> None:
    """Set the group's offsets to `positions`, or to the offsets of the `own` groups if those are lower.

    Raises Refused if the group has members.
    """
    lowest = read_lowest_positions(receiver, own)
    for partition, offset in positions.items():
        lowest[partition] = min(offset, lowest.get(partition, offset))

    if lowest:
        with open_topics(receiver) as topics:
            topics.commit(lowest, "nothing was changed")


def _read_events(receiver: Consumer, starts: Mapping[Partition, int]) -> Iterator[list[Event]]:
    if not starts:
        return

    with open_topics(receiver) as topics:
        wanted = {
            partition: range(max(start, topics.offsets[partition].start), topics.offsets[partition].stop)
            for partition, start in starts.items()
        }
        reader = event_reader(receiver, topics)
        for records in topics.read(wanted):
            yield reader.read(records).events


def _is_one_of(event: Event, pairs: Collection[TopicAndType]) -> bool:
    event_type = (event.raw_type or b"").decode(errors="replace")
    return pairs_include(pairs, event.message.topic() or "", event_type)

"""Find where a consumer continues when it takes over the events of another name.

A group has one offset in each partition, so it continues at the lower of the two names' offsets. The inbox
skips the events that it thereby reads again.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from outbox_consumers.application.topics import event_reader, group_of, open_topics
from outbox_consumers.consumer import Consumer
from outbox_consumers.event import Event
from outbox_consumers.loop.consumer_name import StoredGroup
from outbox_consumers.loop.consumer_topics import open_consumer_topics
from outbox_consumers.loop.group_member import Partition


def read_lowest_positions(receiver: Consumer, groups: Sequence[StoredGroup]) -> dict[Partition, int]:
    """Return where one name would continue, in those of the consumer's topics that the name has read.

    If the name has the consumer's group id, its other groups are earlier ones, and are left out.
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
    """Let the consumer's group continue at `positions`, or where its `own` groups would if that is lower.

    Raises Refused if the group has members.
    """
    lowest = read_lowest_positions(receiver, own)
    for partition, offset in positions.items():
        lowest[partition] = min(offset, lowest.get(partition, offset))

    if lowest:
        with open_topics(receiver) as topics:
            topics.commit(lowest, "nothing was changed")


def read_events(receiver: Consumer, starts: Mapping[Partition, int]) -> Iterator[list[Event]]:
    """Yield the events that the consumer would handle from these offsets on, in batches."""
    with open_topics(receiver) as topics:
        wanted = {
            partition: range(max(start, topics.offsets[partition].start), topics.offsets[partition].stop)
            for partition, start in starts.items()
        }
        reader = event_reader(receiver, topics)
        for records in topics.read(wanted):
            yield reader.read(records).events

"""Find the offsets at which a consumer resumes after it takes over another consumer's events.

A group has only one offset per partition, so it goes back to the first event that the other consumer has not
applied. Events that are read a second time are skipped as duplicates. The inbox cannot skip the events from
before a handler's start, because it has no ids for them, so a move that would read such events is refused.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any
from uuid import UUID

import psycopg

from outbox_connectors.errors import Refused
from outbox_connectors.shared.text.formatting import count
from outbox_consumers.application.account import HandlerStarts
from outbox_consumers.application.topics import event_reader, group_of, open_topics, undecodable
from outbox_consumers.consumer import Consumer
from outbox_consumers.errors import Reject
from outbox_consumers.event import Event
from outbox_consumers.inbox.claims import Inbox, OwnStatements
from outbox_consumers.loop.consumer_topics import ConsumerTopics, open_consumer_topics
from outbox_consumers.loop.group_member import Partition, partition_of
from outbox_consumers.loop.handled_events import ALL_TYPES, TopicAndType, describe_events
from outbox_consumers.loop.stored_groups import StoredGroup

if TYPE_CHECKING:
    from outbox_consumers.application.rename import RenamePlan


@dataclass(slots=True)
class Resumption:
    """The offsets at which the consumer resumes, and the ids of the events that it will read from there."""

    positions: dict[Partition, int]
    # Taken over and not applied yet, but in the consumer's inbox because of an earlier handler or split.
    obsolete: list[UUID] = field(default_factory=list)
    own: list[UUID] = field(default_factory=list)  # for the consumer's other handlers
    unhandled: list[UUID] = field(default_factory=list)


def find_resumption(receiver: Consumer, conn: psycopg.Connection[Any], plan: RenamePlan) -> Resumption:
    """Find where the consumer must resume after a merge or a split, so that it misses no event.

    This reads the backlog of both consumers, or the whole topics if the former name may have skipped events.
    Raises Refused if a handler would then receive events from before its start.
    """
    ours, theirs = read_positions(receiver, plan.own_groups), read_positions(receiver, plan.readers)
    # Offsets in a topic that the consumer has dropped are outdated.
    current = {at: ours[at] for at in ours if any(group.is_reader_of(at[0]) for group in plan.own_groups)}
    result = Resumption(ours | theirs | current)
    too_old: Counter[TopicAndType] = Counter()

    with open_topics(receiver) as topics:
        first = dict(result.positions)
        for partition, offset in theirs.items():
            first[partition] = 0 if plan.reads_again else min(offset, first[partition])
            if offset < topics.offsets[partition].start and not plan.reads_again:
                result.positions[partition] = first[partition]  # so that the consumer reports the loss

        our_starts = HandlerStarts(plan.own_groups, topics.topic_ids)
        their_starts = HandlerStarts(plan.readers, topics.topic_ids)
        for event, we_have_id, they_have_id in _read_events(receiver, conn, topics, first, plan.former_name):
            topic, number, offset = event.position
            event_type = (event.raw_type or b"").decode(errors="replace")
            pair = (topic, ALL_TYPES if receiver._sends_webhooks else event_type)
            is_theirs = pair in plan.taken_over or pair in plan.common
            is_ours = pair not in plan.taken_over and receiver._handled.find(*pair) is not None

            was_left_out = is_theirs and _was_passed_over(event, theirs, their_starts)
            if is_theirs and not they_have_id and not was_left_out:
                result.positions[topic, number] = min(offset, result.positions[topic, number])
            if offset < result.positions[topic, number] or (is_theirs and they_have_id):
                continue

            if was_left_out or (is_ours and _was_passed_over(event, ours, our_starts)):
                too_old[pair] += 1
            if not is_theirs:
                (result.own if is_ours else result.unhandled).append(event.id)
            elif we_have_id and not is_ours:
                result.obsolete.append(event.id)

    if too_old:
        raise _would_apply_old_events(receiver.name, plan.former_name, too_old)
    return result


def read_positions(receiver: Consumer, groups: Sequence[StoredGroup]) -> dict[Partition, int]:
    """Return the lowest offsets at which `groups` would resume reading the consumer's topics.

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


def _read_events(
    receiver: Consumer,
    conn: psycopg.Connection[Any],
    topics: ConsumerTopics,
    first: Mapping[Partition, int],
    former_name: str,
) -> Iterator[tuple[Event, bool, bool]]:
    """Yield each event from these offsets on, and whether the consumer and the former name have its id."""
    held = topics.offsets
    reader = event_reader(receiver, topics)
    inboxes = [Inbox(name, receiver.table) for name in (receiver.name, former_name)]
    for records in topics.read({at: range(max(first[at], held[at].start), held[at].stop) for at in first}):
        events = [reader.identify(record) for record in records]
        our_ids, their_ids = (inbox.find_handled(OwnStatements(conn), events) for inbox in inboxes)
        for event in events:
            if (error := getattr(event, "error", None)) and not isinstance(error, Reject):
                raise undecodable(event, error)
            yield event, event._packed_id in our_ids, event._packed_id in their_ids


def _was_passed_over(event: Event, positions: Mapping[Partition, int], starts: HandlerStarts) -> bool:
    """Return whether a consumer has passed an event on purpose, because its handler had not started yet."""
    partition, offset = partition_of(event.message), event.position[2]
    first = starts.find(partition, event.raw_type)
    if offset >= min(positions.get(partition, 0), starts.of_consumer(partition) if first is None else first):
        return False
    return not starts.was_unknown(partition, offset, event.raw_type, event.message.timestamp()[1])


def _would_apply_old_events(name: str, former_name: str, events: Counter[TopicAndType]) -> Refused:
    return Refused(
        f"{name} would apply {count(events.total(), 'old event')} ({describe_events(events)}) from before "
        "the start of their handler",
        choices=[
            f"let {former_name} and {name} catch up with their previous code, and run this again. "
            f"If {former_name} has skipped events because it lacked a handler, rewind it first",
            "if the old events should be applied, rewind the consumer that passed them, and run this again",
            f"if the events that {former_name} has not applied are not needed, let {name} catch up, and add "
            f'distinct_from=["{former_name}"] to the new handlers instead of running this command',
        ],
    )

"""Find the offsets at which a consumer resumes after it takes over another consumer's events.

A group has only one offset per partition, so it goes back to the first event that the other consumer has not
applied. Events that are read a second time are skipped as duplicates. The inbox cannot skip the events from
before a handler's start, because it has no ids for them, so a move that would read such events is refused.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any
from uuid import UUID

import psycopg

from outbox_connectors.errors import Refused
from outbox_connectors.shared.text.formatting import count
from outbox_consumers.application.account import HandlerStarts
from outbox_consumers.application.consumer_topics import open_consumer_topics
from outbox_consumers.application.receiver import event_reader, group_of, open_topics, undecodable
from outbox_consumers.application.rename_plan import RenamePlan
from outbox_consumers.consumer import Consumer
from outbox_consumers.errors import Reject
from outbox_consumers.event import Event
from outbox_consumers.inbox.claims import Inbox, OwnStatements
from outbox_consumers.loop.group_member import partition_of
from outbox_consumers.names.handled_events import ALL_TYPES, TopicAndType, describe_events
from outbox_consumers.names.stored_groups import StoredGroup, current_events
from outbox_consumers.positions.position import Partition, Position, stored_name
from outbox_consumers.positions.saved_positions import SavedPositions, cancel_debts


@dataclass(slots=True)
class Resumption:
    """The offsets at which the consumer resumes, and the ids of the events that it will read from there."""

    positions: dict[Partition, int]
    # Taken over and not applied yet, but in the consumer's inbox because of an earlier handler or split.
    obsolete: list[UUID] = field(default_factory=list)
    own: list[UUID] = field(default_factory=list)  # for the consumer's other handlers


def find_resumption(receiver: Consumer, conn: psycopg.Connection[Any], plan: RenamePlan) -> Resumption:
    """Find where the consumer must resume, so that it misses none of the events that it takes over.

    This reads the backlog of both consumers, or the whole topics if the former name may have skipped events.
    Raises Refused if a handler would then receive events from before its start.
    """
    ours, theirs = (read_positions(receiver, conn, groups) for groups in (plan.own_groups, plan.readers))
    starts_at_end = receiver._offset_rules.starts_at_end(is_new=not plan.own_groups)
    if not (plan.is_split or plan.own_groups or starts_at_end):
        return Resumption(theirs)

    # Offsets in a topic that the consumer has dropped are outdated.
    current = {at: ours[at] for at in ours if any(group.is_reader_of(at[0]) for group in plan.own_groups)}
    result = Resumption(ours | theirs | current)
    too_old: Counter[TopicAndType] = Counter()

    with open_topics(receiver) as topics:
        held = topics.offsets
    if starts_at_end:
        ours = {partition: offsets.stop for partition, offsets in held.items()}

    first = dict(result.positions)
    for partition, offset in theirs.items():
        first[partition] = 0 if plan.reads_again else min(offset, first[partition])
        if offset < held[partition].start and not plan.reads_again:
            result.positions[partition] = first[partition]  # so that the consumer reports the loss
    wanted = {at: range(max(first[at], held[at].start), held[at].stop) for at in first}

    our_starts = HandlerStarts(plan.own_groups, topics.topic_ids)
    their_starts = HandlerStarts(plan.readers, topics.topic_ids)
    for event, we_have_id, they_have_id in _read_events(receiver, conn, plan, wanted):
        partition, offset = partition_of(event.message), event.position[2]
        event_type = ALL_TYPES.encode() if receiver._sends_webhooks else event.raw_type or b""
        pair = (partition[0], event_type.decode(errors="replace"))
        is_theirs = pair in plan.taken_over or pair in plan.common
        is_ours = pair not in plan.taken_over and receiver._handled.find(*pair) is not None

        # Go back to the first event that the former name should have applied.
        they_passed = is_theirs and _was_passed_over(event, event_type, theirs, their_starts)
        if is_theirs and not they_have_id and not they_passed:
            result.positions[partition] = min(offset, result.positions[partition])
        if offset < result.positions[partition] or (is_theirs and they_have_id):
            continue

        # The consumer will read this event.
        we_passed = is_ours and _was_passed_over(event, event_type, ours, our_starts)
        if they_passed or (we_passed and pair not in plan.to_take_over):
            too_old[pair] += 1
        if is_ours and not is_theirs:
            result.own.append(event.id)
        elif pair in plan.taken_over and we_have_id:
            result.obsolete.append(event.id)

    if too_old:
        raise _refusal(receiver.name, plan, too_old, adds_topic=not theirs.keys() <= current.keys())
    return result


def resume(
    receiver: Consumer, conn: psycopg.Connection[Any], plan: RenamePlan, resumption: Resumption
) -> None:
    """Move the consumer's group to its new positions, with the debts that it inherits. Does not commit."""
    if plan.is_split:
        for topic in {topic for topic, _ in plan.taken_over}:
            cancel_debts(conn, receiver.table, plan.former_name, _types_in(topic, plan.taken_over), [topic])

    with open_topics(receiver) as topics:
        saved = SavedPositions(receiver.table, topics.key_of(receiver.name))
        stored = saved.read(conn, resumption.positions)

        positions = {}
        for partition, offset in resumption.positions.items():
            topic_id = topics.topic_ids[partition[0]]
            position = _inheriting_debts(Position(topic_id, offset), partition, plan)
            before = stored.get(partition)
            is_unmoved = before is not None and (before.topic_id, before.offset) == (topic_id, offset)
            positions[partition] = position.moved_to(offset, before.epoch if before and is_unmoved else None)

        saved.release_other_groups(conn, {topic for topic, _ in positions})
        topics.move(conn, saved, positions, "nothing was changed")


def _inheriting_debts(position: Position, partition: Partition, plan: RenamePlan) -> Position:
    """Add the debts of both names, except those for events that the other name has had a handler for."""
    topic, _ = partition
    taken_over = _types_in(topic, plan.taken_over)
    for group in plan.own_groups:
        debts = group.debts_in(partition, position.topic_id)
        position = position.owing_also({name: debts[name] for name in debts.keys() - taken_over})

    handled = _types_in(topic, current_events(plan.own_groups))
    for group in plan.readers:
        debts = group.debts_in(partition, position.topic_id)
        inherited = debts.keys() & taken_over if plan.is_split else debts.keys() - handled
        position = position.owing_also({name: debts[name] for name in inherited})
    return position


def _types_in(topic: str, pairs: Collection[TopicAndType]) -> set[str]:
    return {stored_name(event_type.encode()) for its_topic, event_type in pairs if its_topic == topic}


def read_positions(
    receiver: Consumer, conn: psycopg.Connection[Any], groups: Sequence[StoredGroup]
) -> dict[Partition, int]:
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
            found = topics.read_positions(conn, SavedPositions(receiver.table, group.key), group.starts)

        for partition, position in found.items():
            if partition[0] not in group.starts:
                continue
            offset = position.offset
            if not group.is_reader_of(partition[0]):  # records that expired after it left are no loss
                offset = max(offset, topics.offsets[partition].start)
            positions[partition] = min(offset, positions.get(partition, offset))
    return positions


def _read_events(
    receiver: Consumer, conn: psycopg.Connection[Any], plan: RenamePlan, wanted: Mapping[Partition, range]
) -> Iterator[tuple[Event, bool, bool]]:
    """Yield the events of all types, and whether the consumer and the former name have their ids."""
    inboxes = [Inbox(name, receiver.table) for name in (receiver.name, plan.former_name)]
    with open_topics(receiver) as topics:
        reader = event_reader(receiver, topics)
        for records in topics.read(wanted):
            events = [reader.identify(record) for record in records]
            our_ids, their_ids = (inbox.find_handled(OwnStatements(conn), events) for inbox in inboxes)
            for event in events:
                if (error := getattr(event, "error", None)) and not isinstance(error, Reject):
                    raise undecodable(event, error)
                yield event, event._packed_id in our_ids, event._packed_id in their_ids


def _was_passed_over(event: Event, kind: bytes, ends: Mapping[Partition, int], starts: HandlerStarts) -> bool:
    """Return whether a consumer that has read up to `ends` passed an event on purpose, before its handler."""
    partition, offset = partition_of(event.message), event.position[2]
    first = starts.find(partition, kind)
    if offset >= ends.get(partition, 0) or (first is not None and offset >= first):
        return False
    return not starts.was_unknown(partition, offset, kind, event.message.timestamp()[1])


def _refusal(name: str, plan: RenamePlan, events: Counter[TopicAndType], *, adds_topic: bool) -> Refused:
    former = plan.former_name
    choices = [
        f"let {former} and {name} catch up with their previous code, and run this again. "
        f"If {former} has skipped events because it lacked a handler, rewind it first",
        "if the handler of these events is new, run this without it, and add it in a later release",
        'if the old events should be applied, rewind the consumer that passed them, or remove start="latest" '
        "from a new consumer, and run this again",
    ]
    if not adds_topic:  # which it would read from the beginning
        choices.append(
            f"if {former} is retired and the events that it has not applied are not needed, let {name} catch "
            f'up, and add distinct_from=["{former}"] to the moved handlers instead of running this command'
        )
    old_events = f"{count(events.total(), 'old event')} ({describe_events(events)})"
    return Refused(f"{name} would apply {old_events} from before the start of their handler", choices=choices)

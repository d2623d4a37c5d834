"""Count the events of formerly unknown types that an application's handlers will receive."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import reduce
from typing import Any
from urllib.parse import unquote_to_bytes

import psycopg

from outbox_consumers.application.account import HandlerStarts
from outbox_consumers.application.receiver import event_reader, open_topics, type_text
from outbox_consumers.consumer import Consumer
from outbox_consumers.inbox.claims import Inbox, OwnStatements
from outbox_consumers.loop.group_member import partition_of
from outbox_consumers.names.stored_groups import NOT_STARTED, StoredGroup
from outbox_consumers.positions.position import Debt, Partition, Position, is_owed, stored_name


@dataclass(slots=True)
class OwedEvents:
    """The owed events that Kafka still holds, by type, and the types of which it has deleted some."""

    events: Counter[str] = field(default_factory=Counter)
    partly_lost: set[str] = field(default_factory=set)


def count_owed(
    receiver: Consumer, conn: psycopg.Connection[Any], groups: Sequence[StoredGroup]
) -> OwedEvents:
    """Count what the consumer's `groups` owe to its handlers. Errors of `open_topics` propagate."""
    owed = OwedEvents()
    if not any(group.owing for group in groups):
        return owed

    inbox, counted = Inbox(receiver.name, receiver.table), set[bytes]()
    with open_topics(receiver) as topics:
        starts = HandlerStarts(groups, topics.topic_ids)
        due = {partition: _find_due(receiver, starts, partition) for partition in topics.offsets}

        wanted = {}
        for partition, debts in due.items():
            held = topics.offsets[partition]
            lost = (name for name, debt in debts.items() if debt.first < held.start)
            owed.partly_lost.update(type_text(unquote_to_bytes(name)) for name in lost)
            if debts and (span := reduce(Debt.joined, debts.values()).within(held.start, held.stop)):
                wanted[partition] = range(span.first, span.end)

        reader = event_reader(receiver, topics)
        for records in topics.read(wanted):
            events = {
                event._packed_id: event
                for event in map(reader.identify, records)
                if is_owed(due[partition_of(event.message)], event.raw_type, event.position[2])
            }
            if new := events.keys() - counted:
                new -= inbox.find_known(OwnStatements(conn), list(new))
                owed.events.update(type_text(events[event_id].raw_type) for event_id in new)
                counted |= new
    return owed


def _find_due(receiver: Consumer, starts: HandlerStarts, partition: Partition) -> Mapping[str, Debt]:
    position = Position(starts.topic_ids[partition[0]], 0)
    for group in starts.groups:
        position = position.owing_also(group.debts_in(partition, position.topic_id))

    types = [event_type.encode() for event_type in receiver._handled.types]
    new = [stored_name(one) for one in types if starts.find(partition, one) in (None, NOT_STARTED)]
    return position.with_new_handlers(new).due({stored_name(one) for one in types})

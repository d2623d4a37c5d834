"""Rewind a consumer group to a point in time, and optionally delete some types' event ids from the inbox.

`plan_rewind` reads the records from that time on and looks their ids up in the inbox, because the inbox does
not store event types. `rewind` makes the change. It can be repeated after any interruption.

A redelivered event would be parked behind any newer parked events with the same key. To preserve the order,
these newer events and their ids are deleted, and are read from Kafka again too.

A rewind that is limited to some types leaves the positions where they are, and adds debts to them.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cached_property
from typing import Any, Final
from uuid import UUID

import psycopg
from confluent_kafka import TopicPartition

from outbox_connectors.errors import Failed, Refused
from outbox_consumers import sql
from outbox_consumers.application.account import HandlerStarts
from outbox_consumers.application.consumer_topics import ConsumerTopics
from outbox_consumers.application.receiver import event_reader, group_of, type_text, undecodable
from outbox_consumers.consumer import Consumer
from outbox_consumers.errors import MissingTopic
from outbox_consumers.event import Event
from outbox_consumers.failures import parked
from outbox_consumers.inbox import retention
from outbox_consumers.inbox.claims import Inbox, OwnStatements, cursor_of
from outbox_consumers.inbox.key_order import queue_of
from outbox_consumers.inbox.sampling import WHOLE_TABLE
from outbox_consumers.kafka.topic_listing import find_truncated
from outbox_consumers.loop import unknown_types
from outbox_consumers.names.stored_groups import groups_of, history_of, read_groups
from outbox_consumers.positions.position import Debt, Partition, Position, stored_name
from outbox_consumers.positions.saved_positions import SavedPositions

_IDS_PER_STATEMENT: Final = 50_000
EARLIEST: Final = datetime.fromtimestamp(0, UTC)
_UNCHANGED: Final = "nothing was changed"


@dataclass(frozen=True, slots=True)
class RewindRequest:
    """The time to go back to, and the types concerned."""

    moment: datetime
    forgotten: frozenset[bytes] = frozenset()  # types whose applied events are to be applied again
    only: frozenset[bytes] = frozenset()  # if not empty, no other types but `forgotten` are delivered
    forgets_all: bool = False

    def forgets(self, event_type: bytes | None) -> bool:
        return self.forgets_all or event_type in self.forgotten

    @property
    def limited_to(self) -> frozenset[bytes]:
        """The types that are delivered. Empty if all are."""
        return self.only | self.forgotten if self.only else frozenset()

    def delivers(self, event_type: bytes | None) -> bool:
        return not self.only or event_type in self.only or self.forgets(event_type)


@dataclass(frozen=True, slots=True)
class OffsetMove:
    """A group's current and target offset in a partition. `target` is never beyond `current`."""

    topic: str
    partition: int
    current: int
    target: int
    truncated: bool  # Kafka has deleted records, and has none from before the time


@dataclass(frozen=True, slots=True)
class RewindPlan:
    """The offset changes that a rewind will make, and the events that they affect."""

    request: RewindRequest
    moves: Sequence[OffsetMove]
    new: Counter[str]  # by type: events that are not in the inbox, and will be handled
    from_before_start: set[str]  # the types of those that are older than their handler
    receivers: int  # the number of handlers that get events which the group has passed
    left_by_earlier_handler: Counter[bytes]  # by type: known events that a new handler would not get
    known: int  # events that are in the inbox
    to_forget: Sequence[bytes]  # ids of known events
    waiting: int  # events of the types to forget that stay parked or queued
    to_read_again: Mapping[int, Event]  # parked events that would overtake older ones, by position
    too_old: int  # events that may have been applied, but whose ids may have expired
    too_old_to_forget: int  # known events that would be stale without their ids
    inbox_since: datetime | None  # set if the inbox has removed the ids of events after `moment`


def plan_rewind(
    consumer: Consumer,
    topics: ConsumerTopics,
    conn: psycopg.Connection[Any],
    request: RewindRequest,
) -> RewindPlan:
    """Plan a rewind to the first records at or after the requested time, without changing anything.

    Raises Refused if the group has members, or if queued or parked events that cannot be read again would
    overtake older events. Raises Failed if the group has never read its topics, if no topic matches, or if a
    decoder fails.
    """
    if not topics.offsets:
        raise MissingTopic(f"no topic matches {', '.join(consumer.topics)}", where=str(topics.listing.where))
    topics.refuse_members(topics.group)
    group_starts = _read_starts(consumer, topics, conn)
    current = _read_current_offsets(consumer, topics, conn, group_starts)
    if request.only and group_starts is None:
        raise Failed(
            f"a rewind of some types needs saved positions, and group {topics.group} has none in this inbox",
            remedy="start the consumer once, stop it, and run this again",
        )

    later = topics.read_offsets_from(request.moment)
    every = topics.read_offsets_from(EARLIEST)
    truncated_topics = find_truncated(topics.listing, topics.offsets)
    moves = []
    for partition, held in topics.offsets.items():
        reaches_start = held.start > 0 and later[partition].start == every[partition].start
        truncated = reaches_start and partition[0] in truncated_topics
        target = min(current[partition], later[partition].start)
        moves.append(OffsetMove(*partition, current[partition], target, truncated))

    groups = groups_of(consumer.name, read_groups(conn, consumer.table))
    starts = HandlerStarts(groups, topics.topic_ids)
    tally = _EventTally(consumer, conn, request, current, starts)
    for events in _read_events(consumer, topics, later):
        tally.add(events)
    if tally.overtaking:
        raise Refused(
            f"{tally.overtaking:,} queued or parked event(s) would overtake older ones of their keys",
            remedy="let the application finish them, then stop it and run this again",
        )
    return RewindPlan(
        request,
        moves,
        Counter(map(type_text, tally.new.values())),
        set(map(type_text, tally.from_before_start)),
        len(tally.receivers),
        _left_by_earlier_handlers(request, starts, tally),
        len(tally.known),
        sorted(tally.to_forget),
        tally.waiting,
        tally.to_read_again,
        len(tally.too_old),
        len(tally.too_old_to_forget),
        _read_inbox_since(consumer, conn, request.moment),
    )


def _left_by_earlier_handlers(
    request: RewindRequest, starts: HandlerStarts, tally: _EventTally
) -> Counter[bytes]:
    """Count the known events of the types that the rewind is meant for, if they had another handler."""
    history, left = history_of(starts.groups), Counter[bytes]()
    for (topic, event_type), ids in tally.skipped.items():
        past = history.get((topic, event_type.decode(errors="replace")))
        is_meant = request.only or not tally.receivers or event_type in tally.receivers
        if past and past.was_removed and (is_meant or not starts.is_deployed(topic, event_type)):
            left[event_type] += len(ids)
    return left


def rewind(
    consumer: Consumer, topics: ConsumerTopics, conn: psycopg.Connection[Any], plan: RewindPlan
) -> int:
    """Move the group to the planned offsets, delete the planned ids, and return the number deleted.

    Unknown types are no longer reported if the rewind delivers their events to a handler. Raises Refused, and
    changes nothing, if a member has joined the group meanwhile.
    """
    targets = {(move.topic, move.partition): move.target for move in plan.moves}
    saved = SavedPositions(consumer.table, topics.key_of(consumer.name))
    request = plan.request
    only = set(map(stored_name, request.limited_to))
    with conn.transaction():
        forgotten = forget(consumer, conn, plan)
        unknown_types.remove_rewound(
            conn, consumer.table, consumer.name, consumer._routes, request.moment, only
        )

        starts = _read_starts(consumer, topics, conn)
        if starts is None:  # such as an application's own loop, which has no saved positions
            topics.commit([TopicPartition(*at, target) for at, target in targets.items()], _UNCHANGED)
        else:
            current = topics.read_positions(conn, saved, starts)
            moved = {at: _rewound(current[at], at, target, only, plan) for at, target in targets.items()}
            topics.move(conn, saved, moved, _UNCHANGED)
    return forgotten


def _rewound(
    position: Position, partition: Partition, target: int, only: set[str], plan: RewindPlan
) -> Position:
    if not only:
        return position.moved_to(min(target, position.offset))

    since = max(0, int(plan.request.moment.timestamp() * 1000))
    position = position.owing_also(dict.fromkeys(only, Debt(target, position.offset, since)))
    for event in plan.to_read_again.values():
        topic, number, offset = event.position
        if (topic, number) == partition:
            position = position.owing_also(
                {stored_name(event.raw_type or b""): Debt(offset, offset + 1, since)}
            )
    return position.moved_to(position.offset)


def forget(consumer: Consumer, conn: psycopg.Connection[Any], plan: RewindPlan) -> int:
    """Delete a plan's ids and parked events in the caller's transaction, as `retention.forget` does.

    Returns the number of ids deleted. Parked events are not counted, because they were never applied.
    """
    reason = f"rewind of group {group_of(consumer)} to {plan.request.moment.isoformat()}"
    if plan.to_read_again:
        entries = [{"position": position} for position in plan.to_read_again]
        removed = parked.discard(conn, entries, consumer.table)  # one that was handled meanwhile keeps its id
        ids = [plan.to_read_again[entry["position"]]._packed_id for entry in removed]
        _forget_ids(consumer, conn, ids, f"parked events, to be read again after the {reason}")
    return _forget_ids(consumer, conn, plan.to_forget, reason)


def _forget_ids(
    consumer: Consumer, conn: psycopg.Connection[Any], packed_ids: Sequence[bytes], reason: str
) -> int:
    forgotten = 0
    for start in range(0, len(packed_ids), _IDS_PER_STATEMENT):
        ids = [UUID(bytes=packed) for packed in packed_ids[start : start + _IDS_PER_STATEMENT]]
        forgotten += retention.forget(conn, consumer.table, consumer.name, reason, ids=ids)
    return forgotten


def _read_starts(
    consumer: Consumer, topics: ConsumerTopics, conn: psycopg.Connection[Any]
) -> Mapping[str, Any] | None:
    key = topics.key_of(consumer.name).parameters
    row = cursor_of(conn).execute(sql.of(consumer.table)["read_group"], key).fetchone()
    return None if row is None else row[0]


def _read_current_offsets(
    consumer: Consumer,
    topics: ConsumerTopics,
    conn: psycopg.Connection[Any],
    starts: Mapping[str, Any] | None,
) -> dict[Partition, int]:
    if starts is None and all(committed.offset < 0 for committed in topics.read_committed().values()):
        raise Failed(
            f"group {topics.group} has never read these topics, so there is nothing to rewind",
            remedy="check the consumer's name and group.id, or start it",
        )

    positions = topics.read_positions(
        conn, SavedPositions(consumer.table, topics.key_of(consumer.name)), starts
    )
    return {partition: position.offset for partition, position in positions.items()}


def _read_events(
    consumer: Consumer, topics: ConsumerTopics, wanted: dict[Partition, range]
) -> Iterator[list[Event]]:
    reader = event_reader(consumer, topics)
    for records in topics.read(wanted):
        batch = reader.read(records)
        if undecoded := reader.first_undecoded(batch):
            raise undecodable(*undecoded)
        if batch.events:
            yield batch.events


def _read_inbox_since(consumer: Consumer, conn: psycopg.Connection[Any], moment: datetime) -> datetime | None:
    window = retention.read_window_start(conn, consumer.table, consumer.name)
    if window <= retention.first_id(moment).bytes:
        return None
    return datetime.fromtimestamp(int.from_bytes(window[:6]) / 1000, UTC)


@dataclass(frozen=True, slots=True)
class _WaitingRow:
    record: tuple[str, int, int]  # topic, partition and offset
    position: int  # in the job table
    parked: bool


def _read_waiting_rows(consumer: Consumer, conn: psycopg.Connection[Any]) -> dict[bytes, _WaitingRow]:
    names = {"consumer": consumer.name, "parked": consumer.name + sql.PARKED_SUFFIX}
    rows = cursor_of(conn).execute(sql.of(consumer.table)["parked_or_queued"], names)
    return {
        packed_id: _WaitingRow((topic, partition, offset), position, is_parked)
        for packed_id, topic, partition, offset, position, is_parked in rows
    }


class _EventTally:
    """Classifies events by their state in the inbox. An event with several records counts once."""

    def __init__(
        self,
        consumer: Consumer,
        conn: psycopg.Connection[Any],
        request: RewindRequest,
        current: Mapping[Partition, int],
        starts: HandlerStarts,
    ) -> None:
        self.new: dict[bytes, bytes | None] = {}  # id: type
        self.from_before_start: set[bytes | None] = set()  # types
        self.receivers: set[bytes | None] = set()  # the types of which passed events reach a handler
        self.skipped: defaultdict[tuple[str, bytes], set[bytes]] = defaultdict(set)  # ids by topic and type
        self.known: set[bytes] = set()
        self.to_forget: set[bytes] = set()
        self.too_old: set[bytes] = set()
        self.too_old_to_forget: set[bytes] = set()
        self.to_read_again: dict[int, Event] = {}  # by position in the job table
        self.overtaking = 0
        self._waiting_of_type: set[bytes] = set()
        self._waiting_rows = _read_waiting_rows(consumer, conn)
        self._queues_to_handle: set[bytes | None] = set()  # of the events so far that will reach a handler
        self._consumer = consumer
        self._conn = conn
        self._inbox = Inbox(consumer.name, consumer.table)
        self._request = request
        self._current = current
        self._starts = starts
        self._now = datetime.now(UTC)

    @property
    def waiting(self) -> int:
        """The number of events of the types to forget that remain parked or queued, and so keep their ids."""
        return len(
            self._waiting_of_type.difference(event._packed_id for event in self.to_read_again.values())
        )

    def add(self, events: Sequence[Event]) -> None:
        """Add events to the counts. The events of each partition must be passed in order."""
        statements = OwnStatements(self._conn)
        known = self._inbox.find_handled(statements, events)
        stale = {event._packed_id for event in self._inbox.find_stale(statements, events)}
        self.known |= known
        forgettable = self._find_forgettable(events)
        for event in events:
            packed_id = event._packed_id
            reaches_handler = packed_id not in stale or self._consumer._routes.trusts_stale
            if packed_id not in known:
                if self._request.delivers(event.raw_type):
                    self._add_unknown(event, is_stale=packed_id in stale, reaches_handler=reaches_handler)
            elif packed_id in self._waiting_rows:
                self._add_waiting(event, can_be_read_again=reaches_handler)
            elif packed_id in forgettable:
                if reaches_handler:
                    self.to_forget.add(packed_id)
                    self.receivers.add(event.raw_type)
                    self._queues_to_handle.add(queue_of(event))
                else:
                    self.too_old_to_forget.add(packed_id)
            elif self._request.delivers(event.raw_type) and not self._request.forgets(event.raw_type):
                self.skipped[event.position[0], event.raw_type or b""].add(packed_id)

    def _add_unknown(self, event: Event, *, is_stale: bool, reaches_handler: bool) -> None:
        if is_stale or self._may_have_expired(event):
            self.too_old.add(event._packed_id)
        else:
            self.new[event._packed_id] = event.raw_type
        if not reaches_handler:
            return

        self._queues_to_handle.add(queue_of(event))
        topic, number, offset = event.position
        partition = topic, number
        if offset < self._current[partition] and not self._starts.owes(partition, offset, event.raw_type):
            self.receivers.add(event.raw_type)
            start = self._starts.find(partition, event.raw_type)
            if event.raw_type in self._consumer._routes.by_type and (start is None or offset < start):
                self.from_before_start.add(event.raw_type)

    def _add_waiting(self, event: Event, *, can_be_read_again: bool) -> None:
        """Keep a parked event or a job from being applied before an older event of its key.

        A job cannot be removed, because a worker may be running it. Waiting for the job to finish restores
        the order only if the rewind then forgets its id too. Otherwise the job is treated like any later
        event that has already been applied.
        """
        row = self._waiting_rows[event._packed_id]
        is_of_type = self._request.forgets(event.raw_type)
        if is_of_type:
            self._waiting_of_type.add(event._packed_id)
        is_copy = event.position != row.record  # for example from a replay; irrelevant to the order
        if is_copy or queue_of(event) not in self._queues_to_handle:
            return
        can_be_owed = event.raw_type is not None or not self._request.only
        if row.parked and can_be_read_again and can_be_owed:
            self.to_read_again[row.position] = event
        elif row.parked or is_of_type:
            self.overtaking += 1

    def _find_forgettable(self, events: Sequence[Event]) -> set[bytes]:
        """Return the ids to forget, omitting events that were handled before the rewind's target time.

        Such an event can have a later record after a replay or a connector restart.
        """
        chosen = [event for event in events if self._request.forgets(event.raw_type)]
        if not chosen:
            return set()

        chosen = [event for event in chosen if not self._may_be_renewed(event)]
        ids = [event.id for event in chosen]
        values = {"consumer": self._consumer.name, "ids": ids, "moment": self._request.moment}
        earlier = cursor_of(self._conn).execute(sql.of(self._consumer.table)["seen_before"], values)
        return {event._packed_id for event in chosen}.difference(row[0] for row in earlier)

    def _may_be_renewed(self, event: Event) -> bool:
        """Return whether an event with a non-UUIDv7 id occurred before the rewind's target time.

        The event's own timestamp is used, because a duplicate delivery updates `received_at` for such an id.
        """
        if event.id.version == 7 or event.occurred_at is None:
            return False
        return event.occurred_at.timestamp() < self._request.moment.timestamp()

    def _may_have_expired(self, event: Event) -> bool:
        """Return whether a non-UUIDv7 id may have been removed from the inbox.

        That is possible only if its record is older than MARGIN, and older than all stored ids.
        """
        _, milliseconds = event.message.timestamp()
        if event.id.version == 7 or milliseconds / 1000 > (self._now - retention.MARGIN).timestamp():
            return False
        return milliseconds / 1000 < self._first_received.timestamp()

    @cached_property
    def _first_received(self) -> datetime:
        for row in retention.read_receipt_times(self._conn, self._consumer.table, WHOLE_TABLE):
            if row["consumer"] == self._consumer.name:
                first: datetime = row["first_received"]
                return first
        return self._now

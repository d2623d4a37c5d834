"""Determine each event's state for a consumer. Used by `audit`, `inbox status` and `trace`.

The state of a claimed event is read from the inbox's tables (`read_entries`, `count_entries`). The state of
any other event depends on its type, and on whether the consumer's group has read past its record (`decide`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from enum import StrEnum
from math import inf
from typing import Any, Final, NamedTuple
from uuid import UUID

import psycopg
from psycopg.sql import SQL, Identifier

from outbox_connectors.shared.postgres.drivers import PackedIds
from outbox_consumers import sql
from outbox_consumers.inbox import retention
from outbox_consumers.inbox.claims import cursor_of
from outbox_consumers.inbox.sampling import BlockSample
from outbox_consumers.kafka.offsets import first_offset
from outbox_consumers.names.stored_groups import NOT_STARTED, StoredGroup
from outbox_consumers.positions.position import Partition, Position, is_owed, stored_name
from outbox_consumers.processes.skipped_types import MAX_NAME_BYTES, OTHER_TYPES
from outbox_consumers.records.subscription import Interest, Subscription

MAX_LISTED: Final = 10_000  # ids of each state


class EventState(StrEnum):
    """An event's state for one consumer. Reports list the states in this order."""

    APPLIED = "applied"  # its handler's transaction has committed, also after Skip
    PASSED_OVER = "passed_over"  # on purpose
    UNKNOWN_TYPE = "unknown_type"  # neither handled nor ignored
    WAITING = "waiting"
    DEAD_LETTER = "dead_letter"
    DISCARDED = "discarded"  # by a person
    MISSING = "missing"
    TOO_OLD = "too_old_to_tell"  # the inbox may have removed its id

    @property
    def words(self) -> str:
        return self.replace("_", " ")

    @property
    def is_settled(self) -> bool:
        return self in _SETTLED


_SETTLED: Final = frozenset({EventState.APPLIED, EventState.PASSED_OVER, EventState.DISCARDED})


class StateReason(StrEnum):
    """The reason for an event's state. If several reasons apply, the first one listed takes precedence."""

    # Read from the tables. The statement `account_read` returns these values.
    DEAD_LETTER = "dead_letter"
    PARKED = "parked"
    JOB = "job"
    DISCARDED = "discarded"
    APPLIED = "applied"
    # For events that are not in the tables.
    UNKNOWN_TYPE = "unknown_type"
    ID_REUSED = "id_reused"
    NOT_READ_YET = "not_read_yet"
    TOO_OLD = "too_old_to_tell"
    READ_WITHOUT_EFFECT = "read_without_effect"
    NOT_IN_THE_INBOX = "not_in_the_inbox"  # and it is not known how far the consumer has read
    RECORD_EXPIRED = "record_expired"
    TOPIC_NOT_READ = "topic_not_read"  # and its type, which has a handler, is in no topic that is read
    BEFORE_THE_START = "before_the_start"  # of its handler, or of a group with start="latest"
    PASSED_OVER = "passed_over"

    @property
    def state(self) -> EventState:
        return _STATES[self]

    @property
    def detail(self) -> str:
        """The reason as text, or an empty string if it is the same as the state."""
        return "" if self.value == self.state.value else self.replace("_", " ")

    @property
    def words(self) -> str:
        """The state with its detail: `applied`, `waiting (parked)`."""
        return f"{self.state.words} ({self.detail})" if self.detail else self.state.words


_STATES: Final = {
    StateReason.DEAD_LETTER: EventState.DEAD_LETTER,
    StateReason.PARKED: EventState.WAITING,
    StateReason.JOB: EventState.WAITING,
    StateReason.DISCARDED: EventState.DISCARDED,
    StateReason.APPLIED: EventState.APPLIED,
    StateReason.UNKNOWN_TYPE: EventState.UNKNOWN_TYPE,
    StateReason.ID_REUSED: EventState.MISSING,
    StateReason.NOT_READ_YET: EventState.WAITING,
    StateReason.TOO_OLD: EventState.TOO_OLD,
    StateReason.READ_WITHOUT_EFFECT: EventState.MISSING,
    StateReason.NOT_IN_THE_INBOX: EventState.MISSING,
    StateReason.RECORD_EXPIRED: EventState.MISSING,
    StateReason.TOPIC_NOT_READ: EventState.MISSING,
    StateReason.BEFORE_THE_START: EventState.PASSED_OVER,
    StateReason.PASSED_OVER: EventState.PASSED_OVER,
}
_PRECEDENCE: Final = {reason: rank for rank, reason in enumerate(StateReason)}


class InboxEntry(NamedTuple):
    """An event's stored state for one consumer. This is a tuple because an audit creates millions."""

    consumer: str
    reason: StateReason
    since: datetime  # when the event was received, or first failed
    at: datetime  # of the last change
    attempts: int
    error: str


class Delivery(NamedTuple):
    """One record of an event.

    Partition and offset are negative if the record has expired or the event did not go through Kafka.
    """

    inbox_ids: tuple[bytes, ...]  # the ids under which the event may be stored in the inbox
    interest: Interest
    event_type: bytes | None = None
    topic: str = ""  # empty without Kafka
    partition: int = -1
    offset: int = -1
    milliseconds: int = -1  # the record's timestamp


@dataclass(frozen=True, slots=True)
class HandlerStarts:
    """Tells from which offsets a consumer has had to apply each type of event."""

    groups: Sequence[StoredGroup] = ()
    topic_ids: Mapping[str, str] = field(default_factory=dict)

    def find(self, partition: Partition, event_type: bytes | None) -> int | None:
        """Return the offset at which the handler started, or None if the consumer has never had it."""
        topic, number = partition
        pair = (topic, (event_type or b"").decode(errors="replace"))
        for group in self.groups:
            if pair in group.history:
                return group.history[pair].first_offset(self.topic_ids.get(topic, ""), number)
        return None

    def of_consumer(self, partition: Partition) -> int:
        """Return the offset at which the consumer's first group started."""
        topic, number = partition
        starts = [group.starts[topic] for group in self.groups if topic in group.starts]
        return min(
            (first_offset(began, self.topic_ids.get(topic, ""), number) for began in starts), default=0
        )

    def has_skipped(self, event_type: bytes | None) -> bool:
        """Return whether the consumer ignored a type at its last start, or has skipped it as unknown."""
        return any(
            event_type in group.ignored_types
            or event_type in group.unknown_types
            or any(stored_name(event_type or b"") in position.owed for position in group.owing.values())
            for group in self.groups
        )

    def owes(self, partition: Partition, offset: int, event_type: bytes | None) -> bool:
        """Return whether a record is owed to the handler of its type."""
        topic_id = self.topic_ids.get(partition[0], "")
        for group in self.groups:
            if debts := group.debts_in(partition, topic_id):
                position = Position(topic_id, offset, owed=debts)
                if self.find(partition, event_type) in (None, NOT_STARTED):
                    position = position.with_new_handlers([stored_name(event_type or b"")])
                if is_owed(position.owed, event_type, offset):
                    return True
        return False

    def is_deployed(self, topic: str, event_type: bytes | None) -> bool:
        """Return whether the consumer had a handler for these events at its last start."""
        return any(
            group.handles(topic, (event_type or b"").decode(errors="replace")) for group in self.groups
        )

    def was_unknown(
        self, partition: Partition, offset: int, event_type: bytes | None, timestamp: int
    ) -> bool:
        """Return whether a record from before its handler's start was skipped without being ignored."""
        if self.owes(partition, offset, event_type):
            return True

        names = ((event_type or b"")[:MAX_NAME_BYTES], OTHER_TYPES.encode())
        since = min(
            (group.unknown_types.get(name, inf) for group in self.groups for name in names), default=inf
        )
        return max(0, timestamp) >= since and offset >= self.of_consumer(partition)


@dataclass(frozen=True, slots=True)
class ConsumerProgress:
    """A consumer's position in its topics.

    Read the position before the inbox entries. Otherwise an event that was just handled would appear missing.
    """

    # From where the group began to its position. A partition is absent if that is not known.
    passed: Mapping[Partition, range] = field(default_factory=dict)
    window_start: bytes = b""  # the UUIDv7 below which the inbox may have removed ids
    handlers: HandlerStarts = HandlerStarts()

    def first_offset(self, delivery: Delivery, partition: Partition) -> int:
        """Return the offset from which the consumer had to apply such events in a partition of `passed`."""
        if delivery.interest is Interest.HANDLED:
            first = self.handlers.find(partition, delivery.event_type)
            if first is not None:
                return first
            if self.handlers.has_skipped(delivery.event_type):  # the handler has not been deployed yet
                return NOT_STARTED
        return self.passed[partition].start


def decide(
    deliveries: Sequence[Delivery],
    entries: Sequence[InboxEntry],
    progress: ConsumerProgress,
    *,
    id_reused: bool = False,
) -> StateReason:
    """Return the reason for an event's state. At least one delivery or entry is required.

    Entries take precedence over the event's type, because its handler may have been removed since. If
    `id_reused` is true, the entries belong to an earlier event with the same id, and are ignored.
    """
    if entries and not id_reused:
        reasons = [entry.reason for entry in entries]
    else:
        reasons = [_decide_unclaimed(delivery, progress, id_reused=id_reused) for delivery in deliveries]
    return min(reasons, key=_PRECEDENCE.__getitem__)


@dataclass(frozen=True, slots=True)
class StoredConsumer:
    """One of the consumers that share an inbox, reconstructed from its stored groups."""

    name: str
    subscription: Subscription
    progress: ConsumerProgress


def decide_for_unclaimed(
    consumers: Iterable[StoredConsumer], deliveries: Sequence[Delivery], entries: Sequence[InboxEntry]
) -> dict[str, StateReason]:
    """Return the event's StateReason for each consumer that reads the topic but has not claimed the event."""
    claimed_by = {entry.consumer for entry in entries}
    reasons = {}
    for consumer in consumers:
        if consumer.name in claimed_by:
            continue
        its_deliveries = [
            delivery._replace(interest=consumer.subscription.interest_in(delivery.topic, delivery.event_type))
            for delivery in deliveries
            if delivery.interest is not Interest.NONE and delivery.topic in consumer.subscription.topics
        ]
        if its_deliveries:
            reasons[consumer.name] = decide(its_deliveries, (), consumer.progress)
    return reasons


def most_serious(reasons: Iterable[StateReason]) -> StateReason:
    """Return the most serious of the reasons that several consumers have for an event's state."""

    def rank(reason: StateReason) -> tuple[bool, bool, int]:
        return reason.state is not EventState.MISSING, reason.state.is_settled, _PRECEDENCE[reason]

    return min(reasons, key=rank)


def _decide_unclaimed(delivery: Delivery, progress: ConsumerProgress, *, id_reused: bool) -> StateReason:
    if delivery.interest is Interest.NONE:
        return StateReason.PASSED_OVER
    if delivery.interest is Interest.WRONG_TOPIC:
        return StateReason.TOPIC_NOT_READ

    partition, offset = (delivery.topic, delivery.partition), delivery.offset
    passed = progress.passed.get(partition)
    is_unread = passed is not None and offset >= passed.stop
    if progress.handlers.owes(partition, offset, delivery.event_type):
        is_deployed = progress.handlers.is_deployed(delivery.topic, delivery.event_type)
        return StateReason.NOT_READ_YET if is_deployed else StateReason.UNKNOWN_TYPE
    if passed is not None and not is_unread and offset < progress.first_offset(delivery, partition):
        was_unknown = progress.handlers.was_unknown(
            partition, offset, delivery.event_type, delivery.milliseconds
        )
        return StateReason.UNKNOWN_TYPE if was_unknown else StateReason.BEFORE_THE_START

    if delivery.interest is Interest.UNKNOWN:
        return StateReason.UNKNOWN_TYPE
    if id_reused:
        return StateReason.ID_REUSED
    if is_unread:
        return StateReason.NOT_READ_YET
    if retention.is_stale(delivery.inbox_ids[0], progress.window_start):
        return StateReason.TOO_OLD
    if delivery.topic and delivery.offset < 0:
        return _decide_expired(delivery, progress)
    return StateReason.NOT_IN_THE_INBOX if passed is None else StateReason.READ_WITHOUT_EFFECT


def _decide_expired(delivery: Delivery, progress: ConsumerProgress) -> StateReason:
    """Determine the state of an event that is not in the inbox and is no longer in Kafka.

    The event is not necessarily missing. Its record may have expired before its handler started, or its id
    may have been pruned. Pruning can be detected only for a UUIDv7.
    """
    starts = {progress.first_offset(delivery, at) for at in progress.passed if at[0] == delivery.topic}
    if starts == {0} and UUID(bytes=delivery.inbox_ids[0]).version == 7:
        return StateReason.RECORD_EXPIRED
    return StateReason.TOO_OLD


@dataclass(slots=True)
class Account:
    """Event counts by reason, with the details needed to list and repair the events that had no effect."""

    counts: Counter[StateReason] = field(default_factory=Counter)
    listed: dict[EventState, list[bytes]] = field(default_factory=dict)  # ids in the outbox
    earliest: dict[StateReason, int] = field(default_factory=dict)  # the lowest timestamp, in milliseconds
    consumers: dict[StateReason, set[str]] = field(default_factory=dict)  # at which events have the reason
    unknown_types: Counter[bytes | None] = field(default_factory=Counter)
    unreachable_types: Counter[bytes | None] = field(default_factory=Counter)  # with TOPIC_NOT_READ
    topics: dict[StateReason, set[str]] = field(default_factory=dict)  # in which events have the reason
    claimed_topics: set[str] = field(default_factory=set)  # from which the inbox has an event

    def add(
        self,
        event_id: bytes,
        reason: StateReason,
        deliveries: Sequence[Delivery],
        entries: Sequence[InboxEntry],
        unclaimed: Mapping[str, StateReason],
    ) -> None:
        """Count an event under the given reason. `unclaimed` is the result of `decide_for_unclaimed`."""
        self.counts[reason] += 1
        if entries:
            self.claimed_topics.add(deliveries[0].topic)
        if reason.state.is_settled:
            return

        listed = self.listed.setdefault(reason.state, [])
        if len(listed) < MAX_LISTED:
            listed.append(event_id)

        earliest = min(delivery.milliseconds for delivery in deliveries)
        self.earliest[reason] = min(earliest, self.earliest.get(reason, earliest))
        consumers = self.consumers.setdefault(reason, set())
        consumers.update(entry.consumer for entry in entries if entry.reason is reason)
        consumers.update(name for name, its_reason in unclaimed.items() if its_reason is reason)
        self.topics.setdefault(reason, set()).update(
            delivery.topic for delivery in deliveries if delivery.topic
        )
        if reason is StateReason.UNKNOWN_TYPE:
            self.unknown_types[deliveries[0].event_type] += 1
        if reason is StateReason.TOPIC_NOT_READ:
            self.unreachable_types[deliveries[0].event_type] += 1

    def count(self, state: EventState) -> int:
        return sum(events for reason, events in self.counts.items() if reason.state is state)


@dataclass(frozen=True, slots=True)
class EntryCount:
    """The count and maximum age of a consumer's inbox entries that have the same StateReason."""

    consumer: str
    reason: StateReason
    events: int
    oldest_seconds: float


def read_entries(
    conn: psycopg.Connection[Any], table: str, consumers: Sequence[str], ids: Iterable[bytes]
) -> dict[bytes, list[InboxEntry]]:
    """Read the entries for these inbox ids in one snapshot. An empty `consumers` selects all consumers."""
    values = {
        "consumers": list(consumers) or None,
        "ids": PackedIds.of(list(ids)),
        "suffix": sql.PARKED_SUFFIX,
    }
    rows = cursor_of(conn).execute(sql.of(table)["account_read"], values, prepare=False, binary=True)

    reasons = {reason.value: reason for reason in StateReason}
    entries: dict[bytes, list[InboxEntry]] = {}
    for packed_id, consumer, reason, since, at, attempts, error in rows.fetchall():
        entry = InboxEntry(consumer, reasons[reason], since, at, attempts, error)
        entries.setdefault(packed_id, []).append(entry)
    return entries


def sees_all_entries(conn: psycopg.Connection[Any], table: str) -> bool:
    """Return False if row-level security restricts the session to the entries of some consumers."""
    values = {"table": sql.table(table).as_string(None)}
    return cursor_of(conn).execute(sql.get("account_find_restriction"), values).fetchone() is None


def count_incompatible(conn: psycopg.Connection[Any], table: str) -> dict[str, int]:
    """Count each consumer's parked events and jobs that wait for code which can read them."""
    statement = sql.of(table)["account_count_incompatible"]
    return dict(cursor_of(conn).execute(statement, {"suffix": sql.PARKED_SUFFIX}, prepare=False).fetchall())


def count_entries(conn: psycopg.Connection[Any], table: str, sample: BlockSample) -> list[EntryCount]:
    """Count the entries of all consumers. The number of applied events is estimated from `sample`."""
    entries = SQL(sql.get("account_read")).format(
        **sql.tables(table) | {"inbox": Identifier("counted_claims")}
    )
    statement = sql.compose("account_count", table, entries=entries, sample=sample.clause)
    values = {"consumers": None, "ids": None, "suffix": sql.PARKED_SUFFIX, "webhooks": sql.WEBHOOKS_CONSUMER}

    counts = []
    for consumer, state, rows, oldest_seconds in sorted(
        cursor_of(conn).execute(statement, values, prepare=False)
    ):
        reason = StateReason(state)
        events = sample.extrapolate(rows) if reason is StateReason.APPLIED else rows
        counts.append(EntryCount(consumer, reason, events, oldest_seconds))
    return counts

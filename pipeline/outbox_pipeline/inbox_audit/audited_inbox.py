"""Collect the delivered events and the consumer group offsets that are needed to audit a consumer."""

from __future__ import annotations

import struct
import sys
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import redirect_stdout
from dataclasses import dataclass, field, replace
from itertools import chain
from math import inf
from typing import Final

from confluent_kafka import KafkaException, Message

from outbox_connectors.definition import Definition
from outbox_connectors.errors import AccessDenied, Failed, Unreachable
from outbox_connectors.shared.kafka.committed_offsets import CommittedOffset
from outbox_consumers.application import account
from outbox_consumers.application.account import (
    Account,
    ConsumerProgress,
    Delivery,
    EventState,
    HandlerStarts,
    InboxEntry,
    StoredConsumer,
)
from outbox_consumers.errors import RenamedConsumer
from outbox_consumers.failures.dead_letter import describe
from outbox_consumers.inbox import retention
from outbox_consumers.kafka.offsets import first_offset
from outbox_consumers.names.stored_groups import StoredGroup, current_events, groups_of, read_groups
from outbox_consumers.positions.position import Position, choose_position
from outbox_consumers.positions.saved_positions import SavedPositions
from outbox_consumers.records.subscription import Interest, Subscription
from outbox_consumers.sql import WEBHOOKS_CONSUMER
from outbox_pipeline.auditing.audit import POLL_SECONDS, ExpiredEvent
from outbox_pipeline.auditing.spool import Spool
from outbox_pipeline.inbox_audit.inbox_session import explaining_inbox_errors
from outbox_pipeline.inbox_audit.selection import AuditedConsumer
from outbox_pipeline.reconciliation.records import TopicOffsets
from outbox_pipeline.reconciliation.rounds import kafka_lender
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.kafka.offset_reader import OffsetReader, Partition

EVENTS_PER_QUERY: Final = 20_000
# The on-disk format of a delivery: the outbox id, two inbox ids, a flag for an earlier event with the same
# id, an index for its (interest, type, topic), and its partition, offset and timestamp.
_SPOOLED: Final = struct.Struct("=16s16s16s?Iiqq")


class AuditedInbox:
    """Reads a consumer's state from its database, and from Kafka using the pipeline's credentials.

    `groups` lists the consumer groups stored in the inbox. If their offsets could not be read from Kafka,
    `offsets_problem` contains the reason.
    """

    def __init__(self, conn: Connection, consumer: AuditedConsumer, definition: Definition) -> None:
        self.offsets_problem = ""
        self._conn = conn
        self._consumer = consumer
        self._definition = definition
        self._lend_kafka = kafka_lender(definition)
        self._readers: dict[str, OffsetReader] = {}  # by group
        self.groups = self._read_groups()
        if consumer.name and any(group.sends_webhooks for group in self.groups):
            self._consumer = replace(consumer, jobs_name=WEBHOOKS_CONSUMER)

        self.subscription = consumer.subscription
        if consumer.reference is None and self.groups:  # no application, so use the types in the inbox
            stored = _with_stored_types(consumer.subscription, self.groups)
            self.subscription = replace(stored, ignored=stored.ignored - stored.types)

    def _read_groups(self) -> list[StoredGroup]:
        with explaining_inbox_errors(self._conn, self._consumer.table):
            groups = read_groups(self._conn, self._consumer.table)
        return [group for group in groups if self._consumer.name in (None, group.consumer)]

    def find_refusal(self) -> str | None:
        """Return the error that would prevent the application from starting, or None.

        One possible cause is a handler that was moved from another consumer.
        """
        name, reference = self._consumer.consumer_name, self._consumer.reference
        if name is None:
            return None

        name = replace(name, table=self._consumer.table, reference=lambda: reference)
        try:
            with redirect_stdout(sys.stderr):  # this may load the other consumers of a Django project
                name.examine(self._conn)
        except RenamedConsumer as refusal:
            return "; ".join([refusal.lines[0], *refusal.choices])
        return None

    def delivery_of(self, message: Message, outbox_id: bytes) -> Delivery:
        """Read a record as the consumer does. Raises Failed if the consumer's decoder fails."""
        topic, partition, offset = message.topic() or "", message.partition() or 0, message.offset() or 0
        try:
            ids, interest, event_type = self.subscription.read(message)
        except Exception as error:
            raise Failed(
                f"the application cannot decode the record: {describe(error)}",
                where=f"record {topic}/{partition}/{offset}",
                remedy="run the command in an environment where the application can decode its records",
            ) from error
        ids = ids if outbox_id in ids else (*ids, outbox_id)
        return Delivery(ids, interest, event_type, topic, partition, offset, message.timestamp()[1])

    def read_entries(self, ids: Iterable[bytes]) -> dict[bytes, list[InboxEntry]]:
        with explaining_inbox_errors(self._conn, self._consumer.table):
            return account.read_entries(self._conn, self._consumer.table, self._consumer.names, ids)

    def read_progress(self, topics: Collection[str]) -> ConsumerProgress:
        """Read the consumer's progress in these topics, using the highest offset among its groups."""
        return self._read_progress(self._consumer.name, self.groups, topics)

    def read_consumers(self, topics: Collection[str]) -> list[StoredConsumer]:
        """Return the consumers of these topics, or an empty list if a single consumer is being audited."""
        if self._consumer.name:
            return []

        consumers = []
        for name in sorted({group.consumer for group in self.groups}):
            groups = groups_of(name, self.groups)
            its_topics = tuple(
                topic for topic in topics if any(group.is_reader_of(topic) for group in groups)
            )
            if its_topics:
                subscription = replace(self._consumer.subscription, topics=its_topics)
                progress = self._read_progress(name, groups, its_topics)
                consumers.append(StoredConsumer(name, _with_stored_types(subscription, groups), progress))
        return consumers

    def _read_progress(
        self, name: str | None, groups: Sequence[StoredGroup], topics: Collection[str]
    ) -> ConsumerProgress:
        passed: dict[Partition, range] = {}
        described: Mapping[str, TopicOffsets] = {}
        try:
            if topics and (groups or self._consumer.group):
                with self._lend_kafka() as kafka:
                    described = kafka.describe(topics)
            for partition, offsets in self._read_passed(groups, described):
                passed[partition] = max(offsets, passed.get(partition, offsets), key=lambda one: one.stop)
        except (AccessDenied, Unreachable, KafkaException) as error:
            self.offsets_problem = str(error)
            passed.clear()

        # A running consumer may have passed further events of unknown types, which are owed by now.
        self.groups = self._read_groups()
        groups = [group for group in self.groups if name in (None, group.consumer)]
        with explaining_inbox_errors(self._conn, self._consumer.table):
            window_start = retention.read_window_start(self._conn, self._consumer.table, name)
        topic_ids = {topic: found.id for topic, found in described.items()}
        return ConsumerProgress(passed, window_start, HandlerStarts(groups, topic_ids))

    def _read_passed(
        self, groups: Sequence[StoredGroup], described: Mapping[str, TopicOffsets]
    ) -> Iterator[tuple[Partition, range]]:
        starts_by_group = {group.group_id: group.starts for group in groups}
        if own := self._consumer.group:
            starts_by_group = {own: starts_by_group.get(own, {})}

        for group_id, starts in starts_by_group.items():
            for name, topic in described.items():
                if own or name in starts:
                    began = starts.get(name, (topic.id, topic.starts))
                    yield from self._read_passed_in(groups, group_id, name, topic, began)

    def _read_passed_in(
        self,
        groups: Sequence[StoredGroup],
        group_id: str,
        name: str,
        topic: TopicOffsets,
        began: Sequence[object],
    ) -> Iterator[tuple[Partition, range]]:
        """Yield the offset range that a group has read in each partition.

        `began` holds the topic's id and the offsets at which the group started reading.
        """
        if group_id not in self._readers:
            self._readers[group_id] = OffsetReader(self._definition.kafka, group_id)
        partitions = [(name, number) for number in range(len(topic.starts))]
        committed = self._readers[group_id].read_committed(partitions)
        if began[0] != topic.id and not committed:
            return  # the group may read a copy of the topic in another cluster

        stored = [group for group in groups if group.group_id == group_id]
        saved = self._read_saved(stored, partitions, topic.id)

        # Only a consumer's first group skips events on purpose. Events skipped by a later group are lost.
        beginnings = [began, *(other.starts[name] for other in groups if name in other.starts)]
        for partition in partitions:
            number = partition[1]
            start = min(first_offset(beginning, topic.id, number) for beginning in beginnings)
            current = committed.get(partition, CommittedOffset())
            position = choose_position(current, saved.get(partition), topic.id, is_new=not stored)
            yield (
                partition,
                range(start, position.offset if position else first_offset(began, topic.id, number)),
            )

    def _read_saved(
        self, groups: Sequence[StoredGroup], partitions: Sequence[Partition], topic_id: str
    ) -> dict[Partition, Position]:
        saved: dict[Partition, Position] = {}
        with explaining_inbox_errors(self._conn, self._consumer.table):
            for group in groups:
                positions = SavedPositions(self._consumer.table, group.key).read(self._conn, partitions)
                saved |= {partition: at for partition, at in positions.items() if at.topic_id == topic_id}
        return saved


def _with_stored_types(subscription: Subscription, groups: Sequence[StoredGroup]) -> Subscription:
    handled = {event_type.encode() for _, event_type in current_events(groups)}
    unknown = (
        frozenset(name for group in groups for name in (*group.unknown_types, *group.owed_types)) - handled
    )
    ignored = frozenset.intersection(*(group.ignored_types for group in groups))
    return replace(subscription, unknown=unknown, ignored=ignored)


@dataclass(slots=True)
class _Batch:
    deliveries: defaultdict[bytes, list[Delivery]] = field(default_factory=lambda: defaultdict(list))
    earlier: set[tuple[bytes, bytes]] = field(default_factory=set)  # outbox id and inbox id of earlier events


class DeliveredEvents:
    """An on-disk store that collects the delivered events during an audit and counts them by state.

    Implements `audit.Deliveries`.
    """

    def __init__(self, inbox: AuditedInbox, spool: Spool) -> None:
        self.ids_valid_since = -inf
        self._inbox = inbox
        self._spool = spool
        self._kinds: dict[tuple[Interest, bytes | None, str], int] = {}

    def clear(self) -> None:
        self._spool.clear()

    def add_records(self, records: Iterable[tuple[Message, bytes]], *, earlier: bool = False) -> None:
        self._spool.add(
            self._pack(outbox_id, self._inbox.delivery_of(message, outbox_id), earlier=earlier)
            for message, outbox_id in records
        )

    def add_expired(self, events: Iterable[ExpiredEvent]) -> None:
        subscription = self._inbox.subscription
        packed = []
        for event in events:
            ids = subscription.inbox_ids_of(event.id.encode(), event.topic)
            event_type = None if event.event_type is None else event.event_type.encode()
            interest = subscription.interest_in(event.topic, event_type)
            packed.append(self._pack(event.packed_id, Delivery(ids, interest, event_type, event.topic)))
        self._spool.add(packed)

    def add_confirmed(self, ids: Iterable[bytes], *, handled: bool) -> None:
        interest = Interest.HANDLED if handled else Interest.NONE
        self._spool.add(self._pack(outbox_id, Delivery((outbox_id,), interest)) for outbox_id in ids)

    def _pack(self, outbox_id: bytes, delivery: Delivery, *, earlier: bool = False) -> bytes:
        ids, interest, event_type, topic, *numbers = delivery
        kind = self._kinds.setdefault((interest, event_type, topic), len(self._kinds))
        first, second, *_ = (*ids, outbox_id)
        return _SPOOLED.pack(outbox_id, first, second, earlier, kind, *numbers)

    def await_account(self, seconds: float) -> Account:
        """Recount the events until none is waiting or missing, or until `seconds` have passed."""
        deadline = time.monotonic() + seconds
        while True:
            result = self._make_account()
            unsettled = result.count(EventState.WAITING) + result.count(EventState.MISSING)
            if not unsettled or time.monotonic() >= deadline:
                return result
            time.sleep(POLL_SECONDS)

    def _make_account(self) -> Account:
        unread = (Interest.NONE, Interest.WRONG_TOPIC)
        topics = {topic for interest, _, topic in self._kinds if topic and interest not in unread}
        progress = self._inbox.read_progress(topics)
        consumers = self._inbox.read_consumers(topics)

        result = Account()
        for batch in self._read_batches():
            stored = self._inbox.read_entries(_inbox_ids(chain.from_iterable(batch.deliveries.values())))
            for outbox_id, deliveries in sorted(batch.deliveries.items()):
                entries = [entry for one in _inbox_ids(deliveries) for entry in stored.get(one, ())]
                has_earlier = (outbox_id, deliveries[0].inbox_ids[0]) in batch.earlier
                id_reused = has_earlier or self._are_outdated(entries)
                reason = account.decide(deliveries, entries, progress, id_reused=id_reused)
                unclaimed = account.decide_for_unclaimed(consumers, deliveries, entries) if consumers else {}
                if unclaimed:
                    at_others = [reason] if entries or id_reused else []
                    reason = account.most_serious([*at_others, *unclaimed.values()])
                result.add(outbox_id, reason, deliveries, entries, unclaimed)
        return result

    def _are_outdated(self, entries: Sequence[InboxEntry]) -> bool:
        if not entries or self.ids_valid_since == -inf:
            return False
        return all(entry.since.timestamp() < self.ids_valid_since for entry in entries)

    def _settled_kinds(self) -> list[tuple[Interest, bytes | None, str]]:
        """Return the interest, type and topic of each kind of record. Call this after all records are added.

        A type such as "Created" can occur in many topics. If the consumer reads one of those topics, the
        handler is in use, and the events in the other topics are meant for other consumers.
        """
        in_use = {event_type for interest, event_type, _ in self._kinds if interest is Interest.HANDLED}
        kinds = []
        for interest, event_type, topic in self._kinds:
            is_for_others = interest is Interest.WRONG_TOPIC and event_type in in_use
            kinds.append((Interest.NONE if is_for_others else interest, event_type, topic))
        return kinds

    def _read_batches(self) -> Iterator[_Batch]:
        """Yield batches of events, keyed by outbox id. All records of an event are in the same batch."""
        kinds = self._settled_kinds()
        batch = _Batch()
        for bucket in self._spool.buckets(_SPOOLED.size):
            for outbox_id, first, second, earlier, kind, *numbers in map(_SPOOLED.unpack, bucket):
                delivery = Delivery._make(((first, second, outbox_id), *kinds[kind], *numbers))
                if not earlier:
                    batch.deliveries[outbox_id].append(delivery)
                elif delivery.interest is Interest.HANDLED:
                    batch.earlier.add((outbox_id, first))

            if len(batch.deliveries) >= EVENTS_PER_QUERY:
                yield batch
                batch = _Batch()
        yield batch


def _inbox_ids(deliveries: Iterable[Delivery]) -> set[bytes]:
    return {inbox_id for delivery in deliveries for inbox_id in delivery.inbox_ids}

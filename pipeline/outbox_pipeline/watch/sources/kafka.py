"""Sample Kafka: the end offsets of the outbox topics and the committed offsets of the consumer groups."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, replace
from math import inf
from typing import Any

from confluent_kafka import OFFSET_BEGINNING, OFFSET_END, KafkaError, KafkaException

from outbox_connectors.definition import Kafka
from outbox_connectors.shared.kafka.group_descriptions import describing_groups
from outbox_pipeline.reconciliation.hanging_transactions import TransactionFinder
from outbox_pipeline.servers import time_limits
from outbox_pipeline.servers.kafka import Administrator, ClientPool, PerCluster, open_administrator
from outbox_pipeline.servers.kafka.offset_reader import GONE, OffsetReader, Partition
from outbox_pipeline.servers.kafka.topic_reader import topic_pattern
from outbox_pipeline.servers.kafka.topics import brokers_may_create_topics
from outbox_pipeline.servers.postgres.inboxes import SavedPosition
from outbox_pipeline.watch.sources.sample import GroupSample, KafkaSample
from outbox_pipeline.watch.sources.unread_records import UnreadRecords

TOPICS_SECONDS = 5.0  # new topics and partitions may be noticed this late
SHARED_SECONDS = 1.0  # how long other pipelines may reuse a list of topics
RECENT_SECONDS = 60.0  # PostgreSQL may count a row this long after its commit (PGSTAT_MAX_INTERVAL)
NO_GROUP = "outboxctl-watch"  # a consumer requires a group.id, even if no group is watched
NO_SUCH_GROUP = frozenset({KafkaError.GROUP_ID_NOT_FOUND, KafkaError.COORDINATOR_NOT_AVAILABLE})

Offsets = dict[Partition, int]


class _TopicListing:
    """The latest list of a cluster's topics and their partitions, shared by all pipelines of the process."""

    latest: tuple[float, Mapping[str, Sequence[int]]] = (-inf, {})  # with the time at which it was requested


_ADMINS = PerCluster(ClientPool[Administrator])
_LISTINGS = PerCluster(_TopicListing)


@dataclass(frozen=True, slots=True)
class _Clients:
    topics: OffsetReader
    groups: dict[str, OffsetReader]
    admins: ClientPool[Administrator]
    listing: _TopicListing
    unread: UnreadRecords


class KafkaSource:
    """Samples Kafka with read-only clients that never join a consumer group. Not thread-safe."""

    def __init__(
        self,
        kafka: Kafka,
        groups: Iterable[str],
        *,
        heartbeat_topic: str = "",
        checks_topic_creation: bool = False,
        transactions: TransactionFinder | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        # librdkafka waits up to 10 s before it reconnects to a broker; a watch has to see the broker sooner.
        self._kafka = replace(kafka, client={"reconnect.backoff.max.ms": "1000", **kafka.client})
        self._groups = tuple(groups)
        self._heartbeat_topic = heartbeat_topic
        self._heartbeat_topic_exists: bool | None = None
        self._checks_topic_creation, self._may_create_topics = checks_topic_creation, True
        self._transactions = transactions
        self._clock = clock
        self._clients: _Clients | None = None
        self._partitions: tuple[Partition, ...] = ()
        self._positions: Sequence[SavedPosition] = ()
        self._listed_at = -inf
        self._further_topics: frozenset[str] = frozenset()
        self._has_looked = self._has_asked_brokers = False

    def include(self, topics: Iterable[str]) -> bool:
        """Add `topics` to future samples, and return whether any of them was not being sampled yet."""
        pattern = topic_pattern(self._kafka.topic)
        new = {name for name in topics if not pattern.fullmatch(name)} - self._further_topics
        if new:
            self._further_topics |= new
            self._listed_at, self._has_looked = -inf, False
        return bool(new)

    def use_positions(self, sample: KafkaSample, saved: Sequence[SavedPosition]) -> bool:
        """Measure the next sample by these positions if they would change `sample`, and return whether so."""
        differs = any(group.at_positions(saved, sample.starts) != group for group in sample.groups)
        self._positions = saved if differs else ()
        return differs

    def look(self) -> KafkaSample:
        """Read the topic offsets and consumer group states. Raises Unreachable or KafkaException."""
        if self._clients is None:
            self._clients, self._has_asked_brokers = self._connect(), False
        clients = self._clients
        positions, self._positions = self._positions, ()
        _forget_reasons(clients)

        if self._clock() - self._listed_at >= TOPICS_SECONDS or not self._partitions:
            self._refresh_partitions(clients)
        ends, starts = self._fetch_ends_and_starts(clients)
        existing_topics = {topic for topic, _ in self._partitions}
        missing = [name for name in self._defined_topics() if name not in existing_topics]
        if self._checks_topic_creation and not self._has_asked_brokers:  # changing it needs a restart
            with clients.admins.borrow(lambda: open_administrator(self._kafka, clock=self._clock)) as admin:
                self._may_create_topics = brokers_may_create_topics(admin, time_limits.KAFKA_OFFSETS)
            self._has_asked_brokers = True

        sample = KafkaSample(
            ends=ends,
            starts=starts,
            groups=tuple(group.at_positions(positions, starts) for group in self._look_at_groups(clients)),
            missing_topics=tuple(missing),
            heartbeat_topic=self._heartbeat_topic_exists,
            may_create_topics=self._may_create_topics,
            recent=None if self._has_looked else self._count_recent_records(clients, ends),
        )
        self._has_looked = True

        if self._transactions is not None:
            _, cluster = clients.listing.latest
            overdue = self._transactions.find_overdue(clients.topics, ends, cluster)
            sample = replace(sample, overdue_transactions=overdue)

        # This may read records for about a second per group, to count those that it has not consumed.
        groups = (
            replace(group, unread=clients.unread.count_unread(group.name, sample.ranges(group)))
            for group in sample.groups
        )
        return replace(sample, groups=tuple(groups))

    def close(self) -> None:
        self._clients = None  # a sample in progress can still finish with them

    def _connect(self) -> _Clients:
        groups = {group: OffsetReader(self._kafka, group) for group in self._groups}
        topics = next(iter(groups.values())) if groups else OffsetReader(self._kafka, NO_GROUP)
        unread = UnreadRecords(self._kafka, NO_GROUP)
        return _Clients(topics, groups, _ADMINS.of(self._kafka), _LISTINGS.of(self._kafka), unread)

    def _defined_topics(self) -> tuple[str, ...]:
        return tuple(spec.name for spec in self._kafka.aggregates.values())

    def _fetch_topics(self, clients: _Clients) -> Mapping[str, Sequence[int]]:
        """Return the partition numbers of each topic in the Kafka cluster.

        Pipelines share the result to save requests. If another pipeline fetched the topics recently, its
        result is reused, provided that it includes every topic that this pipeline expects.

        Raises AccessDenied if this user may not access a topic of the definition's aggregates.
        """
        at, topics = clients.listing.latest
        expected = filter(None, (*self._defined_topics(), self._heartbeat_topic))
        recent = at > max(self._listed_at, self._clock() - SHARED_SECONDS)
        if not (recent and all(name in topics for name in expected)):
            at, topics = clients.listing.latest = (
                self._clock(),
                clients.topics.read_partitions(self._defined_topics()),
            )
        self._listed_at = at
        return topics

    def _forget_topics(self, clients: _Clients) -> None:
        """Discard the cached list of topics. This affects all pipelines that share the list."""
        self._listed_at, clients.listing.latest = -inf, (-inf, {})

    def _refresh_partitions(self, clients: _Clients) -> None:
        """List the cluster's topics, and store which partitions to sample.

        Also records whether the heartbeat topic exists. That value is None if this user may not see the
        topic.
        """
        pattern, topics = topic_pattern(self._kafka.topic), self._fetch_topics(clients)
        if self._heartbeat_topic:
            listed = self._heartbeat_topic in topics
            hidden = not listed and clients.topics.is_forbidden(self._heartbeat_topic)
            self._heartbeat_topic_exists = None if hidden else listed

        wanted = {name for name in topics if pattern.fullmatch(name)} | (
            {*self._defined_topics(), *self._further_topics} & set(topics)
        )
        self._partitions = tuple((name, number) for name in sorted(wanted) for number in topics[name])

    def _fetch_ends_and_starts(self, clients: _Clients) -> tuple[Offsets, Offsets]:
        """Fetch the end offset and the start offset of each partition from the brokers.

        If the request fails because a partition no longer exists, the topic list is refreshed and the request
        is retried once. If a partition is merely missing from the response, the list is refreshed for the
        next sample.
        """
        reader = clients.topics
        try:
            ends, starts = (
                reader.read_offsets(self._partitions, at) for at in (OFFSET_END, OFFSET_BEGINNING)
            )
        except KafkaException as error:
            self._forget_topics(clients)
            if error.args[0].code() not in GONE:
                raise
            self._refresh_partitions(clients)
            ends, starts = (
                reader.read_offsets(self._partitions, at) for at in (OFFSET_END, OFFSET_BEGINNING)
            )
        if len(ends) < len(self._partitions):
            self._forget_topics(clients)
        return ends, starts

    def _count_recent_records(self, clients: _Clients, ends: Offsets) -> dict[str, int] | None:
        """Count the records that each topic received in the last RECENT_SECONDS, based on their timestamps.

        Returns None if the request fails with a KafkaException. Unreachable is not caught.
        """
        since_ms = int((time.time() - RECENT_SECONDS) * 1000)
        try:
            firsts = clients.topics.read_offsets(ends, since_ms)
        except KafkaException:
            return None
        recent: Counter[str] = Counter()
        for partition, first in firsts.items():
            if first >= 0:  # otherwise no record is that new
                recent[partition[0]] += max(0, ends[partition] - first)
        return recent

    def _look_at_groups(self, clients: _Clients) -> tuple[GroupSample, ...]:
        if not self._groups:
            return ()
        with clients.admins.borrow(lambda: open_administrator(self._kafka, clock=self._clock)) as admin:
            admin.forget_reasons()
            with describing_groups(admin.client, self._groups) as described:
                return tuple(
                    self._read_group(admin, name, described[name], reader)
                    for name, reader in clients.groups.items()
                )

    def _read_group(
        self, admin: Administrator, name: str, described: Future[Any], reader: OffsetReader
    ) -> GroupSample:
        """Wait for a group's description, and fetch its committed offsets.

        A group that does not exist, or has no coordinator, is returned as DEAD.
        """
        try:
            description = admin.wait(described, time_limits.KAFKA_OFFSETS, "DESCRIBE", f"group {name}")
            offsets = reader.read_committed(self._partitions)
        except KafkaException as error:
            if error.args[0].code() not in NO_SUCH_GROUP:
                raise
            return GroupSample(name=name, state="DEAD", members=0, committed={})

        assigned = frozenset(
            partition.topic
            for member in description.members
            if member.assignment
            for partition in member.assignment.topic_partitions
        )
        committed = {partition: one.offset for partition, one in offsets.items()}
        copies = {partition: one.topic_id for partition, one in offsets.items() if one.is_copy}
        state, members = description.state.name, len(description.members)
        return GroupSample(name, state, members, committed, assigned, copies=copies)


def _forget_reasons(clients: _Clients) -> None:
    """Clear the clients' recorded errors, so that an old error is not blamed for a new failure."""
    for reader in (clients.topics, *clients.groups.values()):
        reader.forget_reasons()

"""Register a consumer's group in its inbox, and decide whether the consumer may join that group.

A consumer stores its group's row before it joins. So if a group has members of ours and the inbox has no row
for it, those members use another inbox.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Any

import psycopg
from confluent_kafka import Consumer
from psycopg.types.json import Jsonb

from outbox_connectors.shared.kafka.committed_offsets import CommittedOffset
from outbox_connectors.shared.text.quantities import some_of
from outbox_connectors.shared.text.shell import outboxctl
from outbox_consumers import sql
from outbox_consumers.errors import GroupInUse
from outbox_consumers.handlers.database import BookkeepingConnection
from outbox_consumers.inbox.claims import cursor_of
from outbox_consumers.kafka.offsets import (
    COORDINATOR_SECONDS,
    REQUEST_SECONDS,
    OffsetRules,
    ask_coordinator,
    describe_old_events,
    first_offset,
    read_committed_offsets,
    read_held_offsets,
    read_offsets_at,
    starts_in,
)
from outbox_consumers.kafka.topic_listing import TopicListing, describe_truncated, find_truncated
from outbox_consumers.names.handler_history import HistoryRecorder
from outbox_consumers.names.stored_groups import groups_of, read_groups
from outbox_consumers.positions.position import Debt, Partition, Position, back_to_starts, choose_position
from outbox_consumers.positions.saved_positions import GroupKey, SavedPositions

log = logging.getLogger("outbox_consumers")

Topics = Mapping[str, tuple[str, int]]  # the id and the number of partitions of each topic


class GroupRegistration:
    """A running consumer's row in `<inbox>_group`. Each method commits, and errors of servers propagate."""

    def __init__(
        self, rules: OffsetRules, bookkeeping: BookkeepingConnection, history: HistoryRecorder
    ) -> None:
        self.history = history
        self.key: GroupKey  # set by `open`
        self._rules = rules
        self._bookkeeping = bookkeeping
        self._table = bookkeeping.database.table
        self._starts: dict[str, Any] = {}  # topic: [its id, the offset in each partition]

    def open(self, client: Consumer, listing: TopicListing, group: str, topics: Sequence[str]) -> None:
        """Store the group with its topics and handlers, and its start offsets in any new topics.

        Raises RenamedConsumer or GroupInUse if the consumer must not start. Nothing is stored then.
        """
        self.key = GroupKey(self._bookkeeping.database.consumer, listing.cluster_id, group)
        known = self._query("read_group")
        self._starts = known or {}

        new = listing.describe([topic for topic in topics if topic not in self._starts], REQUEST_SECONDS)
        held = read_held_offsets(client, new)
        hosts, committed = self._read_group(client, listing, held) if known is None else ([], {})
        # The members of an application's own loop commit offsets without a topic id.
        has_our_offsets = any(offset.topic_id for offset in committed.values())

        # "latest" applies only to a new group: one with no row in our table and no offsets in Kafka.
        is_new = known is None and all(offset.offset < 0 for offset in committed.values())
        latest = self._rules.starts_at_end(is_new=is_new)
        starts = starts_in({name: topic_id for name, (topic_id, _) in new.items()}, held, latest=latest)
        with self._bookkeeping.transaction() as transaction:
            conn = transaction.cursor.connection
            self.history.name.admit(conn, topics)
            if hosts and has_our_offsets:
                self._require_known_group(conn, hosts)
            self._store(conn, topics, starts)
            if known is None:
                self._save_first_positions(conn, committed)

        if (lost_since := self._query("read_halt")) is not None:
            self._end_halt(client, listing.describe(topics, REQUEST_SECONDS), lost_since)
        if has_our_offsets:
            log.warning(
                "group %s has been used with another inbox; continuing at its offsets. To apply the earlier "
                "events to this database too, use %s",
                group,
                outboxctl("rewind"),
            )
        elif not latest:
            if notice := describe_old_events(self.key.consumer, held):
                log.info("%s", notice)
            if truncated := find_truncated(listing, held):
                log.warning("%s", describe_truncated(truncated))

    def add_topics(self, client: Consumer, topics: Topics) -> None:
        """Store the beginning of each topic that the group has not read before as its start."""
        if new := {name: topic for name, topic in topics.items() if name not in self._starts}:
            ids = {name: topic_id for name, (topic_id, _) in new.items()}
            starts = starts_in(ids, read_held_offsets(client, new), latest=False)
            self._starts = self._query("add_group_starts", starts=Jsonb(starts))

    def verify(self, topics: Collection[str]) -> None:
        """Check that the inbox still has the consumer's handlers for these topics, and store them if not.

        A restore can remove them. So can `inbox rename`, which misses a process that is disconnected from
        both servers. RenamedConsumer is raised in that case.
        """
        if self._query("read_group") is not None and self.history.reload(topics):
            return

        with self._bookkeeping.transaction() as transaction:
            conn = transaction.cursor.connection
            self.history.name.admit(conn, ())
            stored = self._query("read_group") or {}
            lost = {topic: began for topic, began in self._starts.items() if topic not in stored}
            self._store(conn, topics, lost)

    def was_recreated(self, topic: str, topic_id: str) -> bool:
        """Return whether a topic had another id when the group started to read it."""
        return bool(self._starts[topic][0] != topic_id)

    def position_at_starts(self, partition: Partition, topic_id: str, held: range | None) -> Position:
        """Return the position from which each handler receives the events since its start.

        `held` has the offsets that Kafka still holds. If it is None, Kafka is assumed to hold all of them.
        """
        starts = self.history.starts_in(partition, topic_id)
        if not starts:
            topic, number = partition
            starts = {"": first_offset(self._starts[topic], topic_id, number)}
        if held is None:
            held = range(max(starts.values()))
        return back_to_starts(topic_id, starts, held, int(time.time() * 1000))

    def _read_group(
        self, client: Consumer, listing: TopicListing, partitions: Collection[Partition]
    ) -> tuple[list[str], dict[Partition, CommittedOffset]]:
        """Return the hosts of the group's members, and its offsets."""
        # This request comes first because it reports a missing ACL. The other one would merely time out.
        find_hosts = partial(listing.find_member_hosts, self.key.group, COORDINATOR_SECONDS)
        hosts = ask_coordinator(find_hosts, COORDINATOR_SECONDS)
        return hosts, read_committed_offsets(client, partitions, COORDINATOR_SECONDS)

    def _store(self, conn: psycopg.Connection[Any], topics: Collection[str], starts: dict[str, Any]) -> None:
        self._starts = self._query("add_group_starts", starts=Jsonb(starts))
        self.history.record_start(conn, self.key.parameters, topics, starts)

    def _require_known_group(self, conn: psycopg.Connection[Any], hosts: Sequence[str]) -> None:
        """Raise GroupInUse unless the inbox knows the group. Its members must have been read before."""
        group = self.key.group
        known = {(stored.cluster_id, stored.group_id) for stored in read_groups(conn, self._table)}
        if (self.key.cluster, group) not in known:
            raise GroupInUse(
                f"group {group} has members with another inbox, on {some_of(sorted(set(hosts)))}, "
                "and this consumer would take events away from them",
                remedy='choose another "group.id" in kafka={...}, or correct the dsn. If those members were '
                "killed, wait until their sessions have timed out",
            )

    def _save_first_positions(
        self, conn: psycopg.Connection[Any], committed: Mapping[Partition, CommittedOffset]
    ) -> None:
        """Let a group that is new to the inbox continue at Kafka's offsets, whoever has committed them.

        It also takes over the debts of the consumer's earlier groups.
        """
        groups = groups_of(self.key.consumer, read_groups(conn, self._table))
        earlier = [group for group in groups if group.group_id != self.key.group]

        positions = {}
        for partition, current in committed.items():
            topic, number = partition
            began = self._starts[topic]
            topic_id = began[0]
            start = Position(topic_id, first_offset(began, topic_id, number))
            position = choose_position(current, None, topic_id, is_new=True) or start
            for group in earlier:
                position = position.owing_also(group.debts_in(partition, topic_id))
            positions[partition] = position.moved_to(position.offset)

        saved = SavedPositions(self._table, self.key)
        saved.save(conn, positions)
        saved.release_other_groups(conn, {topic for topic, _ in positions})

    def _end_halt(self, client: Consumer, topics: Topics, lost_since: int) -> None:
        """Convert the rewind time of a group that an earlier release has halted after lost commits.

        The events since that time become debts, because Kafka's offsets would override a lower position.
        """
        partitions = [(name, number) for name, (_, count) in topics.items() for number in range(count)]
        firsts = read_offsets_at(client, partitions, max(0, lost_since)) if partitions else {}
        committed = read_committed_offsets(client, partitions, COORDINATOR_SECONDS)

        saved = SavedPositions(self._table, self.key)
        with self._bookkeeping.transaction() as transaction:
            conn = transaction.cursor.connection
            self.history.name.lock_groups(conn)
            if self._query("read_halt") is None:  # another process was first
                return

            stored, positions = saved.read(conn, partitions), {}
            for partition, first in firsts.items():
                topic_id, _ = topics[partition[0]]
                position = choose_position(committed[partition], stored.get(partition), topic_id)
                if position is not None and first >= 0:
                    starts = self.history.starts_in(partition, topic_id)
                    debts = {
                        name: Debt(max(first, at), position.offset, lost_since) for name, at in starts.items()
                    }
                    positions[partition] = position.owing_also(debts).moved_to(position.offset)

            saved.save(conn, positions)
            self._query("clear_halt")
        log.warning("the consumer had halted because its database lost commits; reading those events again")

    def _query(self, name: str, **values: object) -> Any:
        cursor = cursor_of(self._bookkeeping.connection())
        cursor.execute(sql.of(self._table)[name], self.key.parameters | values)
        row = cursor.fetchone() if cursor.description else None
        return row[0] if row else None

"""Track how far a group member has finished each of its partitions, and save that in the consumer's database.

The database holds both the effects and the positions, so it can only lose them together. A position is saved
after its events have committed, and only on the run of the server on which they did (see `server_run`). Kafka
gets a copy afterwards, for lag and for other tools.

If a position has debts for which this code has handlers, the member first *catches up*: it reads from the
first owed event to the last, handles only the owed events, and then continues at the position.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Collection, Iterable, KeysView, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final, Self
from urllib.parse import unquote

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, TopicPartition

from outbox_connectors.shared.kafka.committed_offsets import CommittedOffset, copy_of_position
from outbox_connectors.shared.text.escaping import excerpt
from outbox_connectors.shared.text.formatting import count
from outbox_connectors.shared.text.quantities import some_of
from outbox_connectors.shared.text.shell import outboxctl
from outbox_consumers.errors import Stopped
from outbox_consumers.event import Event
from outbox_consumers.handlers.database import BookkeepingConnection
from outbox_consumers.inbox.server_run import ServerRun
from outbox_consumers.kafka.offsets import (
    REQUEST_SECONDS,
    OffsetRules,
    read_committed_offsets,
    read_ends,
    read_held,
)
from outbox_consumers.kafka.topic_listing import TopicListing
from outbox_consumers.names.group_registration import GroupRegistration
from outbox_consumers.names.handled_events import ALL_TYPES
from outbox_consumers.names.handler_history import HistoryRecorder
from outbox_consumers.positions.position import (
    MAX_DEBTS,
    Debt,
    Partition,
    Position,
    choose_position,
    ignored_names,
    is_owed,
    stored_name,
)
from outbox_consumers.positions.saved_positions import SavedPositions, SaveResult
from outbox_consumers.processes.counters import ConsumerCounters
from outbox_consumers.processes.skipped_types import OTHER_TYPES

log = logging.getLogger("outbox_consumers")

SAVE_SECONDS: Final = 1.0
EPOCH_SECONDS: Final = 2.0  # a partition without a leader must not delay the others for long
# librdkafka reports the offset at which the logs diverge only in the text of its error (rdkafka_offset.c).
_DIVERGENCE: Final = re.compile(r"log truncation detected at .*: broker end offset is ([0-9]+)")


class PositionChanged(Exception):
    """Another process or a command has saved a position while this member was taking the partition."""


@dataclass(frozen=True, slots=True)
class RefusedOffset:
    """Kafka's reason for not serving a partition from an offset. The client never resets one by itself."""

    offset: int  # negative if the error has none
    is_out_of_range: bool
    diverges_at: int | None  # set if Kafka has lost the records from here on, as in an unclean election

    @classmethod
    def of(cls, message: Message, error: KafkaError) -> Self:
        offset, divergence = message.offset(), _DIVERGENCE.search(error.str())
        is_out_of_range = KafkaError(KafkaError.OFFSET_OUT_OF_RANGE).str() in error.str()
        return cls(-1 if offset is None else offset, is_out_of_range, divergence and int(divergence[1]))


class GroupProgress:
    """The positions of one group member. Only the loop's thread uses it, and errors of servers propagate.

    `topic_ids` is kept current with the id of each assigned topic. That dictionary is shared with
    IdentityRules, which needs it to give an id to a record that has none.
    """

    def __init__(
        self,
        rules: OffsetRules,
        bookkeeping: BookkeepingConnection,
        history: HistoryRecorder,
        counters: ConsumerCounters,
        topic_ids: dict[str, str],
        ignored: Collection[bytes],
    ) -> None:
        self.bookkeeping = bookkeeping
        self.history = history
        self.topic_ids = topic_ids
        self.run = ServerRun(bookkeeping.database.table)
        self.catching_up: dict[Partition, Mapping[str, Debt]] = {}  # with the debts that are being paid

        self._rules = rules
        self._counters = counters
        self._group = GroupRegistration(rules, bookkeeping, history)
        self._ignored = ignored_names(ignored)
        self._table: SavedPositions  # set by `open`
        self._positions: dict[Partition, Position] = {}
        self._saved: dict[Partition, Position] = {}
        self._group_version: str | None = None

    @property
    def partitions(self) -> KeysView[Partition]:
        """The partitions that the member may read."""
        return self._positions.keys()

    def open(self, client: Consumer, listing: TopicListing, group: str, topics: Sequence[str]) -> None:
        """Register the group. See `GroupRegistration.open`."""
        self.run.adopt(self.run.read(self.bookkeeping.connection()))
        self._group.open(client, listing, group, topics)
        self._table = SavedPositions(self.bookkeeping.database.table, self._group.key)

    # -- Taking and giving up partitions

    def follow_server(self) -> bool:
        """Adopt the present run of the server, and return whether it is another one.

        The caller must then take all of its partitions again, because their unsaved progress may be lost.
        """
        run_id = self.run.read(self.bookkeeping.connection())
        if run_id == self.run.id:
            return False

        self.bookkeeping.check_again()
        self._group.verify(self.topic_ids)
        self.run.adopt(run_id)
        log.warning(
            "the database was restarted, restored or replaced; continuing at the positions that it has"
        )
        return True

    def take(
        self, client: Consumer, listing: TopicListing, partitions: Collection[Partition], *, quiet: bool
    ) -> list[TopicPartition]:
        """Decide where to continue in these partitions, and save that. Returns the offsets that Kafka lacks.

        Going back behind Kafka's offsets is logged, unless `quiet` is true. Raises KafkaException if a topic
        does not exist, and PositionChanged if a row or the server's run has changed meanwhile.
        """
        names = {topic for topic, _ in partitions}
        topics = listing.describe(names, REQUEST_SECONDS)
        if names - topics.keys():
            raise KafkaException(KafkaError(KafkaError.UNKNOWN_TOPIC_OR_PART))
        self.topic_ids.update({name: topic_id for name, (topic_id, _) in topics.items()})
        self._group.add_topics(client, topics)

        committed = read_committed_offsets(client, partitions)
        saved = self._table.read(self.bookkeeping.connection(), partitions)
        chosen = {one: self._choose(client, one, committed[one], saved.get(one)) for one in partitions}
        positions = {one: self._limit_to_held(client, one, position) for one, position in chosen.items()}
        positions |= _with_epochs_of_ends(client, positions)

        if self._table.save(self.bookkeeping.connection(), positions, self.run.id).rejected:
            raise PositionChanged("a position was saved by another process, or the database has changed")
        self.history.record_assignment(chosen)

        self._positions |= positions
        self._saved |= positions
        for partition, position in positions.items():
            self._report_recreation(partition, committed[partition], saved.get(partition))
            self._report_lost_debts(partition, chosen[partition], position)
            if due := position.due(self.history.stored_types):
                self.catching_up[partition] = due
                log.info("%s/%d: first handling the owed events of %s", *partition, _describe_types(due))
        if not quiet:
            _report_other_offsets(committed, saved, positions)

        differing = (
            one for one, now in committed.items() if not now.is_copy or now.offset != positions[one].offset
        )
        return self.copies(differing)

    def forget(self, partitions: Collection[Partition]) -> None:
        """Stop tracking partitions, without saving their progress."""
        for partition in partitions:
            for state in (self._positions, self._saved, self.catching_up):
                state.pop(partition, None)

    def _choose(
        self, client: Consumer, partition: Partition, committed: CommittedOffset, saved: Position | None
    ) -> Position:
        topic_id = self.topic_ids[partition[0]]
        position = choose_position(committed, saved, topic_id)
        if position is None:
            position = self._group.position_at_starts(partition, topic_id, None)
            if position.owed:  # only then does it matter what has expired
                position = self._group.position_at_starts(partition, topic_id, read_held(client, partition))

        new_types = self.history.stored_types - self.history.starts_in(partition, topic_id).keys()
        return position.without(self._ignored).with_new_handlers(new_types)

    def _limit_to_held(self, client: Consumer, partition: Partition, position: Position) -> Position:
        if due := position.due(self.history.stored_types):
            held = read_held(client, partition)
            return position.owing_only(due, held.start, held.stop)
        return position

    def _report_recreation(
        self, partition: Partition, committed: CommittedOffset, saved: Position | None
    ) -> None:
        topic, number = partition
        topic_id = self.topic_ids[topic]
        if saved is not None:
            is_recreated = saved.topic_id != topic_id
        else:
            is_recreated = not committed.is_in(topic_id) and self._group.was_recreated(topic, topic_id)
        if is_recreated:
            log.warning(
                "topic %s was recreated, and partition %d will be read from the beginning. "
                "Any unread or owed records of the deleted topic are lost",
                topic, number,
            )  # fmt: skip

    def _report_lost_debts(self, partition: Partition, before: Position, after: Position) -> None:
        lost = {}
        for name, debt in before.owed.items():
            end = after.owed[name].first if name in after.owed else debt.end
            if debt.first < end:
                lost[name] = range(debt.first, end)
        if not lost:
            return

        first, end = min(one.start for one in lost.values()), max(one.stop for one in lost.values())
        self._counters.expired += end - first
        log.error(
            "Kafka has deleted offsets %d to %d of %s/%d, so the owed events of %s among them are lost. If "
            "the outbox still has these events, publish them again with %s",
            first, end - 1, *partition, _describe_types(lost), outboxctl("replay"),
        )  # fmt: skip

    # -- Reading

    def next_to_read(self, partition: Partition) -> TopicPartition:
        """Return the offset of the first unfinished record, with the leader epoch to check it by."""
        position = self._positions[partition]
        if partition in self.catching_up:
            due = position.due(self.catching_up[partition])
            return TopicPartition(*partition, min(debt.first for debt in due.values()))
        return TopicPartition(
            *partition, position.offset, "", -1 if position.epoch is None else position.epoch
        )

    def has_epoch(self, partition: Partition) -> bool:
        """Return whether `next_to_read` has a leader epoch."""
        return partition not in self.catching_up and self._positions[partition].epoch is not None

    def is_owed(self, event: Event) -> bool:
        """Return whether an event from a partition in `catching_up` has to be handled."""
        topic, number, offset = event.position
        event_type = ALL_TYPES.encode() if self.history.name.sends_webhooks else event.raw_type
        return is_owed(self.catching_up[topic, number], event_type, offset)

    def advance(self, partition: Partition, offset: int, epoch: int | None) -> bool:
        """Note that the records before `offset` are finished. Returns True if the member has now caught up.

        It must then drop what it has fetched, and continue at `next_to_read`.
        """
        position = self._positions[partition]
        due = self.catching_up.get(partition)
        if due is None:
            if offset > position.offset:
                self._positions[partition] = Position(position.topic_id, offset, epoch, position.owed)
            return False

        position = self._positions[partition] = position.owing_only(due, offset, position.offset)
        if position.due(due):
            return False
        del self.catching_up[partition]
        return True

    def has_debt(self, partition: Partition, event_type: bytes) -> bool:
        return self._debt_name(partition, event_type) in self._positions[partition].owed

    def add_debt(self, partition: Partition, event_type: bytes, debt: Debt) -> None:
        """Note events of an unknown type. Call this before `advance` passes them."""
        debts = {self._debt_name(partition, event_type): debt}
        self._positions[partition] = self._positions[partition].owing_also(debts)

    def _debt_name(self, partition: Partition, event_type: bytes) -> str:
        owed, name = self._positions[partition].owed, stored_name(event_type)
        return name if name in owed or len(owed) < MAX_DEBTS else OTHER_TYPES

    def reset(self, client: Consumer, partition: Partition, refused: RefusedOffset) -> None:
        """Move the position to where Kafka can serve the partition. The caller must save and take it again.

        Raises Stopped if records expired before they were read, unless the policy `expired` is "continue".
        """
        if partition in self.catching_up:  # `take` limits the debts to the records that are left
            return

        position, held = self._positions[partition], read_held(client, partition)
        where = f"{partition[0]}/{partition[1]}"
        if refused.diverges_at is not None:
            position = position.moved_to(min(position.offset, refused.diverges_at))
            text = "Kafka has lost the records of %s from offset %d on; continuing at offset %d"
            log.warning(text, where, refused.diverges_at, position.offset)
        elif 0 <= refused.offset < held.start:
            self._accept_expiry(where, range(refused.offset, held.start))
            position = position.moved_to(held.start)
        elif refused.is_out_of_range and position.epoch is not None:
            # The fetch was quicker than the check of the epoch, which will find the divergence from here.
            position = position.moved_to(min(position.offset, held.stop), position.epoch)
            log.warning("Kafka has lost records of %s, which now ends at offset %d", where, held.stop)
        else:
            start = self._group.position_at_starts(partition, position.topic_id, held)
            position = start.owing_also(position.owed).moved_to(max(start.offset, held.start))
            log.warning("the position in %s is out of range; reading again from each handler's start", where)
        self._positions[partition] = position

    def _accept_expiry(self, where: str, lost: range) -> None:
        offsets = f"offsets {lost[0]} to {lost[-1]} of {where}"
        problem = f"Kafka has deleted {offsets}, which this consumer has yet to handle"
        if self._rules.expired == "stop":
            raise Stopped(
                problem,
                remedy='set the policy expired="continue" to skip these records, then publish their events '
                f"again with {outboxctl('replay')}",
            )
        self._counters.expired += len(lost)
        log.error("%s; continuing without these records", problem)

    # -- Saving

    def save(self) -> tuple[SaveResult, list[TopicPartition]]:
        """Save the positions that have changed, in one statement. Also returns their copies for Kafka."""
        current = {one: position.moved_to(position.offset) for one, position in self._positions.items()}
        changed = {one: position for one, position in current.items() if position != self._saved[one]}
        result = self._table.save(self.bookkeeping.connection(), changed, self.run.id)

        saved = {one: position for one, position in changed.items() if one not in result.rejected}
        self._saved |= saved
        return result, self.copies(saved)

    def verify_group(self, result: SaveResult) -> None:
        """Raise RenamedConsumer if the consumer was renamed or split since the previous save."""
        if result.group_version != self._group_version or result.group_version is None:
            self._group.verify(self.topic_ids)
            self._group_version = result.group_version

    def copies(self, partitions: Iterable[Partition]) -> list[TopicPartition]:
        """Return the offsets that Kafka may have for these partitions."""
        saved = ((partition, self._saved[partition]) for partition in partitions)
        return [copy_of_position(one, at.topic_id, at.offset, at.epoch) for one, at in saved]


def _with_epochs_of_ends(
    client: Consumer, positions: Mapping[Partition, Position]
) -> dict[Partition, Position]:
    """Give a leader epoch to the positions that have none, and will get none until a new record arrives."""
    lacking = [one for one, position in positions.items() if position.epoch is None and position.offset > 0]
    completed = {}
    if lacking:
        with suppress(KafkaException):
            for partition, (end, epoch) in read_ends(client, lacking, EPOCH_SECONDS).items():
                if end == positions[partition].offset:
                    completed[partition] = replace(positions[partition], epoch=epoch)
    return completed


def _report_other_offsets(
    committed: Mapping[Partition, CommittedOffset],
    saved: Mapping[Partition, Position],
    positions: Mapping[Partition, Position],
) -> None:
    """Log why the member goes back behind Kafka's offsets, or leaves its saved positions."""
    behind, moved = {}, []
    for partition, position in positions.items():
        current, name = committed[partition], f"{partition[0]}/{partition[1]}"
        if current.is_copy and current.is_in(position.topic_id) and current.offset > position.offset:
            behind[name] = current.offset - position.offset
        elif (
            current.overrides_position(position.topic_id)
            and saved.get(partition, position).offset != position.offset
        ):
            moved.append(name)

    if behind:
        log.warning(
            "going back by %s in %s, because this database has not applied what the group has committed. "
            "Either another environment has used this group.id, or the database was restored or failed over",
            count(sum(behind.values()), "record"), some_of(sorted(behind)),
        )  # fmt: skip
    if moved:
        log.warning("continuing at the offsets that another program has set in %s", some_of(sorted(moved)))


def _describe_types(names: Collection[str]) -> str:
    return some_of(sorted(excerpt(unquote(name)) for name in names))

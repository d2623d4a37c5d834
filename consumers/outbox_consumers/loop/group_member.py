"""Take part in a Kafka consumer group: fetch records, copy positions to Kafka and track assignments.

Only one thread uses the Kafka client. The exception is closing the client, which happens in a
separate thread.

The client runs this module's callbacks inside `poll`, `consume` and `close`. The callbacks never
raise. If a callback raised, the client would lose the records that it had already taken from its queue.

`progress` decides where a partition is read. The client cannot seek in a partition after Kafka has rejected
its offset, so the member then leaves the group and joins it again.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from threading import Thread
from typing import Any, Final

import psycopg
from confluent_kafka import Consumer, KafkaError, KafkaException, Message, TopicPartition

from outbox_connectors.errors import OutboxError
from outbox_connectors.shared.kafka.connection_watch import ConnectionWatch
from outbox_connectors.shared.kafka.kafka_refusals import Bootstrap, missing_acl
from outbox_connectors.shared.text.shell import outboxctl
from outbox_consumers.errors import Failed, FencedConsumer, MissingTopic, Unreachable
from outbox_consumers.failures.dead_letter import describe
from outbox_consumers.handlers.retry import is_transient
from outbox_consumers.kafka.kafka_log import KafkaLog
from outbox_consumers.kafka.offsets import commit
from outbox_consumers.kafka.topic_listing import TopicListing, refused_client
from outbox_consumers.kafka.topic_patterns import SubscribedTopics
from outbox_consumers.loop.progress import GroupProgress, PositionChanged, RefusedOffset
from outbox_consumers.positions.position import Partition
from outbox_consumers.positions.saved_positions import SaveResult
from outbox_consumers.processes.counters import ConsumerCounters

log = logging.getLogger("outbox_consumers")

POLL_SECONDS: Final = 0.25  # how long a fetch waits for a record
OPEN_SECONDS: Final = 10.0
COMMIT_REQUEST_SECONDS: Final = 5.0
LEAVE_SECONDS: Final = 10.0
RETRY_SECONDS: Final = 5.0  # after a failed request about topics or offsets
# How often topic ids are checked. The client pauses for the same time after a failed fetch from a deleted
# topic (fetch.error.backoff.ms), so the check runs before the first record of a recreated topic arrives.
CHECK_SECONDS: Final = 0.5
# How long a static member waits after its first assignment before it looks for partitions without an owner.
# In an ordinary rebalance, the second round has begun by then.
SECOND_ROUND_SECONDS: Final = 5.0
# How long a static member waits for the broker to release its id. With group.protocol=consumer, that
# happens when the last session times out, by default after 45 s (group.consumer.session.timeout.ms).
RELEASE_SECONDS: Final = 90.0
SILENT_SECONDS: Final = 2.0  # a resumed partition is checked if it has delivered nothing for this long
NEW_CLIENT_SECONDS: Final = 2.0  # how long the loop waits for the new client's first response

# Error codes of librdkafka that mean missing rights. Other errors are only logged.
_DENIED: Final = (
    KafkaError.TOPIC_AUTHORIZATION_FAILED,
    KafkaError.GROUP_AUTHORIZATION_FAILED,
    KafkaError.CLUSTER_AUTHORIZATION_FAILED,
    KafkaError.SASL_AUTHENTICATION_FAILED,
    KafkaError._AUTHENTICATION,
)


def partition_of(message: Message) -> Partition:
    """Return the partition of a record."""
    return message.topic() or "", message.partition() or 0


def _leave_group(client: Consumer) -> None:
    """Complete any pending rebalance, and close the client.

    If an assignment is still waiting when the client is closed, the rebalance callback can block forever
    (librdkafka#4884). It holds the GIL meanwhile, so every thread of the application would stop. A record
    that the poll returns is delivered again, because its offset is not stored.
    """
    with closing(client), suppress(KafkaException):
        client.poll(0)


class CommitWatch:
    """Detects when Kafka has stopped accepting this consumer's offset commits.

    That is a sign that the group has given the consumer's partitions to another member. With
    group.protocol=consumer, a consumer that cannot reach the group coordinator is not told about this. It
    keeps fetching, and handles the same records as the new owner.

    In a test on Kafka 4.3, such a consumer fetched all 677 records that arrived in 34 s, and no rebalance
    callback ran.
    """

    def __init__(self, limit: float, clock: Callable[[], float]) -> None:
        self._limit = limit
        self._clock = clock
        self._waiting_since: float | None = None

    def stored(self) -> None:
        """Note that an offset was stored. The commit timeout is measured from the first call."""
        if self._waiting_since is None:
            self._waiting_since = self._clock()

    def committed(self) -> None:
        """Note that no stored offset is waiting to be committed."""
        self._waiting_since = None

    def stalled(self) -> bool:
        """Return whether a stored offset has waited for its commit for more than `limit` seconds."""
        return self._waiting_since is not None and self._clock() - self._waiting_since > self._limit


class GroupMember:
    """Wraps a Kafka consumer and tracks the partitions assigned to it."""

    def __init__(
        self,
        settings: dict[str, Any],
        topics: Sequence[str],
        counters: ConsumerCounters,
        progress: GroupProgress,
        commit_timeout: float = 45.0,
    ) -> None:
        # Called inside `fetch`, before the positions of the partitions that are being revoked are saved.
        self.before_revoking: Callable[[Collection[Partition]], None] | None = None
        self._consumer_protocol = settings.get("group.protocol") == "consumer"
        self._commit_watch = CommitWatch(
            commit_timeout if self._consumer_protocol else math.inf, time.monotonic
        )
        self._paused_by_stall = False
        self._next_commit_request = 0.0
        self._topics = list(topics)
        self._where = Bootstrap(str(settings.get("bootstrap.servers")))
        self._counters = counters
        self._user_on_commit: Callable[..., None] | None = settings.get("on_commit")
        self._kafka_log = KafkaLog(self._where, time.monotonic)
        # Without a logger the client writes to stderr, in a format of its own.
        self._settings = {"logger": self._kafka_log} | settings | {"on_commit": self._on_commit}
        self._client: Consumer | None = None
        self._changed: list[Partition] = []  # see `take_changed_partitions`
        self._paused: set[Partition] = set()
        self._paused_before: set[Partition] = set()  # every partition that was ever paused
        self._to_resume: set[Partition] = set()
        self.progress = progress
        self._listing: TopicListing  # this and the next are set by `open`
        self._subscribed: SubscribedTopics
        self._incremental = self._consumer_protocol or "cooperative" in settings.get(
            "partition.assignment.strategy", ""
        )
        is_static = bool(settings.get("group.instance.id"))
        self._can_interrupt_rebalance = is_static and self._incremental and not self._consumer_protocol
        self._was_assigned = False  # whether the present client has had an assignment
        self._check_owners_at = math.inf  # see `_finish_interrupted_rebalance`
        self._id_held_since = math.inf  # see `_wait_for_instance_id`
        self._fetching = False  # stays true after an exception, which may have lost records
        self._fatal: OutboxError | None = None  # set in a callback, raised by the next fetch
        self._next_check = 0.0
        self._connection_watch = ConnectionWatch()
        self._existing_topic: str | None = None  # a request about a missing topic could create it
        self._deleted: set[str] = set()  # topics missing at the last check; they may be recreated
        self._rejoin_at = math.inf
        self._unstored: dict[Partition, Message] = {}  # the last record returned, until it is stored
        self._refused: dict[Partition, RefusedOffset] = {}
        self._to_seek: dict[
            Partition, float
        ] = {}  # with the time at which to give up; its records are dropped
        self._resumed_at: dict[Partition, float] = {}  # until it delivers a record

    def check_settings(self) -> None:
        """Raise Failed if the client rejects a property. Needs no broker."""
        without_brokers = {key: value for key, value in self._settings.items() if key != "bootstrap.servers"}
        try:
            Consumer(without_brokers | {"log_level": 0}).close()
        except (KafkaException, ValueError, TypeError, SystemError) as error:
            raise refused_client(error, self._where) from None

    def open(self) -> None:
        """Join the group. Raises Unreachable if no broker responds, and Failed if a topic is missing.

        This also registers the group in the database, which may raise RenamedConsumer or GroupInUse.
        Partitions are assigned later, inside `fetch`.
        """
        self._listing = TopicListing(self._settings, OPEN_SECONDS)
        known = self._listing.read_names(self._topics)
        if missing := [t for t in self._topics if not t.startswith("^") and t not in known]:
            raise MissingTopic(
                f"no such topic: {', '.join(missing)}",
                where=str(self._where),
                remedy=f"create it ({outboxctl('apply')}), or correct topics=[...]",
            )

        interval_ms = int(self._settings["topic.metadata.refresh.interval.ms"])
        self._subscribed = SubscribedTopics(self._topics, known, self._listing.read_names_once, interval_ms)
        self._join(self._subscribed.names)

    @property
    def reachable(self) -> bool:
        """Whether a broker has responded to one of the last two checks."""
        return not self._kafka_log.in_outage

    def _join(self, topics: Sequence[str] | None = None) -> None:
        """Create the client and subscribe. On failure, close the client and raise the error.

        `topics` is given only at the first join, to read or store the group's start offsets in these topics.
        """
        try:
            client = self._client = Consumer(self._settings)
        except (KafkaException, ValueError, TypeError, SystemError) as error:
            raise refused_client(error, self._where) from None

        self._was_assigned = False
        self._check_owners_at = math.inf
        try:
            if topics is not None:
                self.progress.open(client, self._listing, self._settings["group.id"], topics)
            self._subscribe(client)
        except BaseException as error:
            self.close()
            if not isinstance(error, KafkaException):
                raise
            reason = error.args[0]
            if reason.code() in _DENIED:
                raise self._denied(reason, None) from None
            raise self._listing.unreachable(reason) from None

    def _subscribe(self, client: Consumer) -> None:
        if self._subscribed.names:
            client.subscribe(self._subscribed.names, self._on_assign, self._on_revoke, self._on_revoke)
        else:
            client.unsubscribe()

    def _finish_interrupted_rebalance(self, client: Consumer) -> None:
        """Start a rebalance if this static member's predecessor has left partitions without an owner.

        A cooperative rebalance has two rounds (KIP-429). The first round revokes partitions from their
        owners. These members then trigger the second round, which reassigns the partitions. If such a member
        exits between the rounds and rejoins with the same group.instance.id, the broker repeats the
        assignment of the first round and starts no rebalance (KIP-345). With group.protocol=consumer the
        broker drives the rounds itself.
        """
        topics = {*self._subscribed.names, *(topic for topic, _ in self.progress.partitions)}
        try:
            unowned = self._listing.find_unowned(self._settings["group.id"], topics, RETRY_SECONDS)
        except (KafkaException, OutboxError) as error:
            log.info("cannot check now whether every partition has an owner: %s", error)
            self._check_owners_at = time.monotonic() + RETRY_SECONDS
            return

        self._check_owners_at = math.inf
        if unowned:
            log.info("no member of the group reads %s; starting a rebalance", unowned)
            # A static member stays in the group when its client is closed, but leaves when it unsubscribes.
            client.unsubscribe()
            self._subscribe(client)

    def _rejoin(self) -> None:
        """Replace the client, because it cannot seek in a partition after Kafka has rejected its offset."""
        self.close()
        self._forget([*self.progress.partitions])
        self._rejoin_at = math.inf
        self._paused = set()
        self._paused_before = set()
        self._to_resume.clear()
        self._join()

    def fetch(self, limit: int, poll_seconds: float) -> list[Message]:
        """Return up to `limit` records, waiting up to `poll_seconds` for the first record.

        After the first record, only records that the client has already received are added. Raises
        FencedConsumer or Unreachable for permanent errors, and Stopped for records that expired unread. Call
        this method between transactions. Besides polling, it checks topics and offsets in Kafka, and may
        rejoin the group. During a rebalance, it uses the database and waits for `before_revoking`.
        """
        if self._fatal is not None:
            raise self._fatal
        if time.monotonic() >= self._rejoin_at:
            self._rejoin()

        client = self._require_client()
        if self._subscribed.refresh():
            self._subscribe(client)
        self._pause_while_commits_stall(client)
        if time.monotonic() >= self._check_owners_at and self.reachable:
            self._finish_interrupted_rebalance(client)

        self._seek(client, [*self._to_seek])
        self._fetching = True
        first = client.poll(poll_seconds)
        self._resume_assigned()
        changes_before = len(self._changed)
        messages = client.consume(limit - 1, 0) if first is not None and limit > 1 else []
        # consume() leaves out records of revoked partitions; the record of poll() has to be checked here.
        if first is not None and partition_of(first) not in self._changed[changes_before:]:
            messages.insert(0, first)

        if any(error is not None for error in map(Message.error, messages)):
            messages = self._handle_errors(messages)
        if self._to_seek:
            messages = [message for message in messages if partition_of(message) not in self._to_seek]

        partitions: Any = zip(map(Message.topic, messages), map(Message.partition, messages), strict=True)
        last_records = dict(zip(partitions, messages, strict=True))
        self._unstored |= last_records
        for partition in self._resumed_at.keys() & last_records.keys():
            del self._resumed_at[partition]
        self._fetching = False

        if time.monotonic() >= self._next_check or any(topic in self._deleted for topic, _ in last_records):
            self._check_topics_and_offsets(client)
        self._rejoin_if_stuck(client)

        # Leave out the records of partitions that this member has given up.
        readable = self.progress.partitions
        if last_records.keys() <= readable:
            return messages
        return [message for message in messages if partition_of(message) in readable]

    def _check_topics_and_offsets(self, client: Consumer) -> None:
        """Rejoin the group if a topic was recreated, or if an offset no longer exists in Kafka.

        Raises Stopped if records expired before they were read, unless the `expired` policy is "continue".
        """
        self._next_check = time.monotonic() + CHECK_SECONDS
        try:
            self._advance_idle_partitions(client)

            assigned = {topic for topic, _ in self.progress.partitions}
            topics = self._listing.describe(assigned or self._subscribed.names[:1], CHECK_SECONDS * 2)
            self._kafka_log.note_response()
            self._existing_topic = next(iter(topics), None)

            # A topic with another id was deleted and created again, so its offsets mean nothing now.
            self._deleted = assigned - topics.keys()
            recreated = {
                name for name in assigned & topics.keys() if topics[name][0] != self.progress.topic_ids[name]
            }
            self._rejoin_for([p for p in self.progress.partitions if p[0] in recreated])

            idle = {p for p in self.progress.partitions if p[0] in topics and p not in self._unstored}
            for partition in idle & self._refused.keys():
                self._reset(client, partition)

            # Pausing empties a partition's queue, which may have held the error about its offset.
            for partition in idle & self._resumed_at.keys():
                if time.monotonic() >= self._resumed_at[partition] + SILENT_SECONDS:
                    del self._resumed_at[partition]
                    self._plan_seek([partition])
        except KafkaException as error:
            self._kafka_log.note_failed_check(error.args[0].str())
            self._next_check = time.monotonic() + RETRY_SECONDS

    def _rejoin_if_stuck(self, client: Consumer) -> None:
        """Replace a stuck client, but only if a new one can connect, because this causes a rebalance."""
        if not self.reachable:
            self._connection_watch.reset()
        elif self._connection_watch.is_stuck(client, self._existing_topic):
            with suppress(OutboxError):
                TopicListing(self._settings, NEW_CLIENT_SECONDS).read_names(())
                log.warning("the client has not reconnected to %s; rejoining with a new client", self._where)
                self._rejoin_at = time.monotonic()

    def _reset(self, client: Consumer, partition: Partition) -> None:
        self.progress.reset(client, partition, self._refused[partition])
        self._save_if_possible(client)
        commit_now = self.progress.copies([partition])
        self._rejoin_for([partition])
        with suppress(KafkaException):
            commit(client, commit_now)  # the client's own commits never go back

    def _advance_idle_partitions(self, client: Consumer) -> None:
        """Advance past transaction markers and aborted records, which the client never returns."""
        idle = self.progress.partitions - self._unstored.keys() - self._to_seek.keys()
        for current in client.position([TopicPartition(*p) for p in idle]) if idle else ():
            self._advance((current.topic, current.partition), current.offset, current.leader_epoch)

    def _plan_seek(self, partitions: Iterable[Partition]) -> None:
        self._to_seek |= dict.fromkeys(partitions, time.monotonic() + RETRY_SECONDS)

    def _seek(self, client: Consumer, partitions: Iterable[Partition]) -> None:
        """Continue at the first unfinished record of each partition.

        Only a seek makes the client check the leader epoch of an offset (librdkafka#5158). It fails until the
        client has started to fetch the partition, and also after Kafka has rejected its offset.
        """
        for partition in partitions:
            try:
                client.seek(self.progress.next_to_read(partition))
                del self._to_seek[partition]
            except KafkaException:
                if partition not in self._refused and time.monotonic() >= self._to_seek[partition]:
                    self._rejoin_for([partition])

    def _rejoin_for(self, partitions: list[Partition], delay: float = 0.0) -> None:
        """Stop reading these partitions, and rejoin the group in `delay` seconds to reset their offsets."""
        if partitions:
            self._forget(partitions)
            self._rejoin_at = min(self._rejoin_at, time.monotonic() + delay)

    def _forget(self, partitions: list[Partition]) -> None:
        self.progress.forget(partitions)
        self._discard_fetched(partitions)

    def _discard_fetched(self, partitions: list[Partition]) -> None:
        self._changed.extend(partitions)
        for partition in partitions:
            for state in (self._unstored, self._refused, self._to_seek, self._resumed_at):
                state.pop(partition, None)

    def take_changed_partitions(self) -> list[Partition]:
        """Return the partitions that were assigned, revoked or given up since the last call.

        The caller must drop any records that it fetched from these partitions earlier.
        """
        changed = self._changed
        self._changed = []
        return changed

    def store(self, messages: Iterable[Message]) -> None:
        """Mark records as processed, so that the next save includes them.

        Pass only the last processed record of each partition.

        If this consumer has lost a partition, that partition's position does not advance, and the `fenced`
        counter is incremented. The partition's new owner receives the events again and skips them as
        duplicates.
        """
        for message in messages:
            partition = partition_of(message)
            offset = message.offset() or 0
            if partition not in self.progress.partitions or partition in self._changed:
                self._counters.fenced += 1
                continue

            if (last := self._unstored.get(partition)) is not None and last.offset() == offset:
                del self._unstored[partition]
            self._advance(partition, offset + 1, message.leader_epoch())

    def _advance(self, partition: Partition, offset: int, epoch: int | None) -> None:
        has_caught_up = self.progress.advance(partition, offset, epoch)
        if has_caught_up:
            self._discard_fetched([partition])
            self._plan_seek([partition])

    def save_positions(self) -> None:
        """Save the positions and give them to Kafka. If the server has changed, go back to its positions.

        Database errors propagate. Raises RenamedConsumer if the consumer was renamed or split meanwhile.
        """
        client = self._require_client()
        result = self._save(client)
        if result.run_id != self.progress.run.id:
            self.progress.follow_server()
            self._take(client, [], again=[*self.progress.partitions])
            return

        self.progress.verify_group(result)
        if rejected := sorted(result.rejected):
            log.warning("the saved position of %s has changed; rejoining the group", rejected)
            self._rejoin_for(rejected)

    def _save(self, client: Consumer) -> SaveResult:
        result, copies = self.progress.save()
        if result.run_id == self.progress.run.id:
            self._counters.fenced += len(result.rejected)
        for copy in copies:
            self._store_offset(client, copy)
        return result

    def _save_if_possible(self, client: Consumer) -> None:
        """Save the positions unless the database is down. Unsaved progress is merely read again."""
        if self.progress.partitions and self.progress.bookkeeping.usable():
            with suppress(psycopg.Error, KafkaException):
                self._save(client)

    def _store_offset(self, client: Consumer, offset: TopicPartition) -> None:
        """Give the client an offset for its next commit, unless the partition is no longer assigned."""
        try:
            client.store_offsets(offsets=[offset])
            self._commit_watch.stored()
        except KafkaException as error:
            if error.args[0].code() != KafkaError._STATE:
                raise
            self._counters.fenced += 1

    def pause(self, wanted: Collection[Partition]) -> None:
        """Pause these partitions and resume all others. Resuming takes up to a second."""
        client = self._require_client()
        to_pause = [p for p in wanted if p not in self._paused]
        to_resume = [p for p in self._paused if p not in wanted]

        if to_pause:
            client.pause([TopicPartition(*p) for p in to_pause])
        if to_resume:
            self._resume(to_resume)

        self._paused = set(wanted)
        self._paused_before |= self._paused

    def lag(self) -> dict[Partition, int]:
        """Return the number of unfetched records in each assigned partition, without contacting Kafka.

        Uses the end offset reported by each partition's last fetch. Partitions that have not been fetched
        from yet are omitted.
        """
        client = self._require_client()
        behind = {}
        for current in client.position(client.assignment()):
            partition = current.topic, current.partition
            _, end = client.get_watermark_offsets(current, cached=True)
            if partition in self.progress.partitions and end >= 0:
                # The client has no position between a seek and the next record.
                behind[partition] = max(
                    0, end - max(current.offset, self.progress.next_to_read(partition).offset)
                )
        return behind

    def close(self) -> None:
        """Save the positions, commit them and leave the group. Waits up to LEAVE_SECONDS.

        If a broker does not respond, closing the Kafka client can hang:

        - With group.protocol=consumer, for 45 seconds (librdkafka 2.16).
        - With the classic protocol, forever if an offset commit is in flight (librdkafka#3740). That happened
          to 1 of 150 members whose broker was killed.

        The client is therefore closed in a background thread, which is abandoned after LEAVE_SECONDS. The
        group then removes this member when its session times out.
        """
        if self._client is None:
            return
        if not self._fetching:
            with suppress(KafkaException):
                self._advance_idle_partitions(self._client)
        self._save_if_possible(self._client)

        client = self._client
        self._client = None
        leaving = Thread(target=_leave_group, args=(client,), name="leave the group", daemon=True)
        leaving.start()
        leaving.join(LEAVE_SECONDS if self.reachable else CHECK_SECONDS)
        if leaving.is_alive():
            log.warning(
                "Kafka is not responding; this member will leave the group when its session times out"
            )

    def _require_client(self) -> Consumer:
        if self._client is None:
            raise Failed("the consumer is not connected to Kafka")
        return self._client

    def _handle_errors(self, messages: list[Message]) -> list[Message]:
        records = []
        for message in messages:
            error = message.error()
            if error is None:
                records.append(message)
            else:
                self._handle_error(error, message)
        return records

    def _handle_error(self, error: KafkaError, message: Message) -> None:
        """Raise fatal and authorization errors, schedule a check for offset errors, and log the rest."""
        code = error.code()
        if code == KafkaError._FATAL or error.fatal():
            if self._wait_for_instance_id(error):
                return
            raise FencedConsumer(
                f"Kafka removed this member from the group: {error.str()}",
                remedy="check whether another process uses the same group.instance.id",
            )
        if code in _DENIED:
            raise self._denied(error, message.topic())

        if code in (KafkaError._AUTO_OFFSET_RESET, KafkaError._LOG_TRUNCATION):
            if partition_of(message) in self.progress.partitions:
                self._refused[partition_of(message)] = RefusedOffset.of(message, error)
            return

        if code == KafkaError._MAX_POLL_EXCEEDED:
            self._counters.evictions += 1
        if code != KafkaError._PARTITION_EOF:
            self._kafka_log.report(logging.WARNING, error.name(), f"Kafka: {error.str()}")

    def _wait_for_instance_id(self, error: KafkaError) -> bool:
        """Schedule a new client if another session holds this member's static id. Return whether it did.

        With group.protocol=consumer, the broker rejects a new member while its predecessor's session lasts.
        The predecessor may be a process that was killed, or a client that this process has replaced.
        """
        if KafkaError(KafkaError.UNRELEASED_INSTANCE_ID).str() not in error.str():  # the code is _FATAL
            return False

        now = time.monotonic()
        if self._id_held_since == math.inf:
            self._id_held_since = now
            log.warning(
                "group.instance.id %s is held by an earlier session, or by another running process; "
                "trying to join for up to %d s",
                self._settings["group.instance.id"], RELEASE_SECONDS,
            )  # fmt: skip
        self._rejoin_at = min(self._rejoin_at, now + RETRY_SECONDS)
        return now - self._id_held_since < RELEASE_SECONDS

    def _denied(self, error: KafkaError, topic: str | None) -> Unreachable:
        if error.code() == KafkaError.GROUP_AUTHORIZATION_FAILED:
            return missing_acl("READ", f"group {self._settings['group.id']}", self._where)
        if error.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED:
            return missing_acl("READ", f"topic {topic or ', '.join(self._topics)}", self._where)
        return Unreachable(
            f"Kafka denies access: {error.str()}",
            where=str(self._where),
            remedy="check the credentials in kafka={...}",
        )

    def _on_assign(self, client: Consumer, partitions: list[TopicPartition]) -> None:
        """Begin to read the assigned partitions."""
        # A partition that was paused when it was revoked is assigned paused (librdkafka), so it is resumed
        # once the client has finished assigning it.
        names = [(p.topic, p.partition) for p in partitions]
        self._to_resume.update(name for name in names if name in self._paused_before)
        if client is not self._client:
            return

        # Only the first assignment can be a repeated one. Any later one comes from a new rebalance.
        may_be_repeated = self._can_interrupt_rebalance and not self._was_assigned
        self._check_owners_at = time.monotonic() + SECOND_ROUND_SECONDS if may_be_repeated else math.inf
        self._was_assigned = True
        self._id_held_since = math.inf
        self._note_resumed(self.progress.partitions)  # the client pauses all partitions in a rebalance
        if not names:
            return

        with self._rejoining_after_errors(names):
            self._take(
                client, names, again=[*self.progress.partitions] if self.progress.follow_server() else []
            )
        log.info("assigned %s", names)

    def _take(self, client: Consumer, assigned: list[Partition], again: list[Partition]) -> None:
        """Read partitions from their positions: those of a new assignment, and `again` some that we have."""
        partitions = list(dict.fromkeys([*assigned, *again]))
        self._forget(partitions)
        if not partitions:
            return

        with self._rejoining_after_errors(partitions):
            lacking = self.progress.take(client, self._listing, partitions, quiet=bool(again))
            self._plan_seek(set(again).difference(assigned))
            if assigned:
                assign = client.incremental_assign if self._incremental else client.assign
                assign([self.progress.next_to_read(partition) for partition in assigned])
                to_check = list(filter(self.progress.has_epoch, assigned))
                self._plan_seek(to_check)
                self._seek(client, to_check)

            if lacking:
                client.store_offsets(offsets=lacking)  # committed later if the group is rebalancing now
                with suppress(KafkaException):
                    commit(client, lacking)  # the client's own commits never go back

    @contextmanager
    def _rejoining_after_errors(self, partitions: list[Partition]) -> Iterator[None]:
        """If the block fails, give the partitions up, and join the group again after a pause.

        Only Kafka errors and database outages are retried in this way. Any other error is raised by the next
        `fetch`.
        """
        try:
            yield
        except Exception as error:
            reason = describe(error)
            log.warning(
                "cannot determine the start offsets of %s; rejoining the group: %s", partitions, reason
            )
            self._rejoin_for(partitions, RETRY_SECONDS)
            if isinstance(error, KafkaException | PositionChanged) or is_transient(error):
                return
            failure = Failed(f"cannot determine the start offsets: {reason}", where=str(self._where))
            self._fatal = error if isinstance(error, OutboxError) else failure

    def _on_revoke(self, client: Consumer, partitions: list[TopicPartition]) -> None:
        """Call `before_revoking`, which may wait for running handlers, save, and forget the partitions."""
        # Also called for lost partitions, because neither callback reliably indicates the current owner.
        names = [(p.topic, p.partition) for p in partitions]
        if self._client not in (None, client):
            return  # a replaced client that took long to close

        if self.before_revoking is not None and client is self._client:
            with suppress(KafkaException):
                self.before_revoking(names)
            self._save_if_possible(client)

        self._forget(names)
        self._counters.revoked += len(names)
        self._commit_watch.committed()  # revoking commits the stored offsets, or their partition is lost
        log.info("revoked %s", names)

    def _pause_while_commits_stall(self, client: Consumer) -> None:
        stalled = self._commit_watch.stalled()
        if stalled and self._paused_by_stall:
            self._request_commit(client)
        if stalled == self._paused_by_stall:
            return

        self._paused_by_stall = stalled
        if stalled:
            self._counters.stalls += 1
            log.warning("Kafka is not accepting offset commits; fetching is paused until it does")
            client.pause(client.assignment())
        else:
            self._resume({(p.topic, p.partition) for p in client.assignment()} - self._paused)

    def _resume(self, partitions: Collection[Partition]) -> None:
        self._require_client().resume([TopicPartition(*p) for p in partitions])
        self._note_resumed(self.progress.partitions & set(partitions))

    def _note_resumed(self, partitions: Iterable[Partition]) -> None:
        self._resumed_at |= dict.fromkeys(partitions, time.monotonic())

    def _request_commit(self, client: Consumer) -> None:
        """Start an asynchronous offset commit to test whether this consumer is still in its group.

        The broker rejects the commit if another consumer has replaced this one.
        """
        if time.monotonic() < self._next_commit_request:
            return
        self._next_commit_request = time.monotonic() + COMMIT_REQUEST_SECONDS
        try:
            client.commit(asynchronous=True)
        except KafkaException as error:
            if error.args[0].code() == KafkaError._NO_OFFSET:
                self._commit_watch.committed()  # nothing is left to commit

    def _resume_assigned(self) -> None:
        if self._to_resume:
            self._resume(self._to_resume)
            self._paused -= self._to_resume
            self._to_resume.clear()

    def _on_commit(self, error: KafkaError | None, partitions: list[TopicPartition]) -> None:
        if error is None or error.code() == KafkaError._NO_OFFSET:
            self._commit_watch.committed()
        else:
            self._counters.commit_errors += 1
            self._kafka_log.report(
                logging.WARNING, "commit", f"Kafka rejected an offset commit: {error.str()}"
            )
        if self._user_on_commit is not None:
            self._user_on_commit(error, partitions)

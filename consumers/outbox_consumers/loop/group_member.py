"""Take part in a Kafka consumer group: fetch records, store offsets and track partition assignments.

Only one thread uses the Kafka client. The exception is closing the client, which happens in a
separate thread.

The client runs this module's callbacks inside `poll`, `consume` and `close`. The callbacks never
raise. If a callback raised, the client would lose the records that it had already taken from its queue.

The start offset of a partition is chosen when the partition is assigned (see `offsets`). To change it later,
the member leaves the group and joins it again.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import closing, suppress
from threading import Thread
from typing import Any, Final, TypeAlias

import psycopg
from confluent_kafka import Consumer, KafkaError, KafkaException, Message, TopicPartition

from outbox_connectors.errors import OutboxError
from outbox_connectors.shared.clients.connection_watch import ConnectionWatch
from outbox_connectors.shared.clients.kafka_refusals import Bootstrap, missing_acl
from outbox_consumers.errors import Failed, FencedConsumer, MissingTopic, ReadOnlyDatabase, Unreachable
from outbox_consumers.failures.dead_letter import describe
from outbox_consumers.loop.kafka_log import KafkaLog
from outbox_consumers.loop.offsets import Offsets
from outbox_consumers.loop.topic_listing import TopicListing, refused_client
from outbox_consumers.processes.counters import ConsumerCounters
from outbox_consumers.records.subscription import includes_topic

log = logging.getLogger("outbox_consumers")

Partition: TypeAlias = tuple[str, int]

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
        offsets: Offsets,
        commit_timeout: float = 45.0,
    ) -> None:
        # Called inside `fetch`, while offsets can still be stored for the partitions that are being revoked.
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
        self._offsets = offsets
        self._listing: TopicListing  # set by `open`
        self._incremental = self._consumer_protocol or "cooperative" in settings.get(
            "partition.assignment.strategy", ""
        )
        is_static = bool(settings.get("group.instance.id"))
        self._can_interrupt_rebalance = is_static and self._incremental and not self._consumer_protocol
        self._was_assigned = False  # whether the present client has had an assignment
        self._check_owners_at = math.inf  # see `_finish_interrupted_rebalance`
        self._id_held_since = math.inf  # see `_wait_for_instance_id`
        self._fetching = False  # stays true after an exception, which may have lost records
        self._fatal: Failed | None = None  # set in a callback, raised by the next fetch
        self._next_check = 0.0
        self._connection_watch = ConnectionWatch()
        self._existing_topic: str | None = None  # a request about a missing topic could create it
        self._deleted: set[str] = set()  # topics missing at the last check; they may be recreated
        self._first_topics: list[str] = []  # checked while no partition is assigned
        self._rejoin_at = math.inf
        self._stored: dict[Partition, int] = {}  # the offset, or -1, of each partition that may be read
        self._unstored: dict[Partition, Message] = {}  # the last record returned, until it is stored
        # With the offset that Kafka refused, or None if the partition is checked only because it was resumed.
        self._maybe_out_of_range: dict[Partition, int | None] = {}

    def check_settings(self) -> None:
        """Raise Failed if the client rejects a property. Needs no broker."""
        without_brokers = {key: value for key, value in self._settings.items() if key != "bootstrap.servers"}
        try:
            Consumer(without_brokers | {"log_level": 0}).close()
        except (KafkaException, ValueError, TypeError, SystemError) as error:
            raise refused_client(error, self._where) from None

    def open(self) -> None:
        """Join the group. Raises Unreachable if no broker responds, and Failed if a topic is missing.

        This also stores the group's start offsets for new topics in the database. Partitions are
        assigned later, inside `fetch`.
        """
        self._listing = TopicListing(self._settings, OPEN_SECONDS)
        known = self._listing.read_names(self._topics)
        if missing := [t for t in self._topics if not t.startswith("^") and t not in known]:
            raise MissingTopic(
                f"no such topic: {', '.join(missing)}",
                where=str(self._where),
                remedy="create it (outboxctl apply), or correct topics=[...]",
            )

        self._first_topics = [topic for topic in known if includes_topic(self._topics, topic)]
        self._join(self._first_topics)

    @property
    def reachable(self) -> bool:
        """Whether a broker has responded to one of the last two checks."""
        return not self._kafka_log.in_outage

    def _join(self, topics: Sequence[str] | None = None) -> None:
        """Create the client and subscribe. On failure, close the client and raise the error.

        `topics` is given only at the first join, to read or store the group's start offsets in these topics.
        The client always subscribes to the topics that were passed to the constructor.
        """
        try:
            client = self._client = Consumer(self._settings)
        except (KafkaException, ValueError, TypeError, SystemError) as error:
            raise refused_client(error, self._where) from None

        self._was_assigned = False
        self._check_owners_at = math.inf
        try:
            if topics is not None:
                self._offsets.open(client, self._listing, self._settings["group.id"], topics)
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
        client.subscribe(self._topics, self._on_assign, self._on_revoke, self._on_revoke)

    def _finish_interrupted_rebalance(self, client: Consumer) -> None:
        """Start a rebalance if this static member's predecessor has left partitions without an owner.

        A cooperative rebalance has two rounds (KIP-429). The first round revokes partitions from their
        owners. These members then trigger the second round, which reassigns the partitions. If such a member
        exits between the rounds and rejoins with the same group.instance.id, the broker repeats the
        assignment of the first round and starts no rebalance (KIP-345). With group.protocol=consumer the
        broker drives the rounds itself.
        """
        topics = {*self._first_topics, *(topic for topic, _ in self._stored)}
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
        self._forget([*self._stored])
        self.close()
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
        self._pause_while_commits_stall(client)
        if time.monotonic() >= self._check_owners_at and self.reachable:
            self._finish_interrupted_rebalance(client)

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

        partitions: Any = zip(map(Message.topic, messages), map(Message.partition, messages), strict=True)
        last_records = dict(zip(partitions, messages, strict=True))
        self._unstored |= last_records
        self._fetching = False

        if time.monotonic() >= self._next_check or any(topic in self._deleted for topic, _ in last_records):
            self._check_topics_and_offsets(client)
        self._rejoin_if_stuck(client)

        # Leave out the records of partitions that this member has given up.
        if last_records.keys() <= self._stored.keys():
            return messages
        return [message for message in messages if partition_of(message) in self._stored]

    def _check_topics_and_offsets(self, client: Consumer) -> None:
        """Rejoin the group if a topic was recreated, or if an offset no longer exists in Kafka.

        If the offset no longer exists, `Offsets.reset` commits the partition's first offset. If records
        expired before they were read, Stopped is raised instead, unless the `expired` policy is "continue".
        """
        self._next_check = time.monotonic() + CHECK_SECONDS
        try:
            self._store_positions(client)

            assigned = {topic for topic, _ in self._stored}
            topics = self._listing.describe(assigned or self._first_topics[:1], CHECK_SECONDS * 2)
            self._kafka_log.note_response()
            self._existing_topic = next(iter(topics), None)

            # A topic with another id was deleted and created again, so its offsets mean nothing now.
            self._deleted = assigned - topics.keys()
            recreated = {
                name for name in assigned & topics.keys() if topics[name][0] != self._offsets.topic_ids[name]
            }
            self._rejoin_for([p for p in self._stored if p[0] in recreated])

            to_check = [p for p in self._maybe_out_of_range if p[0] in topics and p not in self._unstored]
            for partition in to_check:
                refused = self._maybe_out_of_range[partition]
                current = TopicPartition(*partition, self._stored[partition] if refused is None else refused)
                if self._offsets.reset(client, current, refused=refused is not None):
                    self._rejoin_for([partition])
                self._maybe_out_of_range.pop(partition, None)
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

    def _store_positions(self, client: Consumer) -> None:
        """Store offsets past transaction markers and aborted records, which the client never returns."""
        idle = [TopicPartition(*p) for p in self._stored if p not in self._unstored]
        if not idle:
            return
        for position in client.position(idle):
            if position.offset > self._stored[position.topic, position.partition]:
                self._store((position.topic, position.partition), position.offset, position.leader_epoch)

    def _rejoin_for(self, partitions: list[Partition], delay: float = 0.0) -> None:
        """Stop reading these partitions, and rejoin the group in `delay` seconds to reset their offsets."""
        if partitions:
            self._forget(partitions)
            self._rejoin_at = min(self._rejoin_at, time.monotonic() + delay)

    def _forget(self, partitions: list[Partition]) -> None:
        self._changed.extend(partitions)
        for partition in partitions:
            for state in (self._stored, self._unstored, self._maybe_out_of_range):
                state.pop(partition, None)

    def take_changed_partitions(self) -> list[Partition]:
        """Return the partitions that were assigned, revoked or given up since the last call.

        The caller must drop any records that it fetched from these partitions earlier.
        """
        changed = self._changed
        self._changed = []
        return changed

    def store(self, messages: Iterable[Message]) -> None:
        """Mark records as processed, so that the Kafka client commits their offsets later.

        Pass only the last processed record of each partition.

        If this consumer has lost a partition, that partition's offset is not stored, and the `fenced`
        counter is incremented. The partition's new owner receives the events again and skips them as
        duplicates.
        """
        for message in messages:
            partition = partition_of(message)
            offset = message.offset() or 0
            if (last := self._unstored.get(partition)) is not None and last.offset() == offset:
                del self._unstored[partition]

            owned = partition in self._stored
            if not owned or not self._store(partition, offset + 1, message.leader_epoch()):
                self._counters.fenced += 1

    def _store(self, partition: Partition, offset: int, epoch: int | None) -> bool:
        """Store an offset for the next commit. Returns False if the partition is no longer assigned."""
        try:
            self._require_client().store_offsets(offsets=[self._offsets.marked(*partition, offset, epoch)])
        except KafkaException as error:
            if error.args[0].code() != KafkaError._STATE:
                raise
            return False
        self._stored[partition] = offset
        self._commit_watch.stored()
        return True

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
        for position in client.position(client.assignment()):
            _, end = client.get_watermark_offsets(position, cached=True)
            if position.offset >= 0 and end >= 0:
                behind[(position.topic, position.partition)] = max(0, end - position.offset)
        return behind

    def close(self) -> None:
        """Commit the stored offsets and leave the group. Waits up to LEAVE_SECONDS.

        If a broker does not respond, closing the Kafka client can hang:

        - With group.protocol=consumer, for 45 seconds (librdkafka 2.16).
        - With the classic protocol, forever if an offset commit is in flight (librdkafka#3740). That happened
          to 1 of 150 members whose broker was killed.

        The client is therefore closed in a background thread, which is abandoned after LEAVE_SECONDS. The
        group then removes this member when its session times out. Events whose offsets were not committed are
        redelivered, and the inbox detects them as duplicates.
        """
        if self._client is None:
            return
        if not self._fetching:
            with suppress(KafkaException):
                self._store_positions(self._client)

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
            if partition_of(message) in self._stored:
                offset = message.offset()
                self._maybe_out_of_range[partition_of(message)] = -1 if offset is None else offset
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
        """Decide where to begin reading the assigned partitions.

        If that fails, the member joins the group again after a pause. Only Kafka errors and database outages
        are retried in this way. Any other error makes the next `fetch` raise Failed.
        """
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
        if not names:
            return

        try:
            self._set_start_offsets(client, partitions)
        except Exception as error:
            log.warning(
                "cannot determine the start offsets of %s; rejoining the group: %s", names, describe(error)
            )
            self._rejoin_for(names, RETRY_SECONDS)
            if not isinstance(error, KafkaException | psycopg.OperationalError | ReadOnlyDatabase):
                self._fatal = Failed(
                    f"cannot determine the start offsets: {describe(error)}", where=str(self._where)
                )
        log.info("assigned %s", names)

    def _set_start_offsets(self, client: Consumer, partitions: list[TopicPartition]) -> None:
        """Begin to track the assigned partitions.

        A partition without a usable committed offset is positioned at the start that `decide_starts` chooses,
        and that offset is committed. `decide_starts` queries Kafka, and records new topics in the database.
        """
        self._forget([(p.topic, p.partition) for p in partitions])
        starts = self._offsets.decide_starts(client, self._listing, partitions)
        assignment = {(p.topic, p.partition): p for p in (*partitions, *starts)}
        self._stored |= {name: max(-1, assigned.offset) for name, assigned in assignment.items()}

        if starts:
            if self._incremental:
                client.incremental_assign(list(assignment.values()))
            else:
                client.assign(list(assignment.values()))
            client.store_offsets(offsets=starts)  # committed later if the group is rebalancing now
            with suppress(KafkaException):
                client.commit(offsets=starts, asynchronous=False)  # the client's own commits never go back

    def _on_revoke(self, client: Consumer, partitions: list[TopicPartition]) -> None:
        """Call `before_revoking`, which may wait for running handlers, and forget the partitions."""
        # Also called for lost partitions, because neither callback reliably indicates the current owner.
        names = [(p.topic, p.partition) for p in partitions]
        if self._client not in (None, client):
            return  # a replaced client that took long to close

        if self.before_revoking is not None and client is self._client:
            with suppress(KafkaException):
                self.before_revoking(names)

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
        # Pausing empties a partition's queue, which may have held the error about its offset.
        for partition in partitions:
            if partition in self._stored:
                self._maybe_out_of_range.setdefault(partition, None)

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

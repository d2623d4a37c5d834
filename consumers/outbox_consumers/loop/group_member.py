"""Take part in a Kafka consumer group: fetch records, store offsets and track partition assignments.

Only one thread uses the Kafka client. The exception is closing the client, which happens in a
separate thread.

The client runs this module's callbacks inside `poll`, `consume` and `close`. The callbacks only set
attributes and never raise. If a callback raised, the client would lose the records that it had
already taken from its queue.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from threading import Thread
from typing import Any, Final, TypeAlias

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, TopicPartition

from outbox_connectors.clients.kafka_refusals import missing_acl
from outbox_consumers.errors import Failed, FencedConsumer, Unreachable
from outbox_consumers.loop.topic_listing import TopicListing, refused_client
from outbox_consumers.processes.counters import ConsumerCounters

log = logging.getLogger("outbox_consumers")

Partition: TypeAlias = tuple[str, int]

POLL_SECONDS: Final = 0.25  # how long a fetch waits for a record
OPEN_SECONDS: Final = 10.0
COMMIT_REQUEST_SECONDS: Final = 5.0
LEAVE_SECONDS: Final = 10.0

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
        """Record that an offset has been stored and is waiting to be committed."""
        if self._waiting_since is None:
            self._waiting_since = self._clock()

    def committed(self) -> None:
        """Record that no offset commit is pending."""
        self._waiting_since = None

    def stalled(self) -> bool:
        """Return whether stored offsets have remained uncommitted for longer than the limit."""
        return self._waiting_since is not None and self._clock() - self._waiting_since > self._limit


class GroupMember:
    """Wraps a Kafka consumer and tracks the partitions assigned to it.

    `open` joins the consumer group, and `close` leaves it.
    """

    def __init__(
        self,
        settings: dict[str, Any],
        topics: Sequence[str],
        counters: ConsumerCounters,
        commit_timeout: float = 45.0,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._without_timer = settings.get("group.protocol") == "consumer"
        self._watch = CommitWatch(commit_timeout if self._without_timer else math.inf, clock)
        self._paused_by_stall = False
        self._clock = clock
        self._request_at = 0.0
        self._topics = list(topics)
        self._where = f"Kafka at {settings.get('bootstrap.servers')}"
        self._counters = counters
        self._user_commit: Callable[..., None] | None = settings.get("on_commit")
        # Without a logger the client writes to stderr, in a format of its own.
        self._settings = {"logger": log} | settings | {"on_commit": self._committed}
        self._client: Consumer | None = None
        self._changed: list[Partition] = []
        self._paused: set[Partition] = set()
        self._paused_before: set[Partition] = set()  # every partition that was ever paused
        self._to_resume: set[Partition] = set()

    def open(self) -> None:
        """Join the group. Raises Unreachable when no broker answers, Failed for a missing topic."""
        self._check_topics()
        try:
            client = Consumer(self._settings)
        except (KafkaException, ValueError, TypeError, SystemError) as error:
            raise refused_client(error, self._where) from None
        try:
            client.subscribe(self._topics, self._assigned, self._revoked, self._revoked)
        except BaseException:
            client.close()
            raise
        self._client = client

    def fetch(self, limit: int, timeout: float) -> list[Message]:
        """Return up to `limit` records, waiting at most `timeout` seconds for the first.

        After the first record, it adds only those that the client has already received, and does not wait for
        more. Raises FencedConsumer or Unreachable for permanent errors.
        """
        client = self._required()
        self._pause_while_commits_stall(client)
        first = client.poll(timeout)
        self._resume_assigned()
        if first is None:
            return []
        before = len(self._changed)
        rest = client.consume(limit - 1, 0) if limit > 1 else []
        # consume() leaves out records of revoked partitions; the record of poll() has to be checked here.
        if len(self._changed) > before and partition_of(first) in self._changed[before:]:
            messages = rest
        else:
            messages = [first, *rest]
        if [message for message in messages if message.error() is not None]:
            messages = [message for message in messages if not self._failed(message)]
        return messages

    def changed_partitions(self) -> list[Partition]:
        """Return the partitions that were revoked or assigned since the last call."""
        changed, self._changed = self._changed, []
        return changed

    def store(self, messages: Iterable[Message]) -> None:
        """Mark records as processed, so that the Kafka client commits their offsets later.

        Pass only the last processed record of each partition.

        If this consumer has lost a partition, that partition's offset is not stored, and the `fenced`
        counter is incremented. The partition's new owner receives the events again and skips them as
        duplicates.
        """
        client = self._required()
        for message in messages:
            try:
                client.store_offsets(message)
                self._watch.stored()
            except KafkaException as error:
                if error.args[0].code() != KafkaError._STATE:
                    raise
                self._counters.fenced += 1

    def pause(self, wanted: Collection[Partition]) -> None:
        """Pause these partitions and resume all others. Resuming takes up to a second."""
        client = self._required()
        fresh = [p for p in wanted if p not in self._paused]
        over = [p for p in self._paused if p not in wanted]
        if fresh:
            client.pause([TopicPartition(*p) for p in fresh])
        if over:
            client.resume([TopicPartition(*p) for p in over])
        self._paused = set(wanted)
        self._paused_before |= self._paused

    def lag(self) -> dict[Partition, int]:
        """Return how many records of each assigned partition are not fetched yet. Sends no request.

        Uses the end offset reported by each partition's last fetch. Partitions that have not been fetched
        from yet are omitted.
        """
        client, behind = self._required(), {}
        for position in client.position(client.assignment()):
            _, end = client.get_watermark_offsets(position, cached=True)
            if position.offset >= 0 and end >= 0:
                behind[(position.topic, position.partition)] = max(0, end - position.offset)
        return behind

    def close(self) -> None:
        """Commit the stored offsets and leave the group. Waits up to LEAVE_SECONDS.

        If a broker does not answer, closing the Kafka client can hang:

        - With group.protocol=consumer, for 45 seconds (librdkafka 2.16).
        - With the classic protocol, forever if an offset commit is in flight (librdkafka#3740). That happened
          to 1 of 150 members whose broker was killed.

        The client is therefore closed in a background thread, which is abandoned after LEAVE_SECONDS. The
        group then removes this member when its session times out. Events whose offsets were not committed are
        redelivered, and the inbox detects them as duplicates.
        """
        if self._client is None:
            return
        client, self._client = self._client, None
        leaving = Thread(target=client.close, name="leave the group", daemon=True)
        leaving.start()
        leaving.join(LEAVE_SECONDS)
        if leaving.is_alive():
            log.warning("Kafka does not answer; this member leaves the group when its session times out")

    def _required(self) -> Consumer:
        if self._client is None:
            raise Failed("the consumer is not connected to Kafka")
        return self._client

    def _check_topics(self) -> None:
        known = TopicListing(self._settings, OPEN_SECONDS).names(self._topics)
        missing = [t for t in self._topics if not t.startswith("^") and t not in known]
        if missing:
            raise Failed(
                f"no such topic: {', '.join(missing)}",
                where=self._where,
                remedy="create it (outboxctl apply), or correct topics=[...]",
            )

    def _failed(self, message: Message) -> bool:
        error = message.error()
        if error is None:
            return False
        code = error.code()
        if code == KafkaError._FATAL or error.fatal():
            raise FencedConsumer(
                f"Kafka removed this member from the group: {error.str()}",
                remedy="check whether another process uses the same group.instance.id",
            )
        if code in _DENIED:
            raise self._denied(error, message.topic())
        if code == KafkaError._MAX_POLL_EXCEEDED:
            self._counters.evictions += 1
        if code != KafkaError._PARTITION_EOF:
            log.warning("Kafka: %s", error.str())
        return True

    def _denied(self, error: KafkaError, topic: str | None) -> Unreachable:
        if error.code() == KafkaError.GROUP_AUTHORIZATION_FAILED:
            return missing_acl("READ", f"group {self._settings['group.id']}", self._where)
        if error.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED:
            return missing_acl("READ", f"topic {topic or ', '.join(self._topics)}", self._where)
        return Unreachable(
            f"Kafka denies access: {error.str()}", where=self._where, remedy="check the login in kafka={...}"
        )

    def _assigned(self, _: object, partitions: list[TopicPartition]) -> None:
        # A partition that was paused when it was revoked is assigned paused (librdkafka), so it is resumed
        # once the client has finished assigning it.
        names = [(p.topic, p.partition) for p in partitions]
        self._changed.extend(names)
        self._to_resume.update(name for name in names if name in self._paused_before)
        log.info("assigned %s", names)

    def _revoked(self, _: object, partitions: list[TopicPartition]) -> None:
        # Also called for lost partitions, because neither callback reliably indicates the current owner.
        names = [(p.topic, p.partition) for p in partitions]
        self._changed.extend(names)
        self._counters.revoked += len(names)
        self._watch.committed()  # stored offsets are committed while revoking, or their partition is lost
        log.info("revoked %s", names)

    def _pause_while_commits_stall(self, client: Consumer) -> None:
        """Pause fetching while Kafka accepts no offset commits, and resume when it does again.

        When commits stall, the group may already have given this member's partitions to another one.
        """
        stalled = self._watch.stalled()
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
            names = [p for p in client.assignment() if (p.topic, p.partition) not in self._paused]
            client.resume(names)

    def _request_commit(self, client: Consumer) -> None:
        """Start an asynchronous offset commit to test whether this consumer is still in its group.

        The broker rejects the commit if another consumer has replaced this one. At most one commit is
        started every COMMIT_REQUEST_SECONDS.
        """
        if self._clock() < self._request_at:
            return
        self._request_at = self._clock() + COMMIT_REQUEST_SECONDS
        try:
            client.commit(asynchronous=True)
        except KafkaException as error:
            if error.args[0].code() == KafkaError._NO_OFFSET:
                self._watch.committed()  # nothing is left to commit

    def _resume_assigned(self) -> None:
        if self._to_resume:
            self._required().resume([TopicPartition(*p) for p in self._to_resume])
            self._paused -= self._to_resume
            self._to_resume.clear()

    def _committed(self, error: KafkaError | None, partitions: list[TopicPartition]) -> None:
        if error is None or error.code() == KafkaError._NO_OFFSET:
            self._watch.committed()
        else:
            self._counters.commit_errors += 1
            log.warning("Kafka refused an offset commit: %s", error.str())
        if self._user_commit is not None:
            self._user_commit(error, partitions)

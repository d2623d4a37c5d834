"""Read offsets with a Consumer, because the corresponding calls of AdminClient can crash the process.

Two bugs in librdkafka kill the process with SIGSEGV, which Python cannot catch. We saw them with 2.16.0, and
they are also in the source of 2.15.0.

1. AdminClient.list_offsets and delete_records have a race while a partition's leader is unknown. A background
   thread can free the request while the calling thread still uses it
   (rd_kafka_topic_partition_list_query_leaders_async_worker).

2. AdminClient.list_consumer_group_offsets crashes if the broker answers NOT_COORDINATOR or
   COORDINATOR_NOT_AVAILABLE, as a restarting broker does. librdkafka then accesses the client's own consumer
   group, which is a null pointer in an AdminClient (rd_kafka_handle_OffsetFetch).

A Consumer avoids both bugs: its calls wait for the answer in the calling thread, and it has a consumer group.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from functools import partial

from confluent_kafka import KafkaError, KafkaException, TopicPartition

from outbox_connectors.definition import Kafka
from outbox_connectors.errors import AccessDenied
from outbox_connectors.shared.kafka.committed_offsets import CommittedOffset
from outbox_connectors.shared.kafka.connection_watch import ConnectionWatch
from outbox_connectors.shared.kafka.watermarks import ask_leader
from outbox_pipeline.servers import time_limits
from outbox_pipeline.servers.answers import note_answer
from outbox_pipeline.servers.kafka import (
    AUTHORIZATION_ERRORS,
    UNREACHABLE_ERRORS,
    Result,
    await_login,
    is_forbidden,
    list_readable_topics,
    open_groupless_consumer,
    place,
    unreachable,
)

GONE = frozenset({KafkaError.UNKNOWN_TOPIC_OR_PART, KafkaError._UNKNOWN_TOPIC, KafkaError._UNKNOWN_PARTITION})

Partition = tuple[str, int]


class OffsetReader:
    """A Kafka client that looks up partition offsets and a consumer group's committed offsets.

    It never joins the group, fetches records or commits offsets. It is not thread-safe. Its connections
    close when it is garbage-collected.

    Each request times out after `time_limits.KAFKA_OFFSETS` seconds. If a partition has no leader, the
    request is retried for up to `time_limits.KAFKA_NEW_LEADER` seconds. Methods raise Unreachable if the
    broker does not answer or rejects the client. They raise KafkaException for any other error.
    """

    def __init__(self, kafka: Kafka, group: str, *, stable: bool = False) -> None:
        """Create the client, which connects on first use. Raises DefinitionError for an invalid property.

        With `stable`, the end of a partition is its last stable offset, where the oldest open transaction
        starts. Otherwise it is the end of the log.
        """
        self._servers = place(kafka)
        self._reasons: list[KafkaError] = []
        self._logs_in = kafka.client.get("security.protocol", "plaintext").lower() != "plaintext"
        self._is_connected = False  # its last request was answered
        settings = {
            "isolation.level": "read_committed" if stable else "read_uncommitted",
            "socket.timeout.ms": int(time_limits.KAFKA_OFFSETS * 1000),  # closes a silent connection
        }
        self._open_consumer = partial(open_groupless_consumer, kafka, group, settings, self._reasons)
        self._consumer = self._open_consumer()
        self._connection_watch = ConnectionWatch()

    def forget_reasons(self) -> None:
        """Discard recorded connection errors so they are not reported as the cause of a later failure.

        If the client is not connected and its latest error is an authentication failure, that error is kept,
        because a rejected OIDC secret is reported only every ten seconds.
        """
        self._collect_reasons()
        del self._reasons[:-1]
        if self._is_connected or all(reason.code() != KafkaError._AUTHENTICATION for reason in self._reasons):
            self._reasons.clear()

    def read_partitions(self, expected: Collection[str] = ()) -> dict[str, list[int]]:
        """Return every topic with its partitions.

        Raises AccessDenied if this user is not allowed to access a topic in `expected`.
        """
        return self._ask(
            lambda: list_readable_topics(self._consumer, expected, self._servers, time_limits.KAFKA_OFFSETS)
        )

    def is_forbidden(self, topic: str) -> bool:
        """Return whether Kafka denies this user all access to the topic."""
        return self._ask(lambda: is_forbidden(self._consumer, topic, time_limits.KAFKA_OFFSETS))

    def read_offsets(self, partitions: Iterable[Partition], where: int) -> dict[Partition, int]:
        """Return the start or end offset of each partition.

        `where` is OFFSET_BEGINNING, OFFSET_END, or a time in epoch milliseconds. For a time, the result is
        the offset of the first record since then, or a negative number if there is none. Sends one request to
        each partition leader.

        A deleted partition is usually omitted from the result, but may instead cause a KafkaException with
        one of the error codes in GONE.
        """
        # Kafka accepts these two constants in place of a timestamp (KIP-79).
        wanted = [TopicPartition(*partition, where) for partition in partitions]
        if not wanted:
            return {}
        answers = self._ask(
            lambda: _by_partition(self._consumer.offsets_for_times(wanted, timeout=time_limits.KAFKA_OFFSETS))
        )
        return {partition: answer.offset for partition, answer in answers.items()}

    def read_group_offsets(self, partitions: Iterable[Partition]) -> dict[Partition, int]:
        """Return the group's committed offsets, omitting partitions that have no committed offset."""
        return {partition: one.offset for partition, one in self.read_committed(partitions).items()}

    def read_committed(self, partitions: Iterable[Partition]) -> dict[Partition, CommittedOffset]:
        """Like `read_group_offsets`, but also return who has committed each offset."""
        wanted = [TopicPartition(*partition) for partition in partitions]
        if not wanted:
            return {}
        answers = self._ask(
            lambda: _by_partition(self._consumer.committed(wanted, timeout=time_limits.KAFKA_OFFSETS))
        )
        return {partition: CommittedOffset.of(one) for partition, one in answers.items() if one.offset >= 0}

    def _ask(self, call: Callable[[], Result]) -> Result:
        return ask_leader(partial(self._ask_once, call), time_limits.KAFKA_NEW_LEADER)

    def _ask_once(self, call: Callable[[], Result]) -> Result:
        """Send a request, and convert access and connection errors to AccessDenied and Unreachable."""
        if self._connection_watch.is_stuck(self._consumer):
            replaced, self._consumer = self._consumer, self._open_consumer()
            replaced.close()
        if self._logs_in and not self._is_connected:
            await_login(self._consumer, self._reasons, self._servers)

        try:
            answer = call()
        except KafkaException as error:
            self._collect_reasons()
            reason = error.args[0]
            if reason.code() in AUTHORIZATION_ERRORS:
                raise AccessDenied(
                    f"Kafka denies access: {reason.str()}",
                    where=str(self._servers),
                    remedy="grant this user DESCRIBE on the topics and the groups",
                ) from error
            if reason.code() in UNREACHABLE_ERRORS:
                self._is_connected = False
                raise unreachable(self._servers, self._reasons or [reason]) from error
            raise

        note_answer()
        self._connection_watch.reset()
        self._is_connected = True
        return answer

    def _collect_reasons(self) -> None:
        """Poll the Kafka client so that its error callback adds any pending errors to `_reasons`.

        This consumes no records, because the client has no assigned partitions.
        """
        while self._consumer.poll(0) is not None:
            pass


def _by_partition(answers: Iterable[TopicPartition]) -> dict[Partition, TopicPartition]:
    """Collect the answers, leaving out deleted partitions. Any other error raises KafkaException."""
    offsets = {}
    for answer in answers:
        if answer.error is None:
            offsets[answer.topic, answer.partition] = answer
        elif answer.error.code() not in GONE:
            raise KafkaException(answer.error)
    return offsets

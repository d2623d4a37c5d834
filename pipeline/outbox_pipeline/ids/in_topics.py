"""Read the ids of the records in every event topic of a pipeline, without a consumer group."""

from __future__ import annotations

import time
from binascii import unhexlify
from collections.abc import Callable, Container, Iterable, Iterator
from datetime import datetime
from typing import Any, Final, Self

from confluent_kafka import (
    OFFSET_BEGINNING,
    OFFSET_END,
    Consumer,
    KafkaError,
    KafkaException,
    Message,
    TopicPartition,
)

from outbox_connectors.clients.kafka_refusals import missing_acl
from outbox_connectors.clients.record_headers import Headers, read_headers
from outbox_connectors.clients.watermarks import watermarks
from outbox_connectors.definition import Definition
from outbox_connectors.profile import render_for_oldest
from outbox_connectors.record import HEADERS, time_text
from outbox_pipeline.ids.in_inbox import ExpectedEvents
from outbox_pipeline.ids.own_topics import OwnTopics
from outbox_pipeline.ids.record_id import HeaderNames, occurred_before, packed_id
from outbox_pipeline.ids.relay_names import relay_names
from outbox_pipeline.servers import time_limits, topic_reader
from outbox_pipeline.servers.kafka import (
    REFUSED_SETTINGS,
    await_login,
    client_settings,
    readable_topics,
    refused_settings,
    unreachable,
)
from outbox_pipeline.servers.outbox_shape import OutboxShape

BATCH: Final = 2000
# The client reconnects by itself, and it needs no ACL on its group, which it never joins.
_HARMLESS: Final = (KafkaError._ALL_BROKERS_DOWN, KafkaError.GROUP_AUTHORIZATION_FAILED)
_ID, _OCCURRED_AT = HEADERS.index("id"), HEADERS.index("occurred_at")


class Topics:
    """A context manager that reads event ids from all event topics of a pipeline.

    It does not join a consumer group or commit offsets. The optional arguments are:

    - `begin`: start reading at this Kafka timestamp.
    - `since`: skip events that occurred before this time, according to their headers.
    - `own`: a filter that excludes other applications' topics with similar names.
    - `expected`: collects the events that are read, so that an audit can look for them in an inbox later.
    """

    def __init__(
        self,
        definition: Definition,
        shape: OutboxShape,
        *,
        begin: datetime | None = None,
        since: datetime | None = None,
        own: OwnTopics | None = None,
        expected: ExpectedEvents | None = None,
    ) -> None:
        self._own, self._expected = own, expected
        self._assigned = False
        self._servers = f"Kafka at {definition.kafka.client.get('bootstrap.servers', '')}"
        self._since = b"" if since is None else time_text(since).encode()
        self._names = HeaderNames.of(render_for_oldest(definition), shape)
        self._contract = shape.is_ours  # whether records are expected to have the standard headers
        self._reasons: list[KafkaError] = []
        settings: dict[str, Any] = {
            **client_settings(definition.kafka),
            "group.id": f"outboxctl-audit-{definition.pipeline}",
            "allow.auto.create.topics": False,
            "enable.auto.commit": False,
            "enable.partition.eof": True,
            "isolation.level": "read_committed",
            "auto.offset.reset": "earliest",
            "fetch.queue.backoff.ms": 10,
            "queued.max.messages.kbytes": 32_768,
            "queued.min.messages": 20_000,
            "log_level": 2,
            "error_cb": self._reasons.append,
        }
        try:
            self._consumer = Consumer(settings)
        except REFUSED_SETTINGS as error:
            raise refused_settings(error) from error
        self._definition, self._begin = definition, begin
        self._next: dict[tuple[str, int], int] = {}  # the next offset to read
        self._ends: dict[tuple[str, int], int] = {}  # where each partition ended when it was assigned
        self._ended: set[tuple[str | None, int | None]] = set()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connections."""
        self._consumer.close()

    def _event_topics(self, names: Iterable[str]) -> set[str]:
        pattern = topic_reader.topic_pattern(self._definition.kafka.topic)
        matching = set(filter(pattern.fullmatch, names)) - internal_topics(self._definition)
        again, self._assigned = self._assigned, True
        return matching if self._own is None else self._own.among(matching, again=again)

    def _assign(self) -> None:
        """Assign every partition of every topic, at the next offset to read."""
        named = [spec.name for spec in self._definition.kafka.aggregates.values()]
        if not self._next:
            await_login(self._consumer, self._reasons, self._servers)
        try:
            known = [TopicPartition(*at) for at in self._next]
            for part in self._consumer.position(known) if known else []:
                if part.offset >= 0:
                    self._next[part.topic, part.partition] = part.offset
            found = readable_topics(self._consumer, named, self._servers, time_limits.ID_READER_METADATA)
            start = OFFSET_BEGINNING if self._begin is None else int(self._begin.timestamp() * 1000)
            fresh = [
                TopicPartition(name, number, start)
                for name in self._event_topics(found)
                for number in found[name]
                if (name, number) not in self._next
            ]
            if self._begin is not None and fresh:
                # For a partition without a newer record, Kafka returns its end.
                fresh = self._consumer.offsets_for_times(fresh, timeout=time_limits.ID_READER_METADATA)
            self._next |= {(part.topic, part.partition): part.offset for part in fresh}
            # Kafka accepts OFFSET_END in place of a time (KIP-79).
            asked = [TopicPartition(*at, OFFSET_END) for at in self._next]
            ends = (
                self._consumer.offsets_for_times(asked, timeout=time_limits.ID_READER_METADATA)
                if asked
                else []
            )
        except KafkaException as error:
            if not self._next:
                self._consumer.poll(0)  # runs the error callback
            raise unreachable(self._servers, self._reasons or [error.args[0]]) from error
        self._ends = {(part.topic, part.partition): part.offset for part in ends if part.error is None}
        self._ended.clear()
        # After a new assignment, the end of a partition is reported again, even without a new record.
        self._consumer.assign([TopicPartition(*at, offset) for at, offset in self._next.items()])

    def to_the_end(self, *, clock: Callable[[], float] = time.monotonic) -> Iterator[list[bytes]]:
        """Yield batches of event ids until every partition has been read at least to its current end.

        A later call resumes where this call stopped and includes newly created topics. The call finishes even
        if new records keep arriving.

        Raises Unreachable if Kafka fails or sends nothing for time_limits.ID_READER_SILENCE seconds.
        """
        self._assign()
        last_answer = clock()
        while len(self._ended) < len(self._next):
            messages = self._take(0.2)
            yield self._noted_ids(messages)
            self._compare_positions()
            if messages:
                last_answer = clock()
            elif clock() - last_answer > time_limits.ID_READER_SILENCE:
                raise unreachable(self._servers, self._reasons)

    def _compare_positions(self) -> None:
        """Mark each partition as finished once it reaches the end offset recorded when it was assigned."""
        left = [TopicPartition(*at) for at in self._ends if at not in self._ended]
        for part in self._consumer.position(left) if left else []:
            if part.offset >= self._ends[part.topic, part.partition]:
                self._ended.add((part.topic, part.partition))

    def trimmed(self) -> bool:
        """Return whether Kafka has deleted old records from any partition of these topics.

        Raises Unreachable if Kafka cannot be queried.
        """
        self._assign()
        try:
            for at in self._next:
                low, _ = watermarks(self._consumer, *at, time_limits.ID_READER_METADATA)
                if low > 0:
                    return True
        except KafkaException as error:
            raise unreachable(self._servers, self._reasons or [error.args[0]]) from error
        return False

    def more(self, seconds: float, awaited: Container[bytes] = ()) -> list[bytes]:
        """Wait up to `seconds` for the next batch of Kafka records, and return their event ids.

        An audit calls this method while it waits for late events, and passes their ids as `awaited`.

        The audit may also check a consumer's inbox. In that case, the constructor's `expected` argument
        collects the events that the inbox must contain. Each awaited event is added to it on arrival.
        """
        return self._noted_ids(self._take(seconds), awaited)

    def _take(self, seconds: float) -> list[Message]:
        first = self._consumer.poll(seconds)
        # consume() would wait for the full number; with time-out 0 it returns what has been fetched already.
        return [] if first is None else [first, *self._consumer.consume(BATCH, 0)]

    def _noted_ids(self, messages: list[Message], only: Container[bytes] | None = None) -> list[bytes]:
        if self._expected is None:
            return self._ids(messages)
        records = [(message, one) for message in messages for one in self._ids([message])]
        self._expected.add([record for record in records if only is None or record[1] in only])
        return [one for _, one in records]

    def _ids(self, messages: list[Message]) -> list[bytes]:
        """Return the event ids in the Kafka records `messages`, skipping records that have no id.

        If this object was created with a `since` time, events that occurred earlier are also skipped.
        """
        found: list[bytes] = []
        since, take, contract = self._since, found.append, self._contract
        for message in messages:
            headers: Any = read_headers(message)
            # The fast path for standard records is inlined: a function call would make it a third slower.
            try:
                if not contract:
                    raise LookupError
                name, value = headers[_ID]
                packed = value.replace(b"-", b"")
                if name == "id" and len(packed) == 32:
                    if not since:
                        take(unhexlify(packed))
                        continue
                    moment, at = headers[_OCCURRED_AT]
                    if moment == "occurred_at":
                        if at >= since:
                            take(unhexlify(packed))
                            continue
                        if at[:1] != b'"':
                            continue
            except (TypeError, ValueError, AttributeError, LookupError):
                pass  # other or no headers: the end of a partition, an error, a record of another producer
            found += self._unusual(message, headers)
        return found

    def _unusual(self, message: Message, headers: Headers | None) -> list[bytes]:
        """Extract the event id from a Kafka record whose headers do not have the usual layout.

        Returns a list that contains the id, or an empty list in these cases:

        - The record has no event id.
        - The event is older than the `since` time that was passed to the constructor.
        - `message` is an error or an end-of-partition notice. It is passed to `_check`, which may raise.
        """
        if message.error() is not None:
            self._check(message)
            return []
        one = packed_id(headers or [], self._names)
        if one is None or (self._since and occurred_before(headers or [], self._names, self._since)):
            return []
        return [one]

    def _check(self, message: Message) -> None:
        error = message.error()
        if error is None:
            return
        if error.code() == KafkaError._PARTITION_EOF:
            self._ended.add((message.topic(), message.partition()))
        elif error.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED:
            raise missing_acl("READ", f"topic {message.topic()}", self._servers)
        elif not error.retriable() and error.code() not in _HARMLESS:
            raise unreachable(self._servers, [error])


def internal_topics(definition: Definition) -> set[str]:
    """Return the names of the topics of heartbeats and logical messages, and the relay progress topic.

    These topics hold no events, even if their names match the `kafka.topic` template.
    """
    shards = definition.whole.shards
    messages = {f"{shard.topic_prefix}.message" for shard in shards}  # an adopted connector may write it
    return messages | {shard.heartbeat_topic for shard in shards} | {relay_names(definition).progress_topic}

"""Find Kafka transactions that have stayed open for longer than their timeout allows.

A `read_committed` consumer reads a partition only up to its last stable offset, where the oldest open
transaction starts. The broker aborts a transaction after its timeout. However, Kafka 4.3 and 4.4 can lose
track of a transaction during a restart (KAFKA-20734). A transaction that the broker has lost track of stays
open and blocks the consumers.

librdkafka cannot describe transactions. A transaction's age is therefore estimated from record timestamps,
and its timeout is inferred from the producer that wrote its first record.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

import psycopg
from confluent_kafka import OFFSET_END, KafkaException, Message, TopicPartition
from confluent_kafka.admin import ConfigResource, ResourceType

from outbox_connectors.connector.profile import render_for_oldest
from outbox_connectors.definition import Definition, RowPolicy
from outbox_connectors.errors import AccessDenied, OutboxError
from outbox_connectors.findings import Detail, Finding, NextStep, Severity
from outbox_connectors.shared.kafka.record_headers import read_headers
from outbox_connectors.shared.text import shell
from outbox_connectors.shared.text.formatting import count, duration
from outbox_connectors.shared.text.shell import Command
from outbox_pipeline.servers import postgres, time_limits
from outbox_pipeline.servers.kafka import (
    TO_THE_END,
    ClientPool,
    PerCluster,
    open_administrator,
    open_groupless_consumer,
)
from outbox_pipeline.servers.kafka.offset_reader import OffsetReader, Partition
from outbox_pipeline.servers.kafka.topic_reader import topic_pattern
from outbox_pipeline.servers.postgres import outbox_shape
from outbox_pipeline.servers.postgres.outbox_shape import HeaderNames
from outbox_pipeline.servers.postgres.positions import RECOVER
from outbox_pipeline.servers.postgres.shell_commands import CommandTarget
from outbox_pipeline.servers.state.relay_names import relay_names

CODE: Final = "transaction_hanging"
# A broker looks for expired transactions every 10 s, and not before it has been running for that long
# (transaction.abort.timed.out.transaction.cleanup.interval.ms). An overdue transaction is therefore reported
# only after it has been observed for longer. This also protects a busy producer that backdates its records.
OBSERVED_SECONDS: Final = 15.0
POLL_SECONDS: Final = 1.0
CONNECT_TIMEOUT_SECONDS: Final = 60.0  # the default transaction.timeout.ms of a Java producer
MAX_TIMEOUT_SECONDS: Final = 900.0  # the default transaction.max.timeout.ms of a broker
_READ_SECONDS: Final = 1.0
_CLIENT_NAME: Final = "outboxctl-transactions"
# Connect's REST API does not name the workers' offset.storage.topic, so this matches the usual names.
_CONNECT_OFFSETS: Final = re.compile(r"connect.*offset", re.IGNORECASE)
_STABLE_READERS = PerCluster(ClientPool[OffsetReader])


@dataclass(frozen=True, slots=True)
class OverdueTransaction:
    """A transaction that is open past its timeout. It is considered hanging if it is not aborted soon."""

    topic: str
    partition: int
    offset: int  # the last stable offset, at which the transaction starts
    end: int  # of the partition
    timeout_seconds: float
    is_only_copy: bool = False  # the outbox cannot replace its records

    @property
    def place(self) -> str:
        """A key that identifies the transaction across samples."""
        return f"{self.topic}/{self.partition}@{self.offset}"


class _Origin(NamedTuple):
    timeout_seconds: float
    is_only_copy: bool


class TransactionFinder:
    """Finds the overdue transactions that block a pipeline. Changes nothing. Not thread-safe."""

    def __init__(self, definition: Definition) -> None:
        self._definition = definition
        self._stable_readers = _STABLE_READERS.of(definition.kafka)
        self._origins: dict[tuple[Partition, int], _Origin] = {}

    def is_event_topic(self, name: str) -> bool:
        """Return whether a topic is one of the pipeline's event topics.

        Matching `kafka.topic` is enough, unless `only_aggregates` is set or the template matches every
        topic. In those cases, the topic must be listed in `kafka.aggregates`.
        """
        kafka = self._definition.kafka
        if kafka.only_aggregates or kafka.topic == "{aggregate_type}":
            return any(spec.name == name for spec in kafka.aggregates.values())
        return topic_pattern(kafka.topic).fullmatch(name) is not None

    def find_overdue(
        self, reader: OffsetReader, ends: Mapping[Partition, int], cluster: Mapping[str, Sequence[int]]
    ) -> tuple[OverdueTransaction, ...]:
        """Return the oldest transaction of each partition, if it is overdue.

        `ends` holds the end offsets of the event topics. `cluster` holds the partitions of all topics.
        Connect's offset topics are checked too, because the connector reads them.

        If no transaction is open, this takes at most two requests. Raises Unreachable or KafkaException if a
        request fails.
        """
        ends = {partition: end for partition, end in ends.items() if self.is_event_topic(partition[0])}
        ends |= reader.read_offsets(self._internal_partitions(cluster), OFFSET_END)
        try:
            stable_offsets = self._read_stable_offsets(ends)
        except KafkaException:  # a client that knew a deleted topic may not find the new one of that name
            self._stable_readers.clear()
            stable_offsets = self._read_stable_offsets(ends)

        starts = {partition: start for partition, start in stable_offsets.items() if start < ends[partition]}
        self._origins = {key: origin for key, origin in self._origins.items() if key in starts.items()}

        overdue = []
        # No known publisher has a shorter timeout than a connector, so younger records need not be read.
        for partition in sorted(_older_than(reader, starts, CONNECT_TIMEOUT_SECONDS)):
            start, end = starts[partition], ends[partition]
            timeout_seconds, is_only_copy = self._origin_of(partition, start)
            if _older_than(reader, {partition: start}, timeout_seconds):
                overdue.append(OverdueTransaction(*partition, start, end, timeout_seconds, is_only_copy))
        return tuple(overdue)

    def _read_stable_offsets(self, partitions: Collection[Partition]) -> dict[Partition, int]:
        # By default, librdkafka waits up to 10 s before it reconnects, and a watch would report an outage.
        kafka = self._definition.kafka
        kafka = replace(kafka, client={"reconnect.backoff.max.ms": "1000", **kafka.client})
        with self._stable_readers.borrow(lambda: OffsetReader(kafka, _CLIENT_NAME, stable=True)) as reader:
            reader.forget_reasons()
            return reader.read_offsets(partitions, OFFSET_END)

    def _internal_partitions(self, cluster: Mapping[str, Sequence[int]]) -> list[Partition]:
        """Return the partitions to which the connector's transactions write its offsets."""
        names = filter(_CONNECT_OFFSETS.search, cluster) if self._definition.connect.exactly_once else ()
        return [(name, number) for name in names for number in cluster[name]]

    def _origin_of(self, partition: Partition, start: int) -> _Origin:
        """Determine which producer opened a transaction. A failed lookup is not cached."""
        if (partition, start) not in self._origins:
            with suppress(OutboxError, psycopg.Error):
                if record := _read_record(self._definition, partition, start):
                    self._origins[partition, start] = _read_origin(self._definition, record)
        return self._origins.get((partition, start), _Origin(MAX_TIMEOUT_SECONDS, is_only_copy=True))


def _older_than(reader: OffsetReader, starts: Mapping[Partition, int], seconds: float) -> list[Partition]:
    """Return the partitions in which every record up to the transaction's start is older than `seconds`.

    The markers of earlier transactions count as records here. They carry the broker's timestamp.
    """
    first_young = reader.read_offsets(starts, int((time.time() - seconds) * 1000))
    return [partition for partition, offset in first_young.items() if not 0 <= offset <= starts[partition]]


def _read_record(definition: Definition, partition: Partition, offset: int) -> Message | None:
    """Read a record that may be uncommitted. Returns None if it is unreadable, for example without an ACL."""
    settings = {**TO_THE_END, "isolation.level": "read_uncommitted"}
    with closing(open_groupless_consumer(definition.kafka, _CLIENT_NAME, settings)) as consumer:
        consumer.assign([TopicPartition(*partition, offset)])
        deadline = time.monotonic() + _READ_SECONDS
        while time.monotonic() < deadline:
            if (record := consumer.poll(0.05)) is not None and record.error() is None:
                return record
    return None


def _read_origin(definition: Definition, record: Message) -> _Origin:
    """Decide whether the connector or another producer wrote a record. Queries PostgreSQL."""
    # All source connectors of a cluster write to this topic, and a transaction of one blocks all of them.
    if _is_connect_offset(record):
        return _Origin(CONNECT_TIMEOUT_SECONDS, is_only_copy=False)

    with postgres.connect_as_admin(definition, _CLIENT_NAME, only_look=True) as conn:
        shape = outbox_shape.read(conn, definition.outbox)
        header_names = HeaderNames.of(render_for_oldest(definition), shape)
        event_id = outbox_shape.header_id_text(read_headers(record) or [], header_names)

        asked = {"ids": [event_id.decode(errors="replace")] if event_id else []}
        names = relay_names(definition)
        for table in (names.outbox, names.history):  # a switch to the relay may have moved the row
            with suppress(psycopg.ProgrammingError):  # the table is missing, or this role may not read it
                if conn.execute(shape.statement("ids_find", table=names.qualified(table)), asked).fetchone():
                    return _Origin(CONNECT_TIMEOUT_SECONDS, definition.outbox.rows is RowPolicy.DELETED)
    return _Origin(_read_max_timeout(definition), is_only_copy=True)


def _is_connect_offset(record: Message) -> bool:
    return bool(_CONNECT_OFFSETS.search(record.topic() or "")) and (record.key() or b"").startswith(b'["')


def _read_max_timeout(definition: Definition) -> float:
    """Return a broker's transaction.max.timeout.ms in seconds, or the default if it cannot be read."""
    admin, seconds = open_administrator(definition.kafka), time_limits.KAFKA_OFFSETS
    with suppress(AccessDenied, KafkaException):
        resource = ConfigResource(ResourceType.BROKER, str(min(admin.read_metadata(seconds).brokers)))
        config = admin.wait(admin.client.describe_configs([resource])[resource], seconds)
        if setting := config.get("transaction.max.timeout.ms"):
            return int(setting.value) / 1000
    return MAX_TIMEOUT_SECONDS


def find_hanging(definition: Definition, on_progress: Callable[[str], None]) -> Finding | None:
    """Return a finding about the hanging transactions of a pipeline, if there are any. Changes nothing.

    If a transaction is overdue, this waits up to OBSERVED_SECONDS for it to complete. Raises Unreachable or
    KafkaException if a request fails.
    """
    finder, reader = TransactionFinder(definition), OffsetReader(definition.kafka, _CLIENT_NAME)
    cluster = reader.read_partitions()
    names = filter(finder.is_event_topic, cluster)
    ends = reader.read_offsets([(name, number) for name in names for number in cluster[name]], OFFSET_END)

    hanging: Collection[OverdueTransaction] | None = None
    for _ in time_limits.poll(OBSERVED_SECONDS, POLL_SECONDS, "an overdue Kafka transaction", on_progress):
        overdue = finder.find_overdue(reader, ends, cluster)
        places = {transaction.place for transaction in hanging or overdue}
        hanging = [transaction for transaction in overdue if transaction.place in places]
        if not hanging:
            return None

    finding = finding_of(hanging or (), definition.kafka.client.get("bootstrap.servers", ""))
    return replace(finding, next_step=CommandTarget.of(definition).address(finding.next_step))


def finding_of(hanging: Collection[OverdueTransaction], servers: str) -> Finding:
    """Describe hanging transactions, with the step that unblocks their partitions."""
    first, *others = hanging
    cause = (
        f"a Kafka transaction at offset {first.offset} (topic {first.topic}, partition {first.partition}) is "
        f"still open after its timeout of {duration(first.timeout_seconds)}"
    )
    explanation = ("Consumers that read committed records cannot get past it",)
    details = (Detail("also in", count(len(others), "other partition")),) if others else ()
    evidence = {
        "partitions": [
            {"topic": one.topic, "partition": one.partition, "offset": one.offset, "end": one.end}
            for one in hanging
        ]
    }
    return Finding(
        cause,
        _step(hanging, servers),
        explanation=explanation,
        code=CODE,
        severity=Severity.CRITICAL,
        evidence=evidence,
        details=details,
    )


def _step(hanging: Collection[OverdueTransaction], servers: str) -> NextStep:
    advice = (
        "as Kafka's administrator, abort the transactions that the broker has lost track of, then republish "
        "their events from the outbox. On a secured cluster, add --command-config FILE after each address"
    )
    saves = [_save_command(transaction, servers) for transaction in hanging if transaction.is_only_copy]
    if saves:
        advice += (
            ". Aborting discards some records that cannot be republished from the outbox, so the commands "
            "first save the records to a file. The original producer must resend those records"
        )
    aborts = [_abort_command(transaction, servers) for transaction in hanging]
    return NextStep(advice, (*saves, *aborts, RECOVER))


def _save_command(transaction: OverdueTransaction, servers: str) -> Command:
    """Return the command that appends the blocked records to a file.

    The console consumer exits 0 after an error, so grep makes the command fail if no record was read.
    """
    return shell.command(
        "kafka-console-consumer.sh --bootstrap-server {} --topic {} --partition {} --offset {} "
        "--max-messages {} --timeout-ms 5000 --isolation-level read_uncommitted "
        "--property print.key=true --property print.offset=true --property print.headers=true "
        "| tee -a {} | grep -a -c ^Offset:",
        servers,
        transaction.topic,
        transaction.partition,
        transaction.offset,
        transaction.end - transaction.offset,
        f"{transaction.topic}-{transaction.partition}.records",
    )


def _abort_command(transaction: OverdueTransaction, servers: str) -> Command:
    """Return a command that aborts the hanging transactions before the partition's current end offset.

    A partition can have one hanging transaction per producer, and only kafka-transactions.sh can list them.
    In its output, the first column is the topic and the sixth is the start offset.
    """
    place = ["--topic", transaction.topic, "--partition", transaction.partition]
    return shell.command(
        "kafka-transactions.sh --bootstrap-server {} find-hanging {} --max-transaction-timeout 0 | awk {} "
        "| xargs -r -n 1 kafka-transactions.sh --bootstrap-server {} abort {} --start-offset",
        servers,
        place,
        f'$1 == "{transaction.topic}" && $6 < {transaction.end} {{ print $6 }}',
        servers,
        place,
    )

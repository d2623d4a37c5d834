"""Take a sample of a pipeline: PostgreSQL, Connect and Kafka in parallel, each with its own time-out."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable
from concurrent.futures import Future
from concurrent.futures import TimeoutError as TookTooLong
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from types import TracebackType
from typing import Protocol, Self, TypedDict, TypeVar

import psycopg
from confluent_kafka import KafkaException
from psycopg.rows import TupleRow

from outbox_connectors.connector import drift, ownership, profile
from outbox_connectors.definition import Connect, Definition
from outbox_connectors.errors import AccessDenied, LoginFailed, OutboxError, Refused
from outbox_connectors.shared.service import background_thread
from outbox_connectors.shared.text.masking import shown
from outbox_pipeline.connect import registration
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.connect.transport import NotKafkaConnect
from outbox_pipeline.servers import postgres, shard_layout, slots, time_limits
from outbox_pipeline.servers.destination import DestinationSample, destination_of
from outbox_pipeline.servers.expired_records import Expiries, ExpiryMemory
from outbox_pipeline.servers.shell_commands import CommandTarget
from outbox_pipeline.watch.sources.kafka import KafkaSource
from outbox_pipeline.watch.sources.postgres import PostgresSource, TablesSource, WebhooksSource
from outbox_pipeline.watch.sources.reconciliation import ReconciliationSource
from outbox_pipeline.watch.sources.sample import (
    ConnectSample,
    KafkaSample,
    PostgresSample,
    Sample,
    TaskSample,
    WatchedNames,
    WebhooksSample,
)
from outbox_pipeline.watch.verdict import Unseen

RECONCILIATION_SECONDS = 3.0  # a step that takes longer goes on, and the sample gets the previous result
EXPIRIES_SECONDS = 2.0
LONGEST_SECONDS = 10.0  # for a whole sample; a source that takes longer counts as unseen
APPLICATION_NAME = "outboxctl watch sample"
ANY_MAJOR = 18  # any PostgreSQL version will do: the safety-related properties are the same for all
TICKER_NAME = slots.TICKER_APPLICATION
ANSWERED = (LoginFailed, AccessDenied, NotKafkaConnect)  # the server answered, but gave no sample

Seen = TypeVar("Seen", covariant=True)


class ConnectSource:
    """Samples a connector through the Kafka Connect REST API. Not thread-safe."""

    def __init__(self, connect: Connect) -> None:
        self._client = ConnectClient(
            connect, timeout=time_limits.SAMPLE_ANSWER, patience=time_limits.SAMPLE_REBALANCE
        )
        self._name = connect.connector

    def look(self) -> ConnectSample:
        """Read the connector's status, stored offset and configuration. Raises Unreachable or Failed."""
        status = self._client.status(self._name)
        if status is None:
            return ConnectSample(state=None)
        offset = self._client.offsets(self._name)
        config = self._client.config(self._name)
        return ConnectSample(
            state=status.state,
            worker=status.worker_id,
            tasks=tuple(
                TaskSample(task.id, task.state, task.trace_line, task.worker_id, task.exceptions)
                for task in status.tasks
            ),
            trace_line=status.trace_line,
            exceptions=status.exceptions,
            offset_lsn=offset.resume_at if offset else None,
            offset_type=offset.message_type if offset else None,
            offset_unreadable=offset is not None and offset.resume_at is None,
            config=None if config is None else {key: shown(key, text) for key, text in config.items()},
            incremental_snapshot=offset is not None and offset.incremental_snapshot,
        )

    def close(self) -> None:
        self._client.close()


@dataclass(frozen=True, slots=True)
class Deadline:
    """The deadline for a sample: `at` is a time.monotonic() value, and `seconds` is the total time limit."""

    at: float
    seconds: float


class Drifted(TypedDict, total=False):
    """The `Sample` fields that describe how the live connector differs from its definition."""

    drift: tuple[drift.Drift, ...]
    drift_guarded: bool


class SampleSource(Protocol[Seen]):
    """A server that samples are taken from."""

    def look(self) -> Seen: ...

    def close(self) -> None: ...


def names_of(definition: Definition) -> WatchedNames:
    """Extract the names of the pipeline's slot, connector, topics and other objects from its definition."""
    names = WatchedNames(
        pipeline=definition.pipeline,
        database=definition.postgres.database,
        slot=definition.postgres.slot,
        publication=definition.postgres.publication,
        table="",
        connector=definition.connect.connector,
        connector_user="",
        groups=definition.watch.groups,
        ticker=TICKER_NAME if definition.watch.ticker is not None else "",
        failover=definition.postgres.failover,
        destination=destination_of(definition).names(),
        shard=definition.shard,
        target=CommandTarget.of(definition),
    )
    if definition.ownership.has_outbox:
        names = replace(names, table=str(definition.outbox.table), key_column=shard_layout.key_of(definition))
    if not definition.has_kafka:
        return names
    return replace(
        names,
        connector_user=definition.postgres.connector.user,
        sets_password=bool(definition.postgres.connector.role_password),
        topics=tuple(spec.name for spec in definition.kafka.aggregates.values()),
        kafka_servers=definition.kafka.client.get("bootstrap.servers", ""),
    )


def free_bytes(free_from: str) -> int | None:
    """Return the free disk space for WAL in bytes, or None if it is unknown.

    `free_from` is either a path on the WAL file system or a literal number of bytes.
    """
    if free_from.isdecimal():
        return int(free_from)
    if free_from in ("", "unknown"):
        return None
    try:
        return shutil.disk_usage(free_from).free
    except OSError:
        return None


class Sampler:
    """Samples a pipeline's servers, keeping the connections open until `close` is called.

    Only one sample can be taken at a time. If a server fails, `take` does not raise, but puts an `Unseen`
    with the reason in the sample. `take` returns within LONGEST_SECONDS.
    """

    def __init__(
        self,
        names: WatchedNames,
        postgres_source: SampleSource[PostgresSample] | None,
        connect_source: SampleSource[ConnectSample] | None,
        kafka_source: SampleSource[KafkaSample] | None,
        *,
        destination: SampleSource[DestinationSample] | None = None,
        disk_free_from: str = "unknown",
        definition: Definition | None = None,
        reconciliation: ReconciliationSource | None = None,
        webhooks: SampleSource[WebhooksSample] | None = None,
        expiries: ExpiryMemory | None = None,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._names = names
        self._postgres, self._connect, self._kafka = postgres_source, connect_source, kafka_source
        self._destination = destination
        self._webhooks = webhooks
        self._expiries = expiries
        self._disk = disk_free_from
        self._definition = definition  # what the live connector is compared with
        self._clock = clock
        self.reconciliation = reconciliation
        self._running: dict[str, Future[object]] = {}
        self._postgres_seen = False

    @classmethod
    def of(
        cls,
        definition: Definition,
        reconciliation: ReconciliationSource | None = None,
        *,
        only_postgres: bool = False,
        store: bool = True,
    ) -> Self:
        """Create a sampler for the servers of a definition. It connects when the first sample is taken.

        `reconciliation` belongs to the whole pipeline, and the caller closes it. With `store=False`, records
        that expired unread are not remembered.
        """
        names = names_of(definition)

        def connect() -> psycopg.Connection[TupleRow]:
            return postgres.connect(
                definition.postgres.admin, application_name=APPLICATION_NAME, dbname=names.database
            )

        if not definition.ownership.has_outbox:
            of_connect = ConnectSource(definition.connect) if names.connector and not only_postgres else None
            of_kafka = KafkaSource(definition.kafka, ()) if of_connect and definition.kafka.client else None
            return cls(names, TablesSource(connect, definition.connect.config), of_connect, of_kafka)
        outbox, of_connect, of_kafka, expiries = definition.outbox, None, None, None
        if definition.has_kafka and not only_postgres:
            of_connect = ConnectSource(definition.connect)
            of_kafka = KafkaSource(definition.kafka, names.groups, heartbeat_topic=definition.heartbeat_topic)
            expiries = ExpiryMemory(definition, store=store) if names.groups else None
        return cls(
            names,
            PostgresSource(connect, names, outbox.table, outbox.columns, outbox.owner),
            of_connect,
            of_kafka,
            destination=None if only_postgres else destination_of(definition).source(),
            disk_free_from=definition.watch.disk_free_from,
            definition=definition,
            reconciliation=reconciliation,
            webhooks=WebhooksSource(definition) if definition.watch.webhooks.inbox else None,
            expiries=expiries,
        )

    def take(
        self, canary_seconds: float | None = None, *, longest_seconds: float = LONGEST_SECONDS
    ) -> Sample:
        """Sample all servers in parallel, waiting at most `longest_seconds`.

        A server that takes longer is recorded as `Unseen`. Its request continues in a daemon thread, which
        does not block process exit.

        Raises Refused if the first connection to PostgreSQL goes through a pooler. A pooler detected on a
        later connection is recorded as `Unseen` instead.
        """
        at = self._clock()
        deadline = Deadline(time.monotonic() + longest_seconds, longest_seconds)
        if self.reconciliation is not None:
            self.reconciliation.begin()
        asked = {
            "postgres": self._ask("postgres", self._postgres),
            "connect": self._ask("connect", self._connect),
            "kafka": self._ask("kafka", self._kafka),
            "destination": self._ask("destination", self._destination),
            "webhooks": self._ask("webhooks", self._webhooks),
        }
        connect = _seen("connect", asked["connect"], deadline, ConnectSample)
        seen = _seen(
            "postgres", asked["postgres"], deadline, PostgresSample, may_refuse=not self._postgres_seen
        )
        if self._offset_seems_behind(connect, seen):
            connect = _seen("connect", self._ask("connect", self._connect), deadline, ConnectSample)
        kafka = _seen("kafka", asked["kafka"], deadline, KafkaSample)
        self._postgres_seen = self._postgres_seen or isinstance(seen, PostgresSample)
        sample = Sample(
            at=at,
            names=self._names,
            postgres=seen,
            connect=connect,
            kafka=self._own_topics(kafka),
            destination=_seen(
                self._names.destination.name, asked["destination"], deadline, DestinationSample
            ),
            disk_free_bytes=free_bytes(self._disk),
            canary_seconds=canary_seconds,
            no_tick=self._why_no_tick(connect, kafka),
            lost_heartbeat_table=self._lost_heartbeat_table(seen, connect),
            foreign=self._why_foreign(connect),
            expiries=self._note_expiries(seen, self._own_topics(kafka)),
            **self._drift(connect, seen),
        )
        if self.reconciliation is not None:
            left = min(RECONCILIATION_SECONDS, deadline.at - time.monotonic())
            sample = replace(sample, standing=self.reconciliation.result(left))
        return replace(sample, webhooks=_seen("webhooks", asked["webhooks"], deadline, WebhooksSample))

    def _offset_seems_behind(
        self, connect: ConnectSample | Unseen | None, seen: PostgresSample | Unseen | None
    ) -> bool:
        """Return whether the stored offset is lower than the slot's `restart_lsn`.

        This can be a false alarm: the servers are sampled in parallel, so the slot may have advanced after
        the offset was read. The caller therefore reads the offset again.
        """
        offset = connect.offset_lsn if isinstance(connect, ConnectSample) else None
        if offset is None or not isinstance(seen, PostgresSample):
            return False
        return any(one.name == self._names.slot and (one.restart_lsn or 0) > offset for one in seen.slots)

    def _own_topics(self, kafka: KafkaSample | Unseen | None) -> KafkaSample | Unseen | None:
        """With kafka.only_aggregates, drop the end offsets of topics that the definition does not list."""
        if not (
            isinstance(kafka, KafkaSample) and self._definition and self._definition.kafka.only_aggregates
        ):
            return kafka
        return replace(kafka, ends={at: end for at, end in kafka.ends.items() if at[0] in self._names.topics})

    @property
    def login_seconds(self) -> float:
        """The extra seconds that the first sample needs for logging in to Kafka with OAuth (`oauth_cb`).

        Each Kafka client waits one second for its first token (confluent-kafka 2.16). The sampler has one
        client per consumer group, one for metadata, and two for reading records. Without OAuth, the
        value is 0.
        """
        definition = self._definition
        if definition is None or self._kafka is None or "oauth_cb" not in definition.kafka.client:
            return 0.0
        return len(definition.watch.groups) + 3.0

    def _note_expiries(
        self, seen: PostgresSample | Unseen | None, kafka: KafkaSample | Unseen | None
    ) -> Expiries:
        """Store the records that have expired unread, and return them with those that were stored before."""
        memory, running = self._expiries, self._running.get("expiries")
        if memory is None:
            return Expiries()
        if not isinstance(seen, PostgresSample):
            return replace(memory.latest, problem="")
        if running is None or running.done():
            offsets = kafka.group_offsets() if isinstance(kafka, KafkaSample) else {}
            running = self._running["expiries"] = background_thread.start(partial(memory.note, offsets))
        with suppress(TookTooLong):
            running.result(timeout=EXPIRIES_SECONDS)
        return memory.latest

    def _why_no_tick(
        self, connect: ConnectSample | Unseen | None, kafka: KafkaSample | Unseen | None
    ) -> str | None:
        definition = self._definition
        if definition is None or definition.watch.ticker is None or not isinstance(connect, ConnectSample):
            return None
        if not isinstance(kafka, KafkaSample):
            return None
        return ownership.why_no_heartbeat(definition, connect.config, kafka.heartbeat_topic)

    def _lost_heartbeat_table(
        self, seen: PostgresSample | Unseen | None, connect: ConnectSample | Unseen | None
    ) -> str:
        definition, publication = (
            self._definition,
            seen.publication if isinstance(seen, PostgresSample) else None,
        )
        if definition is None or publication is None or publication.covers_heartbeat:
            return ""
        needed = self._why_foreign(connect) == "" and ownership.has_heartbeat_table(definition)
        return str(definition.heartbeat_table) if needed else ""

    def _why_foreign(self, connect: ConnectSample | Unseen | None) -> str | None:
        if self._definition is None or not isinstance(connect, ConnectSample) or connect.config is None:
            return None
        return ownership.why_foreign(self._definition, connect.config)

    def _drift(
        self, connect: ConnectSample | Unseen | None, postgres: PostgresSample | Unseen | None
    ) -> Drifted:
        definition = self._definition
        if definition is None or not isinstance(connect, ConnectSample) or connect.config is None:
            return Drifted()
        major = postgres.server.major if isinstance(postgres, PostgresSample) else ANY_MAJOR
        found = drift.drift(definition, connect.config, major)
        wanted = profile.render(definition, debezium=profile.OLDEST, postgres_major=major) if found else {}
        return Drifted(
            drift=found,
            drift_guarded=bool(found) and bool(registration.foreign(connect.config, wanted, definition)),
        )

    def _ask(self, name: str, source: SampleSource[object] | None) -> Future[object] | None:
        """Start sampling a source in the background and return the future.

        If the previous request to this source is still running, its future is returned instead.
        """
        if source is None:
            return None
        running = self._running.get(name)
        if running is None or running.done():
            running = self._running[name] = background_thread.start(source.look)
        return running

    def close(self) -> None:
        """Close all connections except those with a request still in progress."""
        sources = {
            "postgres": self._postgres,
            "connect": self._connect,
            "kafka": self._kafka,
            "destination": self._destination,
            "webhooks": self._webhooks,
            "expiries": self._expiries,
        }
        for name, source in sources.items():
            running = self._running.get(name)
            # A connection that another thread still uses must not be freed.
            if source is not None and (running is None or running.done()):
                source.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


Kind = TypeVar("Kind")


def _seen(
    name: str,
    asked: Future[object] | None,
    deadline: Deadline,
    kind: type[Kind],
    *,
    may_refuse: bool = False,
) -> Kind | Unseen | None:
    """Wait until `deadline` for the answer to a request to a server, and return the answer.

    Returns None if no request was made. Returns an `Unseen` that describes the problem if the request
    failed or timed out. A Refused error is re-raised instead if `may_refuse` is true.
    """
    if asked is None:
        return None
    try:
        found = asked.result(timeout=max(0.0, deadline.at - time.monotonic()))
    except TookTooLong:
        return Unseen(
            name, f"no answer within {deadline.seconds:.2g} s", "look at its log and at the network"
        )
    except OutboxError as error:
        if may_refuse and isinstance(error, Refused):
            raise
        place = f"{error.where}: " if error.where else ""
        return Unseen(name, f"{place}{error.problem}", error.remedy, refused=isinstance(error, ANSWERED))
    except KafkaException as error:
        return Unseen(name, f"Kafka: {error.args[0].str()}", "check that the brokers are running")
    assert isinstance(found, kind)
    return found

"""Take a sample of a pipeline: PostgreSQL, Connect and Kafka in parallel, each with its own time-out."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from typing import Protocol, Self, TypeVar

import psycopg
from confluent_kafka import KafkaException
from psycopg.rows import TupleRow

from outbox_connectors.connector import drift, ownership, profile
from outbox_connectors.connector.config_view import View
from outbox_connectors.connector.table_topics import table_topics
from outbox_connectors.connector.versions import PROVISIONING, WATCHING
from outbox_connectors.definition import Connect, Definition, Partitioning
from outbox_connectors.errors import AccessDenied, Failed, LoginFailed, OutboxError, Refused, Unsupported
from outbox_connectors.shared.text.masking import without_secret
from outbox_pipeline.connect import registration, source_server
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.connect.source_server import UnknownServer
from outbox_pipeline.connect.transport import NotKafkaConnect, NotOffered
from outbox_pipeline.destinations import destination_of
from outbox_pipeline.destinations.protocol import DestinationSample
from outbox_pipeline.reconciliation.hanging_transactions import TransactionFinder
from outbox_pipeline.servers import Connection, postgres, time_limits
from outbox_pipeline.servers.postgres import shard_layout, slots
from outbox_pipeline.servers.postgres.shell_commands import CommandTarget
from outbox_pipeline.servers.postgres.trust import TrustPolicy
from outbox_pipeline.watch.sources.connector_database import IdentityCheck, IdentitySource
from outbox_pipeline.watch.sources.disk import SizedDisk, measure_path
from outbox_pipeline.watch.sources.kafka import KafkaSource
from outbox_pipeline.watch.sources.own_topics import mark_foreign_topics
from outbox_pipeline.watch.sources.pending import SLOWEST_SECONDS, PendingLook, await_looks
from outbox_pipeline.watch.sources.postgres import PostgresSource, TablesSource
from outbox_pipeline.watch.sources.reconciliation import ReconciliationSource
from outbox_pipeline.watch.sources.sample import (
    ConnectSample,
    DiskSample,
    KafkaSample,
    PostgresSample,
    Sample,
    TaskSample,
    WatchedNames,
)
from outbox_pipeline.watch.verdict import UnreachableSource

RECONCILIATION_SECONDS = 3.0  # a slower step keeps running, and the sample gets the previous result
SILENCE_SECONDS = 10.0  # a server that does not respond for this long is considered unreachable
HELD_UP_SECONDS = 1.0  # if this process is delayed this long, a client may time out spuriously
RIVALS_SECONDS = 60.0  # a second connector on the slot may be noticed this late
APPLICATION_NAME = "outboxctl watch sample"
ANY_MAJOR = 18  # any PostgreSQL version will do: the safety-related properties are the same for all
HEARTBEAT_SENDER = slots.HEARTBEAT_SENDER
ANSWERED = (LoginFailed, AccessDenied, NotKafkaConnect, UnknownServer)  # answered, but gave no sample

Seen = TypeVar("Seen", covariant=True)
Kind = TypeVar("Kind")


class ConnectSource:
    """Samples a connector through the Kafka Connect REST API. Not thread-safe."""

    def __init__(self, connect: Connect, *, of_tables: bool = False) -> None:
        """Create the client without connecting. Raises DefinitionError for a bad URL or missing TLS file.

        With `of_tables`, samples also list the other connectors that read the same slot.
        """
        self._client = ConnectClient(
            connect, timeout=time_limits.SAMPLE_ANSWER, patience=time_limits.SAMPLE_REBALANCE
        )
        self._name = connect.connector
        self._of_tables = of_tables
        self._is_supported = False
        self._rivals: tuple[str, ...] | None = None
        self._rivals_due_at = 0.0

    def _refresh_rivals(self) -> tuple[str, ...] | None:
        """Return the other connectors that are configured to read this slot.

        The lookup reads every connector's configuration, so an empty result is cached for RIVALS_SECONDS.
        """
        if self._rivals or time.monotonic() >= self._rivals_due_at:
            self._rivals = self._look_for_rivals()
            self._rivals_due_at = time.monotonic() + RIVALS_SECONDS
        return self._rivals

    def _look_for_rivals(self) -> tuple[str, ...] | None:
        """Query Kafka Connect for the other connectors on this slot that are not stopped.

        Returns None if the request is denied, or if this connector is not in the list.
        """
        try:
            configs = self._client.stored_configs()
            if self._name not in configs:
                return None
            names = source_server.on_same_slot(self._name, configs)
            statuses = [status for name in names if (status := self._client.status(name))]
        except ANSWERED:  # a proxy may offer this connector only
            return None
        return tuple(status.name for status in statuses if status.state != "STOPPED")

    def _check_version(self) -> str | None:
        """Return a warning if Kafka Connect or Debezium is too old to be monitored, or else None.

        The versions are queried on every call, until the worker reports supported versions or rejects the
        request.
        """
        if not self._is_supported:
            try:
                self._client.refuse_below(WATCHING)
            except Unsupported as error:
                return f"{error.problem}, so the verdict may be wrong; {error.remedy}"
            except ANSWERED:
                pass  # a proxy may offer the connectors only
            self._is_supported = True
        return None

    def look(self) -> ConnectSample:
        """Read the connector's status, stored offset and configuration. Raises Unreachable or Failed."""
        status = self._client.status(self._name)
        if status is None:
            return ConnectSample(state=None)

        offset = None
        offset_known = False
        try:
            offset = self._client.offsets(self._name)
            offset_known = True
        except NotOffered:
            pass
        except OutboxError:
            # The cause of the connector's failure, such as missing credentials, can also break this request.
            if not status.failed:
                raise

        config = self._client.config(self._name)
        if config is not None:
            config = {key: without_secret(key, text) for key, text in config.items()}

        tasks = tuple(
            TaskSample(task.id, task.state, task.trace_line, task.worker_id, task.exceptions)
            for task in status.tasks
        )
        return ConnectSample(
            state=status.state,
            worker=status.worker_id,
            tasks=tasks,
            trace_line=status.trace_line,
            exceptions=status.exceptions,
            offset_lsn=offset.resume_at if offset else None,
            offset_type=offset.message_type if offset else None,
            has_offset=(offset is not None and not offset.snapshot) if offset_known else None,
            offset_at=offset.written_at if offset else None,
            rivals=self._refresh_rivals() if self._of_tables else (),
            offset_unreadable=offset is not None and offset.resume_at is None,
            config=config,
            incremental_snapshot=offset is not None and offset.incremental_snapshot,
            offset_known=offset_known,
            too_old=self._check_version(),
            used_topics=self._fetch_used_topics(),
        )

    def _fetch_used_topics(self) -> tuple[str, ...] | None:
        try:
            return self._client.tracked_topics(self._name)
        except (Failed, *ANSWERED):  # a proxy may not offer them
            return None

    def close(self) -> None:
        self._client.close()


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
        heartbeat_sender=HEARTBEAT_SENDER if definition.watch.heartbeat_interval is not None else "",
        failover=definition.postgres.failover,
        destination=destination_of(definition).names(),
        shard=definition.shard,
        target=CommandTarget.of(definition),
    )

    if definition.ownership.has_outbox:
        names = replace(names, table=str(definition.outbox.table), key_column=shard_layout.key_of(definition))
    if definition.ownership.our_connector:  # as for the maintenance of the watch
        outbox = definition.outbox
        daily = definition.ownership.our_table and outbox.partition is Partitioning.DAILY
        names = replace(names, retention_seconds=outbox.retention.total_seconds(), daily=daily)

    if not definition.has_kafka:
        return names
    return replace(
        names,
        connector_user=definition.postgres.connector.user,
        sets_password=bool(definition.postgres.connector.role_password),
        topics=tuple(spec.name for spec in definition.kafka.aggregates.values()),
        kafka_servers=definition.kafka.client.get("bootstrap.servers", ""),
    )


class Sampler:
    """Samples a pipeline's servers, keeping the connections open until `close` is called.

    Only one sample can be taken at a time. If a server fails, `take` does not raise, but puts an
    `UnreachableSource` with the reason in the sample.
    """

    def __init__(
        self,
        names: WatchedNames,
        postgres_source: SampleSource[PostgresSample] | None,
        connect_source: SampleSource[ConnectSample] | None,
        kafka_source: SampleSource[KafkaSample] | None,
        *,
        destination: SampleSource[DestinationSample] | None = None,
        disk: SizedDisk | str | None = None,
        definition: Definition | None = None,
        reconciliation: ReconciliationSource | None = None,
        login_seconds: float = 0.0,
    ) -> None:
        self._names = names
        self.login_seconds = login_seconds  # extra time that the first sample needs
        sources: dict[str, SampleSource[object] | None] = {
            "postgres": postgres_source,
            "connect": connect_source,
            "kafka": kafka_source,
            "destination": destination,
        }
        self._sources = {name: source for name, source in sources.items() if source is not None}
        self._disk = disk  # a string is a path on it
        self._definition = definition  # what the live connector is compared with
        self.identity = IdentitySource(definition) if definition and kafka_source else None
        self.reconciliation = reconciliation
        self._running: dict[str, PendingLook] = {}
        self._postgres_seen = False

    @classmethod
    def of(
        cls,
        definition: Definition,
        reconciliation: ReconciliationSource | None = None,
        *,
        only_postgres: bool = False,
    ) -> Self:
        """Create a sampler for the servers of a definition. It connects when the first sample is taken.

        `reconciliation` belongs to the whole pipeline, and the caller closes it. Raises DefinitionError for
        an invalid Kafka Connect URL or a missing TLS file.
        """
        names = names_of(definition)
        policy = TrustPolicy.of(definition)

        def connect() -> psycopg.Connection[TupleRow]:
            return _open_session(definition, policy)

        disk = _disk_of(definition, connect)
        if not definition.ownership.has_outbox:
            asks_connect = names.connector and not only_postgres
            connect_source = ConnectSource(definition.connect, of_tables=True) if asks_connect else None
            asks_kafka = connect_source and definition.kafka.client
            kafka_source = _kafka_of_tables(definition) if asks_kafka else None
            tables_source = TablesSource(connect, definition.connect.config)
            return cls(names, tables_source, connect_source, kafka_source, disk=disk)

        outbox = definition.outbox
        connect_source = kafka_source = None
        login_seconds = 0.0
        if definition.has_kafka and not only_postgres:
            connect_source = ConnectSource(definition.connect) if definition.connect.has_api else None
            if definition.kafka.client:
                kafka_source = KafkaSource(
                    definition.kafka,
                    names.groups,
                    heartbeat_topic=definition.heartbeat_topic,
                    transactions=TransactionFinder(definition),
                )
            # With OAuth, each client waits one second for its first token (confluent-kafka 2.16). There is
            # one client per consumer group, two for offsets, and two for reading records.
            login_seconds = len(names.groups) + 4.0 if "oauth_cb" in definition.kafka.client else 0.0

        return cls(
            names,
            PostgresSource(connect, names, outbox.table, outbox.columns, policy),
            connect_source,
            kafka_source,
            destination=None if only_postgres else destination_of(definition).source(),
            disk=disk,
            definition=definition,
            reconciliation=reconciliation,
            login_seconds=login_seconds,
        )

    def take(
        self, canary_seconds: float | None = None, *, silence_seconds: float = SILENCE_SECONDS
    ) -> Sample:
        """Sample all servers in parallel, waiting for each as long as it keeps responding.

        A server that is silent for `silence_seconds` is recorded as `UnreachableSource`; see `await_looks`.
        Its request continues in a daemon thread, which does not block process exit. If there is a
        reconciliation, this also starts its next step, which stores the checkpoint if permitted.

        Raises Refused if the first connection to PostgreSQL goes through a pooler. A pooler detected on a
        later connection is recorded as `UnreachableSource` instead.
        """
        at, deadline = time.time(), time.monotonic() + silence_seconds

        def answer_of(name: str, kind: type[Kind]) -> Kind | UnreachableSource | None:
            return self._answer_of(name, kind, silence_seconds)

        if self.reconciliation is not None:
            self.reconciliation.begin()
        if isinstance(self._disk, SizedDisk):
            self._disk.begin()

        self._ask_all(silence_seconds)
        connect, database = answer_of("connect", ConnectSample), answer_of("postgres", PostgresSample)
        if isinstance(database, PostgresSample) and self._running["postgres"].answers.last_at > deadline:
            deadline = self._running["postgres"].answers.last_at + silence_seconds  # the rest is slow too

        # The servers were read in parallel. If their results look inconsistent, query again.
        has_new_config = self._pass_on_config(connect)
        if isinstance(database, PostgresSample) and (
            has_new_config or _offset_seems_ahead(connect, database)
        ):
            self._ask(["postgres"], silence_seconds)
            database = answer_of("postgres", PostgresSample)
        if self._offset_seems_behind(connect, database):
            self._ask(["connect"], silence_seconds)
            connect = answer_of("connect", ConnectSample)

        source = self._sources.get("postgres")
        if isinstance(source, TablesSource) and isinstance(database, PostgresSample):
            database = source.follow(database, connect.config if isinstance(connect, ConnectSample) else None)

        kafka = answer_of("kafka", KafkaSample)
        if isinstance(kafka, KafkaSample) and (
            self._pass_on_topics(database) or self._pass_on_positions(database, kafka)
        ):
            self._ask(["kafka"], silence_seconds)
            kafka = answer_of("kafka", KafkaSample)

        self._postgres_seen = self._postgres_seen or isinstance(database, PostgresSample)
        destination = answer_of("destination", DestinationSample)
        disk = self._look_at_disk(database, deadline)
        identity = self._check_identity(database, deadline)
        sample = Sample(
            at=at,
            names=self._names,
            postgres=database,
            connect=connect,
            kafka=kafka,
            destination=destination,
            disk=disk,
            canary_seconds=canary_seconds,
            other_database=identity.evidence,
            identity_problem=identity.problem,
        )

        sample = mark_foreign_topics(sample, self._definition)
        if self._definition is not None and isinstance(connect, ConnectSample):
            sample = _with_config_facts(sample, connect.config, self._definition)
        elif self._definition is not None and self._names.external:
            sample = _with_config_facts(sample, profile.render_for_oldest(self._definition), self._definition)
        if self.reconciliation is not None:
            left = min(RECONCILIATION_SECONDS, deadline - time.monotonic())
            sample = replace(sample, reconciliation=self.reconciliation.await_result(left))
        return sample

    def _pass_on_config(self, connect: ConnectSample | UnreachableSource | None) -> bool:
        """Pass the connector's configuration to the database checks, and return whether it has changed."""
        source = self._sources.get("postgres")
        if not isinstance(source, PostgresSource | TablesSource) or not isinstance(connect, ConnectSample):
            return False

        is_new = connect.config != source.checks.config
        source.checks.follow(connect.config, has_offset=connect.has_offset)
        return is_new

    def _ask_all(self, silence_seconds: float) -> None:
        """Query every server, and wait for the responses."""
        earlier = None if self._is_idle("postgres") else self._running["postgres"]
        self._ask(self._sources.keys(), silence_seconds)

        if earlier and earlier.future.done() and not earlier.has_failed:
            # This late result may predate the last sample's offset, so the WAL would seem to have gone
            # backwards.
            self._ask(["postgres"], silence_seconds)

    def _look_at_disk(
        self, database: PostgresSample | UnreachableSource | None, deadline: float
    ) -> DiskSample:
        server = database if isinstance(database, PostgresSample) else None
        if isinstance(self._disk, str):
            return measure_path(self._disk, server)
        if self._disk is None or server is None:
            return DiskSample()
        return self._disk.await_result(server, max(0.0, deadline - time.monotonic()))

    def _check_identity(
        self, database: PostgresSample | UnreachableSource | None, deadline: float
    ) -> IdentityCheck:
        """Check whether this is the pipeline's database. The call may block until `deadline`."""
        if not isinstance(database, PostgresSample):
            return IdentityCheck()
        if database.other_origin is not None or self.identity is None:
            return IdentityCheck(database.other_origin)
        return self.identity.look(database, deadline - time.monotonic())

    def _offset_seems_behind(
        self,
        connect: ConnectSample | UnreachableSource | None,
        database: PostgresSample | UnreachableSource | None,
    ) -> bool:
        """Return whether the stored offset is lower than the slot's `restart_lsn`.

        This can be a false alarm: the servers are sampled in parallel, so the slot may have advanced after
        the offset was read. The caller therefore reads the offset again.
        """
        offset = connect.offset_lsn if isinstance(connect, ConnectSample) else None
        if offset is None or not isinstance(database, PostgresSample):
            return False
        return any(
            slot.name == self._names.slot and (slot.restart_lsn or 0) > offset for slot in database.slots
        )

    def _pass_on_topics(self, database: PostgresSample | UnreachableSource | None) -> bool:
        """Pass the tables' topics to the Kafka source, and return whether Kafka must be sampled again."""
        source = self._sources["kafka"]
        if (
            not isinstance(database, PostgresSample)
            or database.listing is None
            or not isinstance(source, KafkaSource)
        ):
            return False
        return source.include(topic for table in database.listing.asked for topic in table.topics)

    def _pass_on_positions(
        self, database: PostgresSample | UnreachableSource | None, kafka: KafkaSample
    ) -> bool:
        """Pass the saved positions to the Kafka source, and return whether Kafka must be sampled again."""
        source = self._sources["kafka"]
        if not isinstance(database, PostgresSample) or not isinstance(source, KafkaSource):
            return False
        return source.use_positions(kafka, database.positions.saved)

    def _is_idle(self, name: str) -> bool:
        return name not in self._running or self._running[name].future.done()

    def _ask(self, names: Collection[str], silence_seconds: float) -> None:
        """Sample these sources in background threads, and wait until each responds or times out.

        If a source's previous request is still running, no new request is sent. If a request fails while this
        process is itself delayed, it is retried once, because the delay may have caused a timeout.
        """
        began = time.monotonic()
        counted = self._start_and_wait(names, silence_seconds)
        if time.monotonic() - began > counted + HELD_UP_SECONDS:
            self._start_and_wait([name for name in names if self._running[name].has_failed], silence_seconds)

    def _start_and_wait(self, names: Collection[str], silence_seconds: float) -> float:
        for name in filter(self._is_idle, names):
            self._running[name] = PendingLook(self._sources[name].look)
        return await_looks([self._running[name] for name in names], silence_seconds)

    def _answer_of(
        self, name: str, kind: type[Kind], silence_seconds: float
    ) -> Kind | UnreachableSource | None:
        """Return the sample of the source `name` without waiting; None if there is no such source.

        A timeout or a server error is returned as `UnreachableSource`. However, a Refused error from
        PostgreSQL is raised if there has been no successful sample yet. `silence_seconds` is used only in the
        timeout message.
        """
        if name not in self._sources:
            return None

        look = self._running[name]
        server = self._names.destination.name if name == "destination" else name
        try:
            sample = look.future.result(timeout=0.0)
        except TimeoutError:
            if look.too_slow:
                reason = f"the server responds, but its status could not be read within {SLOWEST_SECONDS:g} s"
                return UnreachableSource(server, reason, "check the server's load and the network")
            reason = f"no answer within {silence_seconds:.2g} s"
            return UnreachableSource(server, reason, "check the server's log and the network")
        except OutboxError as error:
            if isinstance(error, Refused) and name == "postgres" and not self._postgres_seen:
                raise
            reason = f"{error.where}: {error.problem}" if error.where else error.problem
            return UnreachableSource(server, reason, error.remedy, refused=isinstance(error, ANSWERED))
        except KafkaException as error:
            return UnreachableSource(
                server, f"Kafka: {error.args[0].str()}", "check that the brokers are running"
            )

        assert isinstance(sample, kind)
        return sample

    def close(self) -> None:
        """Close all connections, except those that another thread is still using."""
        for name, source in self._sources.items():
            if self._is_idle(name):
                source.close()
            elif name == "postgres":  # the callback also runs if the sample has ended just now
                self._running[name].future.add_done_callback(lambda _: self._sources["postgres"].close())
        if isinstance(self._disk, SizedDisk):
            self._disk.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _offset_seems_ahead(connect: ConnectSample | UnreachableSource | None, database: PostgresSample) -> bool:
    """Return whether the stored offset is beyond the end of the WAL.

    This can be a false alarm, because the offset may have been stored after the WAL's end was read. The
    caller therefore reads PostgreSQL again.
    """
    end = database.server.wal_position
    return isinstance(connect, ConnectSample) and end is not None and (connect.offset_lsn or 0) > end


def _kafka_of_tables(definition: Definition) -> KafkaSource:
    config = definition.connect.config
    return KafkaSource(
        definition.kafka,
        (),
        heartbeat_topic=table_topics(config).heartbeat_topic,
        checks_topic_creation=not View(config).creates_topics,
    )


def _open_session(definition: Definition, policy: TrustPolicy) -> psycopg.Connection[TupleRow]:
    """Open the sampling session.

    If `definition.unverified_server` is set, this also verifies that the connector reads this server, and
    raises UnknownServer otherwise. The check may query Kafka Connect, and may record the server in a local
    file.
    """
    conn = postgres.open_admin_session(
        definition.postgres.admin,
        definition.postgres.database,
        APPLICATION_NAME,
        policy=policy,
        answer_seconds=time_limits.POSTGRES_SAMPLE,
    )
    if definition.unverified_server:
        try:
            source_server.verify(conn, definition.connect, os.environ)
        except BaseException:
            conn.close()
            raise
    return conn


def _disk_of(definition: Definition, connect: Callable[[], Connection]) -> SizedDisk | str | None:
    disk = definition.watch.disk
    if disk.free_from != "unknown":
        return disk.free_from
    return None if disk.size is None else SizedDisk(disk.size, connect)


def _with_config_facts(sample: Sample, config: Mapping[str, str] | None, definition: Definition) -> Sample:
    """Add the results of comparing the connector's `config` with the definition to the sample.

    The results show whether heartbeats are allowed, whether `apply` created the connector, and which
    properties have drifted.
    """
    if definition.watch.heartbeat_interval is not None and isinstance(sample.kafka, KafkaSample):
        reason = ownership.why_no_heartbeat(definition, config, sample.kafka.heartbeat_topic)
        sample = replace(sample, heartbeat_allowed=reason is None, why_no_heartbeat=reason)

    if config is None:
        return sample
    database = sample.postgres if isinstance(sample.postgres, PostgresSample) else None
    major = database.server.major if database else ANY_MAJOR
    foreign = ownership.why_foreign(definition, config)
    unpublished = database and database.publication and not database.publication.covers_heartbeat
    if unpublished and not foreign and ownership.has_heartbeat_table(definition):
        sample = replace(sample, lost_heartbeat_table=str(definition.heartbeat_table))

    if differences := drift.drift(definition, config, major):
        wanted = profile.render(definition, debezium=PROVISIONING.debezium, postgres_major=major)
        sample = replace(
            sample, drift=differences, drift_guarded=bool(registration.foreign(config, wanted, definition))
        )
    return replace(sample, made_by_apply=foreign is None, why_foreign=foreign)

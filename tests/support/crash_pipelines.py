"""Pipelines to crash: a database, an outbox, a connector and a topic each, all on one Connect worker.

The interleavings of Debezium dbz#76 and dbz#1554 are made so that they always happen: the next row of
a long transaction is proven to lie where a short one's COMMIT record ends, and a row that the topic
refuses holds the stored offset at the row before it.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar
from uuid import UUID

import psycopg
from confluent_kafka import OFFSET_BEGINNING, Consumer, Message, TopicPartition
from psycopg import sql

from fixtures.stack import Database
from outbox_connectors.connector import profile
from outbox_connectors.definition import Definition, TopicSpec
from outbox_connectors.definition_file.loading import loads
from outbox_pipeline import outbox, provision
from outbox_pipeline.connect import heartbeats
from outbox_pipeline.connect.client import ConnectClient, SourceOffset
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.servers.kafka import topics
from outbox_pipeline.servers.postgres import shard_layout
from support.waiting import PATIENCE_SECONDS, until

SMALL_MESSAGES = {"max.message.bytes": "10000"}
COMPRESSED = {"producer.override.compression.type": "lz4"}  # so that a batch of small records fits
ALL_MESSAGES = {"max.message.bytes": "1048588"}
REFUSED_BYTES = 40_000  # too large for such a topic, small enough to share a page of COPY

DEFINITION = """\
pipeline: {name}
postgres:
  connector:
    host: {PGHOST}
    port: {PGPORT}
    database: {database}
    user: {name}_cdc
    password: ${{env:OUTBOX_CDC_PASSWORD}}
    role_password: {OUTBOX_CDC_PASSWORD}
    sslmode: disable
outbox:
  writers: []
kafka:
  client: {{bootstrap.servers: "{OUTBOX_KAFKA_BOOTSTRAP}"}}
  topic: {name}.event.{{aggregate_type}}
  defaults: {{partitions: 1, replication_factor: 1}}
  aggregates: {{order: {{}}}}
connect:
  url: {OUTBOX_CONNECT_URL}
watch:
  heartbeat_interval: 10s
"""


def definition_of(name: str, database: Database) -> Definition:
    """Define a pipeline on a test's own database."""
    text = DEFINITION.format(name=name, database=database.name, **database.server.environ)
    return loads(text, source=f"{name}.yaml", environ={})


@dataclass(slots=True)
class ProvisionedPipeline:
    """A provisioned pipeline and the events written to it.

    `conn` is the superuser's, in autocommit mode, in its database.
    """

    definition: Definition
    conn: psycopg.Connection
    written: list[UUID] = field(default_factory=list)  # committed, or in `open`
    open: psycopg.Connection | None = None  # a transaction that outlives the crash
    long: list[UUID] = field(default_factory=list)  # its events
    first_refused: int = 0  # number (from 1) of the first event that the topic refuses
    heartbeat_at: int = 0  # WAL position of the last heartbeat

    @property
    def topic(self) -> str:
        return self.definition.kafka.topic_of("order")

    @property
    def behind_refused(self) -> list[UUID]:
        """The events written after the first one that the topic refuses."""
        return self.written[self.first_refused :]

    @property
    def connector(self) -> str:
        return self.definition.connect.connector

    def add(self, conn: psycopg.Connection | None = None, *, refused: bool = False) -> UUID:
        """Write one event, on `conn` or in a transaction of its own; a refused one is too large."""
        payload = {"text": secrets.token_hex(REFUSED_BYTES // 2)} if refused else {"n": len(self.written)}
        values: dict[str, Any] = {"aggregate_type": "order", "aggregate_id": "1", "event_type": "OrderPlaced"}
        if conn is None:
            with self.conn.transaction():
                event: UUID = outbox.add(self.conn, payload=payload, **values)
        else:
            event = outbox.add(conn, payload=payload, **values)
        self.written.append(event)
        if refused and not self.first_refused:
            self.first_refused = len(self.written)
        return event

    def copy(self, rows: int, *, refused: int) -> None:
        """Write `rows` events with one COPY, of which number `refused` is too large for the topic."""
        events = [outbox.new_id() for _ in range(rows)]
        columns = "id, aggregate_type, aggregate_id, event_type, event_version, payload, occurred_at"
        with self.conn.cursor() as cursor, cursor.copy(f"COPY outbox ({columns}) FROM STDIN") as copy:
            for number, event in enumerate(events, 1):
                size = REFUSED_BYTES // 2 if number == refused else 1
                payload = f'"{secrets.token_hex(size)}"'
                copy.write_row((event, "order", "1", "OrderPlaced", 1, payload, "2026-11-29 12:00:00+00"))
        self.first_refused = len(self.written) + refused
        self.written.extend(events)

    def send_heartbeat(self) -> None:
        """Send what the heartbeat sender sends."""
        self.heartbeat_at = heartbeats.write(self.conn, self.definition).position

    def commit_open(self) -> None:
        """End the transaction that outlived the crash."""
        assert self.open is not None
        self.open.commit()
        self.open.close()
        self.open = None


def interleave(
    pipeline: ProvisionedPipeline,
    conninfo: str,
    *,
    between: Callable[[], object] | None = None,
    refused: bool = False,
) -> None:
    """Open a transaction with rows 1 to 10, in whose middle a short one commits.

    Row 6 begins in the log exactly where the short transaction's COMMIT record ends (or the record
    of `between`, which follows it); when a checkpoint or another process wrote in between, it is
    rolled back and made again. `refused` makes rows 1 to 5 too large for the topic.
    """
    for _ in range(20):
        long = psycopg.connect(conninfo)
        pipeline.long = [pipeline.add(long, refused=refused) for _ in range(5)]
        pipeline.add()
        if between is not None:
            between()
        end = _value(pipeline.conn, "SELECT pg_current_wal_insert_lsn()")
        pipeline.long += [pipeline.add(long) for _ in range(5)]
        pipeline.conn.execute("INSERT INTO unpublished VALUES (1)")  # its commit flushes the log
        xid = _value(long, "SELECT pg_current_xact_id()::text::bigint")
        record = pipeline.conn.execute(
            "SELECT xid::text::bigint, resource_manager FROM pg_get_wal_record_info(%s)", (end,)
        ).fetchone()
        if record == (xid, "Heap"):
            pipeline.open = long
            return
        long.close()
        pipeline.written = [event for event in pipeline.written if event not in pipeline.long]
        pipeline.first_refused = 0
    raise AssertionError("row 6 never followed the COMMIT directly: something writes to this server")


def _gets_the_events(conn: psycopg.Connection, shard: Definition) -> bool:
    row_filter = shard_layout.where(shard.shard, shard_layout.key_of(shard))
    query = sql.SQL("SELECT FROM (SELECT text '1' AS aggregate_id) AS event") + row_filter
    return conn.execute(query).rowcount == 1


def _value(conn: psycopg.Connection, query: str) -> Any:
    row = conn.execute(query.encode()).fetchone()
    assert row is not None
    return row[0]


@dataclass(slots=True)
class CrashPipelines:
    """The pipelines of all cases and the Connect worker they share."""

    client: ConnectClient
    by_case: dict[str, ProvisionedPipeline] = field(default_factory=dict)

    def build(
        self, case: str, definition: Definition, conn: psycopg.Connection, overrides: Mapping[str, str]
    ) -> ProvisionedPipeline:
        """Provision one pipeline and start its connector with the profile, `overrides` on top.

        Of several shards, only the one that gets the events is started.
        """
        conn.execute("CREATE EXTENSION pg_walinspect")
        conn.execute("CREATE TABLE unpublished (n int)")
        provision.apply_postgres(Pipeline(conn, definition))
        definition = next(shard for shard in definition.shards if _gets_the_events(conn, shard))
        pipeline = ProvisionedPipeline(definition, conn)
        heartbeats_topic = TopicSpec(definition.heartbeat_topic, 1, 1, {})
        topics.create(definition.kafka, [TopicSpec(pipeline.topic, 1, 1, SMALL_MESSAGES), heartbeats_topic])
        version = self.client.debezium_version()
        assert version is not None
        changed = replace(definition, connect=replace(definition.connect, config={**COMPRESSED, **overrides}))
        config = profile.render(changed, debezium=version, postgres_major=conn.info.server_version // 10000)
        self.client.put_config(pipeline.connector, config)
        self.by_case[case] = pipeline
        return pipeline

    def stored(self, pipeline: ProvisionedPipeline) -> SourceOffset | None:
        return self.client.offsets(pipeline.connector)

    def wait_for_offset(
        self, pipeline: ProvisionedPipeline, reached: Callable[[SourceOffset], bool]
    ) -> SourceOffset:
        """Wait until Connect has stored an offset like this."""
        found = until(lambda: o if (o := self.stored(pipeline)) is not None and reached(o) else None)
        assert found is not None, (
            f"{pipeline.connector}: {self.stored(pipeline)}, {self.client.status(pipeline.connector)}"
        )
        return found

    def wait_for_failure(self, pipeline: ProvisionedPipeline) -> None:
        """Wait until the task has met the row that the topic refuses."""
        assert until(lambda: (s := self.client.status(pipeline.connector)) is not None and s.failed)


Seen = TypeVar("Seen")


def delivered(pipeline: ProvisionedPipeline, last: UUID) -> list[UUID]:
    """Read every event of a pipeline's topic, in order, up to the `last` one or the end of patience."""
    assert until(lambda: topics.inspect(pipeline.definition.kafka, [pipeline.topic])[pipeline.topic]), (
        "no topic"
    )
    found: list[UUID] = []
    with _consumer(pipeline) as consumer:
        deadline = time.monotonic() + PATIENCE_SECONDS
        while time.monotonic() < deadline and last not in found:
            for record in consumer.consume(500, 0.1):
                assert record.error() is None
                found.append(_event_id(record))
    return found


def _event_id(record: Message) -> UUID:
    value = dict(record.headers() or [])["id"]
    assert isinstance(value, bytes)
    return UUID(value.decode())


@contextmanager
def _consumer(pipeline: ProvisionedPipeline) -> Iterator[Consumer]:
    """Read the pipeline's only partition from its start, without a group to wait for."""
    consumer = Consumer({**pipeline.definition.kafka.client, "group.id": pipeline.connector})
    try:
        consumer.assign([TopicPartition(pipeline.topic, 0, OFFSET_BEGINNING)])
        yield consumer
    finally:
        consumer.close()

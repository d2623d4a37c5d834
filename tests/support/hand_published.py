"""An outbox whose connector is played by the test: it decides which rows reach Kafka, and moves the slot."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, LiteralString

from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import NewTopic

from fixtures.relay import Relayed
from outbox_connectors.definition import Definition, OutboxColumns, TableName
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.reconciliation import Outcome, Reconciler, ReconciliationStatus, compare
from outbox_pipeline.recovery import missing_rows
from outbox_pipeline.servers.postgres import auxiliary_tables
from support.kafka_admin import administrator
from support.waiting import PATIENCE_SECONDS, until


@dataclass(slots=True)
class HandPublished:
    """The outbox of `relayed`, with a slot for each shard."""

    relayed: Relayed
    sent: set[str] = field(default_factory=set)

    def __post_init__(self) -> None:
        for shard in self.definition.shards:
            self.run("SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", shard.postgres.slot)

    @property
    def definition(self) -> Definition:
        return self.relayed.definition

    def topic(self, aggregate_type: str = "order") -> str:
        return self.definition.kafka.topic_of(aggregate_type)

    def run(self, statement: LiteralString, *values: object) -> list[Any]:
        with self.relayed.connect() as conn:
            cursor = conn.execute(statement, values or None)
            return cursor.fetchall() if cursor.description else []

    def write(self, count: int, *, keys: int = 7, aggregate_type: str = "order") -> list[str]:
        """Write rows and return their ids."""
        self.relayed.write(count, keys=keys, aggregate_type=aggregate_type)
        return list(self.relayed.written)[-count:]

    def produce(self, records: Sequence[tuple[str, str, str]]) -> None:
        """Write records, each given as (aggregate type, key, id)."""
        producer = Producer({**self.definition.kafka.client, "partitioner": "murmur2_random"})
        failures: list[object] = []
        for kind, key, event_id in records:
            headers: Any = [("id", event_id.encode())]
            producer.produce(
                self.topic(kind), b"{}", key, headers=headers, on_delivery=lambda e, _: failures.append(e)
            )
        assert producer.flush(PATIENCE_SECONDS) == 0
        assert not any(failures)

    def publish(self, *, without: Collection[str] = ()) -> None:
        """Publish the rows that are new, and drop those in `without`."""
        rows = self.run("SELECT aggregate_type, aggregate_id, id::text FROM outbox ORDER BY position")
        self.produce([row for row in rows if row[2] not in self.sent and row[2] not in without])
        self.sent |= {row[2] for row in rows}

    def confirm(self, shards: Sequence[Definition] = ()) -> None:
        """Move slots to the end of the log."""
        self.run("SELECT set_config('synchronous_commit', 'local', true), lo_unlink(lo_create(0))")
        for shard in shards or self.definition.shards:
            self.run(
                "SELECT pg_replication_slot_advance(%s, pg_current_wal_flush_lsn())", shard.postgres.slot
            )

    def decided(self, reconciler: Reconciler | None = None) -> ReconciliationStatus:
        """Step, as a new process unless one is given, until no row is in flight."""
        with Reconciler(self.definition) as new:
            status = (reconciler or new).step(PATIENCE_SECONDS, wait=True, send_heartbeat=self.confirm)
        assert (status.in_flight, status.compared_until is not None) == (0, True), status
        return status

    def ids(self, outcome: Outcome) -> list[str]:
        """List the rows that have this outcome in the stored checkpoint."""
        with Reconciler(self.definition) as reconciler:
            return [str(row.id) for batch in reconciler.rows(outcome) for row in batch]

    def write_off(self, reason: str, **options: Any) -> int:
        """Run `outboxctl write-off`, and return the number of events."""
        with self.relayed.site.admin() as conn:
            return missing_rows.write_off(Pipeline(conn, self.definition), reason, **options).events

    def create_topic(self, aggregate_type: str, config: dict[str, str] | None = None) -> None:
        admin, name = administrator(self.definition.kafka.client), self.topic(aggregate_type)
        admin.create_topics([NewTopic(name, 1, 1, config=config or {})])[name].result(PATIENCE_SECONDS)
        until(lambda: name in admin.list_topics(timeout=PATIENCE_SECONDS).topics, "the new topic")

    def delete_topic(self, aggregate_type: str) -> None:
        admin, name = administrator(self.definition.kafka.client), self.topic(aggregate_type)
        admin.delete_topics([name])[name].result(PATIENCE_SECONDS)
        until(lambda: name not in admin.list_topics(timeout=PATIENCE_SECONDS).topics, "the topic to be gone")

    def trim(self, aggregate_type: str, offset: int) -> None:
        """Remove the records before `offset` from the first partition, as retention does."""
        admin = administrator(self.definition.kafka.client)
        for future in admin.delete_records([TopicPartition(self.topic(aggregate_type), 0, offset)]).values():
            future.result(PATIENCE_SECONDS)


def adopted(by_hand: HandPublished, id_type: LiteralString) -> Definition:
    by_hand.run(
        f'CREATE TABLE "Events" ("Id" {id_type}, kind text, "100% key" int, at timestamptz DEFAULT now())'
    )
    columns = OutboxColumns(id="Id", aggregate_type="kind", aggregate_id="100% key", occurred_at="at")
    outbox = replace(by_hand.definition.outbox, table=TableName("public", "Events"), columns=columns)
    with by_hand.relayed.connect() as conn:
        conn.execute(auxiliary_tables.ddl(outbox.table, "checkpoint")[0])
    return replace(by_hand.definition, captured=outbox)


def write(by_hand: HandPublished, count: int) -> list[tuple[str, str, str]]:
    insert = """INSERT INTO "Events" VALUES (DEFAULT, 'order', 7) RETURNING kind, '7', "Id"::text"""
    return [by_hand.run(insert)[0] for _ in range(count)]


def missing(definition: Definition, outcome: Outcome = Outcome.MISSING) -> list[str]:
    with compare(definition, final=True) as found:
        return [str(row.id) for batch in found.rows(outcome) for row in batch]

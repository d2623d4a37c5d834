"""A connector of ordinary tables under a watch, and what administrators and migrations do to it.

The judge is a ledger of the rows that were written and of those that were read from Kafka. It knows nothing
of what a change should cause.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field, replace

import psycopg
from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic
from psycopg.sql import SQL, Identifier

from fixtures.stack import Database
from outbox_connectors.findings import Finding, Severity
from outbox_pipeline.adopt.description import server_access
from outbox_pipeline.adopt.observation import Observer
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.watch.assessment import Assessor
from outbox_pipeline.watch.sources.sampling import Sampler
from outbox_pipeline.watch.thresholds import Thresholds
from support.kafka_admin import administrator
from support.waiting import PATIENCE_SECONDS, until

NOTICED_SECONDS = 300.0
LOOK_SECONDS = 1.5
SETTLED_LOOKS = 3  # rows of earlier looks may have been written before a change took effect
SECOND_THOUGHT_LOOKS = 6  # for the rows to arrive after all, once a verdict is critical
# The changes restart a task again and again, and a warning about that would pass for a noticed loss.
THRESHOLDS = replace(Thresholds(), stuck=20.0, flapping=1000)
# These come from the other connectors and tests on the same servers, so they notice no change.
OF_THE_SURROUNDINGS = re.compile(r".*_unreachable|wal_.*|slots_nearly_full|pinned_.*|unexplained_wal")
LISTED = "public.orders,public.items,public.readings"
COLUMNS = "(id bigint PRIMARY KEY, note text)"
SCHEMA = f"""
CREATE SCHEMA archive;
CREATE TABLE orders {COLUMNS};
CREATE TABLE items {COLUMNS};
CREATE TABLE readings {COLUMNS} PARTITION BY RANGE (id);
CREATE TABLE readings_all PARTITION OF readings DEFAULT;
CREATE PUBLICATION captured FOR TABLE orders, items, readings WITH (publish_via_partition_root = true);
GRANT SELECT ON ALL TABLES IN SCHEMA public TO {{role}};
ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO {{role}}
"""


@dataclass(frozen=True, slots=True)
class Outcome:
    """What the ledger and the watch said after one change."""

    flows: bool
    findings: tuple[Finding, ...]  # the faults at the last look
    broken_rule: str = ""

    def __str__(self) -> str:
        said = ", ".join(f"{one.severity.value} {one.code}" for one in self.findings) or "ok"
        return f"{'arrives' if self.flows else 'stops'}: {said}"


@dataclass(slots=True)
class AdministeredConnector:
    """A connector with least privilege. `targets` are the tables that the application writes and expects."""

    name: str
    database: Database
    client: ConnectClient
    conn: psycopg.Connection
    consumer: Consumer
    sampler: Sampler | None = None
    assessor: Assessor = field(default_factory=lambda: Assessor(THRESHOLDS))
    targets: dict[str, str] = field(default_factory=lambda: {n: n for n in ("orders", "items", "readings")})
    written: int = 0
    arrived: set[int] = field(default_factory=set)

    def sql(self, text: str) -> None:
        self.conn.execute(text.replace("{role}", self.name).encode())

    def reader(self) -> int | None:
        """Return the process that streams from the slot."""
        query = "SELECT pid FROM pg_stat_activity WHERE usename = %s AND query LIKE 'START_REPLICATION%%'"
        row = self.conn.execute(query, [self.name]).fetchone()
        return row[0] if row else None

    @contextmanager
    def ending_the_session(self) -> Iterator[None]:
        before = self.reader()
        yield
        until(lambda: before is None or self.reader() != before, "the end of the task's session")

    def configure(self, properties: dict[str, str] | None = None) -> None:
        """Give the connector its first configuration with these properties."""
        environ = self.database.server.environ
        config = {
            "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
            "plugin.name": "pgoutput",
            "database.hostname": environ["PGHOST"],
            "database.port": environ["PGPORT"],
            "database.user": self.name,
            "database.password": environ["PGPASSWORD"],
            "database.dbname": self.database.name,
            "topic.prefix": self.name,
            "slot.name": self.name,
            "publication.name": "captured",
            "publication.autocreate.mode": "disabled",
            "table.include.list": LISTED,
            "topic.creation.default.partitions": "1",
            "topic.creation.default.replication.factor": "1",
            "errors.retry.delay.max.ms": "1000",
            "retriable.restart.connector.wait.ms": "1000",
        }
        with self.ending_the_session():
            self.client.put_config(self.name, config | (properties or {}))

    def restart(self) -> None:
        with self.ending_the_session():
            self.client.restart(self.name)

    def pause(self) -> None:
        self.client.pause(self.name)

    def delete_topic(self) -> None:
        admin, topic = administrator(self._kafka), f"{self.name}.public.orders"
        admin.delete_topics([topic])[topic].result(PATIENCE_SECONDS)

    def create_topic(self) -> None:
        admin, topic = administrator(self._kafka), f"{self.name}.public.orders"
        admin.create_topics([NewTopic(topic, 1, 1)])[topic].result(PATIENCE_SECONDS)

    def limit_topic(self, key: str, value: int) -> None:
        entry = ConfigEntry(key, str(value), incremental_operation=AlterConfigOpType.SET)
        resource = ConfigResource("topic", f"{self.name}.public.orders", incremental_configs=[entry])
        admin = administrator(self._kafka)
        admin.incremental_alter_configs([resource])[resource].result(PATIENCE_SECONDS)

    @property
    def _kafka(self) -> dict[str, str]:
        return {"bootstrap.servers": self.database.server.kafka}

    def judge(
        self, *, is_dangerous: bool = False, is_enough: Callable[[Outcome], bool] | None = None
    ) -> Outcome:
        """Write and look until the rows arrive or the watch leaves ok, or else until `is_enough`."""
        began, looks, critical_looks = time.monotonic(), list[dict[str, int]](), 0
        critical: Finding | None = None
        while True:
            looks.append({table: self._write(target) for table, target in self.targets.items()})
            time.sleep(LOOK_SECONDS)
            faults = self._faults()
            self._read()
            settled = looks[SETTLED_LOOKS:]
            flows = all(any(ids[table] in self.arrived for ids in settled) for table in self.targets)
            outcome = Outcome(flows, faults)
            critical = next((one for one in faults if one.severity is Severity.CRITICAL), critical)
            critical_looks += critical is not None
            if is_enough is not None:
                if is_enough(outcome):
                    return outcome
            elif flows:
                is_complete = all(row in self.arrived for ids in looks[:-1] for row in ids.values())
                if critical and is_complete and not is_dangerous:
                    return replace(outcome, broken_rule=f"all rows arrive, but it was critical: {critical}")
                return outcome
            elif faults and settled and not 0 < critical_looks < SECOND_THOUGHT_LOOKS:
                return outcome
            if time.monotonic() - began > NOTICED_SECONDS:
                what = "rows do not arrive, and it stays ok" if is_enough is None else "it did not settle"
                return replace(outcome, broken_rule=f"{what}: {[one.cause for one in faults]}")

    def settle(self) -> Outcome:
        """Wait until rows arrive and the watch is ok, so that the next fault is not hidden by the last."""
        return self.judge(is_enough=lambda outcome: outcome.flows and not outcome.findings)

    def _write(self, table: str) -> int:
        self.written += 1
        insert = SQL("INSERT INTO {} (id, note) VALUES (%s, %s)").format(Identifier(*table.split(".")))
        self.conn.execute(insert, [self.written, f"row-{self.written}-"])
        return self.written

    def _faults(self) -> tuple[Finding, ...]:
        assert self.sampler is not None
        findings = self.assessor.step(self.sampler.take()).verdict.all_findings
        faults = (one for one in findings if one.severity is not Severity.OK)
        return tuple(one for one in faults if not OF_THE_SURROUNDINGS.fullmatch(one.code))

    def _read(self) -> None:
        topics = self.consumer.list_topics(timeout=PATIENCE_SECONDS).topics
        own = {topic for topic in topics if self.name in topic}
        if own != {partition.topic for partition in self.consumer.assignment()}:
            self.consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING) for topic in own])
        for record in self.consumer.consume(10_000, 0.05):
            if record.error() is None:
                self.arrived.update(map(int, re.findall(rb"row-(\d+)-", record.value() or b"")))


@contextmanager
def administered_connector(name: str, database: Database) -> Iterator[AdministeredConnector]:
    """Yield a connector whose rows arrive. The environment must be that of the database's stack."""
    stack = database.server
    settings = {"bootstrap.servers": stack.kafka, "group.id": name, "auto.offset.reset": "earliest"}
    with ExitStack() as held:
        client = held.enter_context(
            ConnectClient(server_access(stack.connect_url, stack.kafka, None).connect)
        )
        consumer = held.enter_context(closing(Consumer({**settings, "enable.auto.commit": False})))
        connector = AdministeredConnector(
            name, database, client, held.enter_context(database.connect()), consumer
        )
        connector.sql(f"CREATE ROLE {name} LOGIN REPLICATION PASSWORD '{stack.environ['PGPASSWORD']}'")
        held.callback(connector.sql, f"DROP OWNED BY {name}; DROP ROLE {name}")
        connector.sql(SCHEMA)
        connector.configure()
        held.callback(client.delete, name)
        until(connector.reader, "streaming", pause_seconds=1.0)
        definition = Observer(stack.connect_url, "status", os.environ, lambda *_: None).fetch_definition(
            name, None
        )
        connector.sampler = held.enter_context(Sampler.of(definition))
        assert connector.settle().broken_rule == ""
        yield connector

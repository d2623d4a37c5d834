"""A pipeline in a database of its own that exists for one measurement."""

from __future__ import annotations

import json
import uuid
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import psycopg
from confluent_kafka import OFFSET_END
from psycopg import sql

from benchmarks.backlog import EVENTS_PER_TRANSACTION, write_events
from benchmarks.connectors import AGGREGATE_TYPE, wait_until
from benchmarks.servers import Servers
from outbox_connectors.definition import Definition
from outbox_connectors.definition_file import loading
from outbox_pipeline import provision
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.handle import open_pipeline
from outbox_pipeline.provision.destroy import destroy
from outbox_pipeline.servers.offset_reader import OffsetReader

PARTITIONS = 6
DELIVERY_SECONDS = 600.0


@dataclass(slots=True)
class TemporaryPipeline:
    """An applied pipeline whose connectors run."""

    definition: Definition
    conn: psycopg.Connection[Any]
    client: ConnectClient
    offsets: OffsetReader
    written: int = 0

    @property
    def topic(self) -> str:
        return self.definition.kafka.topic_of(AGGREGATE_TYPE)

    def write(self, events: int) -> None:
        """Commit events, a hundred per transaction."""
        write_events(self.conn, events)
        self.written += events

    def await_delivery(self) -> None:
        """Wait until the topic has as many records as `write` has committed events."""
        problem = f"events are missing in {self.topic}"
        wait_until(lambda: self.end() >= self.written, problem, DELIVERY_SECONDS, every=0.1)

    def end(self) -> int:
        """Return the sum of the topic's end offsets."""
        partitions = [(self.topic, number) for number in range(PARTITIONS)]
        return sum(self.offsets.offsets(partitions, OFFSET_END).values())

    def walsenders(self) -> list[int]:
        """Return the process ids of the walsenders."""
        question = (
            "SELECT active_pid FROM pg_replication_slots WHERE database = current_database() AND active"
        )
        return [pid for (pid,) in self.conn.execute(question)]

    def worker_ports(self) -> set[int]:
        """Return the ports of the workers that run a task."""
        states = (self.client.status(shard.connect.connector) for shard in self.definition.shards)
        tasks = (task for state in states if state for task in state.tasks if task.state == "RUNNING")
        return {int(task.worker_id.rpartition(":")[2]) for task in tasks}


@contextmanager
def applied(servers: Servers, shards: int, config: Mapping[str, int]) -> Iterator[TemporaryPipeline]:
    """Create a pipeline with `config` as connect.config, wait until it delivers; destroy it at the end."""
    name = f"bench{uuid.uuid4().hex[:8]}"
    definition = _definition(servers, name, shards, config)
    with psycopg.connect(servers.dsn("postgres"), autocommit=True) as conn:
        conn.execute(sql.SQL("CREATE DATABASE {}").format(sql.Identifier(name)))
    with open_pipeline(definition) as admin, psycopg.connect(servers.dsn(name), autocommit=True) as conn:
        provision.apply(admin)
        pipeline = TemporaryPipeline(definition, conn, admin.client, OffsetReader(definition.kafka, name))
        pipeline.write(EVENTS_PER_TRANSACTION)
        pipeline.await_delivery()
        yield pipeline
        destroy(admin, data=True)


def _definition(servers: Servers, name: str, shards: int, config: Mapping[str, int]) -> Definition:
    login = {
        "host": "${PGHOST}",
        "port": "${PGPORT}",
        "database": name,
        "user": name,
        "password": "${env:OUTBOX_CDC_PASSWORD}",
        "role_password": "${OUTBOX_CDC_PASSWORD}",
    }
    document = {
        "pipeline": name,
        "postgres": {"admin": servers.dsn(name), "connector": login, "shards": shards},
        "kafka": {
            "client": {"bootstrap.servers": servers.bootstrap},
            "topic": f"{name}.{{aggregate_type}}",
            "defaults": {"partitions": PARTITIONS, "replication_factor": 1},
            "aggregates": {AGGREGATE_TYPE: {}},
        },
        "connect": {"url": "${OUTBOX_CONNECT_URL}", "config": config},
    }
    return loading.loads(json.dumps(document), source=name, environ=servers.environ)

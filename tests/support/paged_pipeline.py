"""A pipeline with a real Prometheus that evaluates the rules of `outboxctl alerts`."""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import requests
from confluent_kafka import Consumer, KafkaException

from fixtures.stack import Database
from local_stack import java
from local_stack.instance import load
from local_stack.layout import Layout
from local_stack.programs import ensure_kafka
from outbox_pipeline.adopt.description import server_access
from outbox_pipeline.connect.client import ConnectClient
from support.free_port import free_port
from support.harness import Answer, Pipeline, Site, overlaid, site_document
from support.waiting import PATIENCE_SECONDS, until

SCRAPE_SECONDS = 15
_INSERT_EVENTS = """
INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, event_version, payload, occurred_at)
SELECT gen_random_uuid(), 'order', (n %% 101)::text, 'Placed', 1,
    jsonb_build_object('pad', md5(n::text) || md5(random()::text)), now() - %s::interval
FROM generate_series(1, %s) AS n
"""


class PagedPipeline(Pipeline):
    """A pipeline in a database of its own. Its processes and threads run until `close` is called."""

    def __init__(self, name: str, database: Database, folder: Path) -> None:
        document = site_document(name, database, database.server.environ["OUTBOX_CDC_PASSWORD"])
        changes = {"outbox": {"writers": []}, "connect": {"config": {"poll.interval.ms": 200}}}
        super().__init__(Site(database, overlaid(document, changes)), folder)
        self.name = name
        self.connect = ConnectClient(server_access(self.stack.connect_url, self.stack.kafka, None).connect)
        self.config: dict[str, str] = {}  # of a connector of ordinary tables
        self._ports = {"watch": free_port(), "relay": free_port(), "prometheus": free_port()}
        self._stopped = threading.Event()
        self._threads: list[threading.Thread] = []
        folder.mkdir()
        self.keep_file("outbox.yaml")

    def close(self) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join()
        self.kill()
        with self.connect:
            if self.name in self.connect.names():
                self.connect.delete(self.name)

    def options(self) -> list[str]:
        return (
            ["--url", self.stack.connect_url, "--connector", self.name] if self.config else super().options()
        )

    def environ(self) -> dict[str, str]:
        """Each process has no files from any earlier one, as in a new container."""
        return {**os.environ, **self.stack.environ, "XDG_STATE_HOME": tempfile.mkdtemp(dir=self.folder)}

    def register(self, rows: int, config: Mapping[str, str]) -> None:
        """Register a connector without heartbeats for an ordinary table with this many rows."""
        environ = self.stack.environ
        self.execute("CREATE TABLE orders (id serial PRIMARY KEY, note text DEFAULT md5(random()::text))")
        self.write_orders(rows)
        self.config = {
            "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
            "plugin.name": "pgoutput",
            "database.hostname": environ["PGHOST"],
            "database.port": environ["PGPORT"],
            "database.user": environ["PGUSER"],
            "database.password": environ["PGPASSWORD"],
            "database.dbname": self.database.name,
            "slot.name": self.name,
            "topic.prefix": self.name,
            "table.include.list": "public.orders",
            "topic.creation.default.partitions": "1",
            "topic.creation.default.replication.factor": "1",
            **config,
        }
        self.connect.put_config(self.name, self.config)

    def write(self, events: int = 1, age: str = "0s") -> None:
        self.execute(_INSERT_EVENTS, age, events)

    def write_overtaken(self, events: int) -> None:
        """Write events in one transaction, and commit another event just before it."""
        with self.database.connect() as conn, conn.transaction():
            conn.execute(_INSERT_EVENTS, ("0s", events))
            self.write()

    def write_orders(self, rows: int = 1) -> None:
        self.execute("INSERT INTO orders SELECT FROM generate_series(1, %s)", rows)

    def throttle(self, client_id: str, bytes_per_second: int) -> None:
        """Give a producer a quota, so that a backlog takes long without using the CPU."""
        instance = load(Layout(), self.stack.name)
        tool = java.tool(instance, ensure_kafka(instance, lambda line: None), "kafka.admin.ConfigCommand")
        entity = ["--entity-type", "clients", "--entity-name", client_id]
        change = ["--alter", "--add-config", f"producer_byte_rate={bytes_per_second}"]
        subprocess.run(
            [*tool, "--bootstrap-server", self.stack.kafka, *entity, *change], check=True, capture_output=True
        )

    def run(self, *arguments: str) -> Answer:
        """Run a command in a process of its own, with the variables of the stack."""
        with self.start(*arguments) as process:
            out, err = process.communicate()
        return Answer(process.returncode, out, err)

    def serve(self, service: str, *arguments: str) -> None:
        """Start the watch or the relay, with the port that Prometheus scrapes."""
        address = f"127.0.0.1:{self._ports[service]}"
        port = ["--interval", "5", "--serve", address] if service == "watch" else ["--listen", address]
        super().serve(service, *port, *arguments)

    def restart(self, service: str, *, gracefully: bool = False) -> None:
        self.stop(service) if gracefully else self.kill(service)
        self._stopped.wait(5)
        self.serve(service)

    def repeat(self, action: Callable[[], object], seconds: float) -> None:
        """Do something every so many seconds, in a thread."""

        def work() -> None:
            while not self._stopped.wait(seconds):
                action()

        self._threads.append(threading.Thread(target=work, daemon=True))
        self._threads[-1].start()

    def consume(self, group: str, records: int, seconds: float, *, pause: float = 0.0) -> None:
        """Join a group, commit up to this many records within this time, and leave."""
        settings = {"group.id": group, "auto.offset.reset": "earliest", "enable.auto.commit": False}
        deadline = time.monotonic() + seconds
        with closing(
            Consumer({"bootstrap.servers": self.stack.kafka, "log_level": 0, **settings})
        ) as consumer:
            consumer.subscribe([f"{self.name}.order"])
            while time.monotonic() < deadline and not self._stopped.wait(pause):
                record = consumer.poll(0.5)
                if records and record is not None and record.error() is None:
                    records -= 1
                    with suppress(KafkaException):
                        consumer.commit(message=record, asynchronous=False)

    def start_prometheus(self) -> None:
        """Start Prometheus, and wait until it has scraped the watch or the relay."""
        (self.folder / "rules.yml").write_text(self.succeed("alerts").out)
        targets = [f"127.0.0.1:{self._ports[service]}" for service in ("watch", "relay")]
        config = {
            "global": {"scrape_interval": f"{SCRAPE_SECONDS}s", "evaluation_interval": f"{SCRAPE_SECONDS}s"},
            "rule_files": ["rules.yml"],
            "scrape_configs": [{"job_name": "outbox", "static_configs": [{"targets": targets}]}],
        }
        (self.folder / "prometheus.yml").write_text(json.dumps(config))
        address = f"--web.listen-address=127.0.0.1:{self._ports['prometheus']}"
        self.spawn(
            "prometheus", ["prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=data", address]
        )
        until(lambda: self.query("outbox_finding"), "the first scrape", pause_seconds=1)

    def query(self, expression: str) -> list[Any]:
        url = f"http://127.0.0.1:{self._ports['prometheus']}/api/v1/query"
        with suppress(requests.ConnectionError):
            answer = requests.get(url, {"query": expression}, timeout=PATIENCE_SECONDS)
            return list(answer.json()["data"]["result"]) if answer.ok else []
        return []

    def pages(self) -> dict[str, float]:
        """Return when each critical alert first fired, in epoch seconds. The name includes a key or group."""
        assert self.query("up"), "Prometheus does not respond"
        found = {}
        for series in self.query('ALERTS{alertstate="firing", severity="critical"}[1d]'):
            labels = series["metric"]
            name = " ".join(labels[label] for label in ("alertname", "key", "group") if label in labels)
            found[name] = float(series["values"][0][0])
        return found

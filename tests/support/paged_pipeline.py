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

from fixtures.provision import PROGRAM, overlaid, site_document
from fixtures.stack import Database
from local_stack import java
from local_stack.instance import load
from local_stack.layout import Layout
from local_stack.programs import ensure_kafka
from outbox_pipeline.adopt.description import server_access
from outbox_pipeline.connect.client import ConnectClient
from support.free_port import free_port
from support.waiting import PATIENCE_SECONDS, until

SCRAPE_SECONDS = 15
_INSERT_EVENTS = """
INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, event_version, payload, occurred_at)
SELECT gen_random_uuid(), 'order', (n %% 101)::text, 'Placed', 1,
    jsonb_build_object('pad', md5(n::text) || md5(random()::text)), now() - %s::interval
FROM generate_series(1, %s) AS n
"""


class PagedPipeline:
    """A pipeline in a database of its own. Its processes and threads run until `close` is called."""

    def __init__(self, name: str, database: Database, folder: Path) -> None:
        self.name, self.database, self.folder, self.stack = name, database, folder, database.server
        self.client = ConnectClient(server_access(self.stack.connect_url, self.stack.kafka, None).connect)
        self.config: dict[str, str] = {}  # of a connector of ordinary tables
        self._options = ["-f", str(folder / "outbox.yaml")]
        self._ports = {"watch": free_port(), "relay": free_port(), "prometheus": free_port()}
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._stopped = threading.Event()
        self._threads: list[threading.Thread] = []
        folder.mkdir()

    def close(self) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join()
        for service in list(self._processes):
            self.kill(service)
        with self.client:
            if self.name in self.client.names():
                self.client.delete(self.name)

    def define(self, **sections: Mapping[str, Any]) -> None:
        document = site_document(self.name, self.database, self.stack.environ["OUTBOX_CDC_PASSWORD"])
        sections = overlaid(
            {"outbox": {"writers": []}, "connect": {"config": {"poll.interval.ms": 200}}}, sections
        )
        (self.folder / "outbox.yaml").write_text(json.dumps(overlaid(document, sections)))

    def register(self, rows: int, config: Mapping[str, str]) -> None:
        """Register a connector without heartbeats for an ordinary table with this many rows."""
        environ = self.stack.environ
        self.sql("CREATE TABLE orders (id serial PRIMARY KEY, note text DEFAULT md5(random()::text))")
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
        self.client.put_config(self.name, self.config)
        self._options = ["--url", self.stack.connect_url, "--connector", self.name]

    def sql(self, text: str, *values: object) -> list[Any]:
        with self.database.connect() as conn:
            cursor = conn.execute(text.encode(), values or None)
            return cursor.fetchall() if cursor.description is not None else []

    def write(self, events: int = 1, age: str = "0s") -> None:
        self.sql(_INSERT_EVENTS, age, events)

    def write_orders(self, rows: int = 1) -> None:
        self.sql("INSERT INTO orders SELECT FROM generate_series(1, %s)", rows)

    def throttle(self, client_id: str, bytes_per_second: int) -> None:
        """Give a producer a quota, so that a backlog takes long without using the CPU."""
        instance = load(Layout(), self.stack.name)
        tool = java.tool(instance, ensure_kafka(instance, lambda line: None), "kafka.admin.ConfigCommand")
        entity = ["--entity-type", "clients", "--entity-name", client_id]
        change = ["--alter", "--add-config", f"producer_byte_rate={bytes_per_second}"]
        subprocess.run(
            [*tool, "--bootstrap-server", self.stack.kafka, *entity, *change], check=True, capture_output=True
        )

    def run(self, *arguments: str) -> str:
        command = [str(PROGRAM), *self._options, *arguments]
        done = subprocess.run(command, env=self._environ(), capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def start(self, service: str, *arguments: str) -> None:
        """Start the watch or the relay. It has no files from any earlier process, as in a new container."""
        address = f"127.0.0.1:{self._ports[service]}"
        serve = ["--interval", "5", "--serve", address] if service == "watch" else ["--listen", address]
        self._spawn(service, [str(PROGRAM), *self._options, service, *serve, *arguments])

    def kill(self, service: str, *, gracefully: bool = False) -> None:
        process = self._processes.pop(service)
        process.terminate() if gracefully else process.kill()
        process.wait(PATIENCE_SECONDS)

    def restart(self, service: str, *, gracefully: bool = False) -> None:
        self.kill(service, gracefully=gracefully)
        self._stopped.wait(5)
        self.start(service)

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
        (self.folder / "rules.yml").write_text(self.run("alerts"))
        targets = [f"127.0.0.1:{self._ports[service]}" for service in ("watch", "relay")]
        config = {
            "global": {"scrape_interval": f"{SCRAPE_SECONDS}s", "evaluation_interval": f"{SCRAPE_SECONDS}s"},
            "rule_files": ["rules.yml"],
            "scrape_configs": [{"job_name": "outbox", "static_configs": [{"targets": targets}]}],
        }
        (self.folder / "prometheus.yml").write_text(json.dumps(config))
        address = f"--web.listen-address=127.0.0.1:{self._ports['prometheus']}"
        self._spawn(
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

    def _spawn(self, service: str, command: list[str]) -> None:
        with (self.folder / f"{service}.log").open("ab") as log:
            self._processes[service] = subprocess.Popen(
                command,
                cwd=self.folder,
                env=self._environ(),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def _environ(self) -> dict[str, str]:
        return {**os.environ, **self.stack.environ, "XDG_STATE_HOME": tempfile.mkdtemp(dir=self.folder)}

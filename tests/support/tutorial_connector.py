"""A connector as in Debezium's tutorial, an application beside it, and the faults that its slot suffers.

Each fault is a context manager that repairs it at the end. Works on every version that can be watched.
"""

from __future__ import annotations

import json
import shlex
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from threading import Event
from typing import Any, LiteralString

from fixtures.stack import Database
from outbox_pipeline.connect.client import ConnectClient
from support.harness import PROGRAM, run_outboxctl
from support.waiting import PATIENCE_SECONDS, until

TABLES = """
CREATE SCHEMA inventory;
CREATE TABLE inventory.customers (id serial PRIMARY KEY, name text);
CREATE TABLE inventory.orders (id serial PRIMARY KEY, quantity int);
INSERT INTO inventory.customers (name) SELECT 'old' FROM generate_series(1, 100);
INSERT INTO inventory.orders (quantity) VALUES (1);
CREATE TABLE filler (text text);
ALTER TABLE filler ALTER text SET STORAGE EXTERNAL;
CREATE PUBLICATION dbz_publication FOR TABLE inventory.customers, inventory.orders
"""
NEW_CUSTOMER = "INSERT INTO inventory.customers (name) VALUES ('new')"
OTHER_WAL = "INSERT INTO filler VALUES (repeat('x', 250000)); DELETE FROM filler"
DROP_IF_UNUSED = """
SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = %s AND NOT active
"""
PAUSE_SECONDS = 0.5  # between two repeated statements

Status = dict[str, Any]


@dataclass(frozen=True, slots=True)
class TutorialConnector:
    """The connector, its slot and its topic prefix are all called `name`."""

    name: str
    database: Database
    client: ConnectClient

    @property
    def config(self) -> dict[str, str]:
        environ = self.database.server.environ
        return {
            "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
            "plugin.name": "pgoutput",
            "database.hostname": environ["PGHOST"],
            "database.port": environ["PGPORT"],
            "database.user": environ["PGUSER"],
            "database.password": environ["PGPASSWORD"],
            "database.dbname": self.database.name,
            "database.server.name": self.name,  # topic.prefix, before Debezium 2
            "topic.prefix": self.name,
            "slot.name": self.name,
            "schema.include.list": "inventory",
            # The stack's broker creates no topics on demand.
            "topic.creation.default.partitions": "1",
            "topic.creation.default.replication.factor": "1",
        }

    def start(self, changes: Mapping[str, str] | None = None) -> None:
        """Create tables and connector, and wait until it streams."""
        self.sql(TABLES)
        self.client.put_config(self.name, {**self.config, **(changes or {})})
        self.await_streaming()

    def await_streaming(self) -> None:
        streaming = "SELECT FROM pg_stat_activity WHERE datname = %s AND query LIKE 'START_REPLICATION%%'"
        until(lambda: self.sql(streaming, self.database.name), "streaming", pause_seconds=0.3)

    def sql(self, text: LiteralString, *values: object) -> list[Any]:
        with self.database.connect() as conn:
            cursor = conn.execute(text, values or None)
            return cursor.fetchall() if cursor.description is not None else []

    def run(self, *arguments: str) -> Status:
        """Run `outboxctl --json` on this connector, and return its document."""
        selection = ["--connector", self.name, "--url", self.database.server.connect_url]
        password = self.database.server.environ["PGPASSWORD"]
        answer = run_outboxctl(["--json", *selection, *arguments], (password,))
        assert answer.out, answer.err
        return answer.document()

    def paste(self, command: str) -> None:
        """Run a printed step: one of outboxctl, or one of psql."""
        program, *words = shlex.split(command, comments=True)
        if program == "outboxctl":
            assert run_outboxctl(words, ()).code == 0
            return
        assert (program, words[0]) == ("psql", "-d")
        with self.database.connect() as conn:
            for option, statement in zip(words[::2], words[1::2], strict=True):
                if option == "-c":
                    conn.execute(statement.encode())

    def expect(self, *verdicts: str, with_time_left: bool = False) -> Status:
        """Run `status` until it gives one of the verdicts, and a forecast if that is asked for."""

        def given() -> Status | None:
            status = self.run("status", "--interval", "0.5")
            print(status["severity"], status["verdict"], status["cause"], flush=True)
            if with_time_left and not (status["slot"] and status["slot"]["seconds_left"]):
                return None
            return status if status["verdict"] in verdicts else None

        status = until(given, " or ".join(verdicts), pause_seconds=1.0)
        assert status is not None
        return status

    @contextmanager
    def watched(self, log: Path) -> Iterator[Callable[[], list[Status]]]:
        """Run `watch` as a process, with its own thresholds. The callable returns what it has printed."""

        def printed() -> list[Status]:
            return [json.loads(line) for line in log.read_text().split("\n")[:-1]]

        url = self.database.server.connect_url
        command = [str(PROGRAM), "--json", "--connector", self.name, "--url", url, "watch"]
        with log.open("wb") as file, subprocess.Popen(command, stdout=file) as process:
            try:
                until(printed, "the watch's first verdict")
                yield printed
                assert process.poll() is None
            finally:
                process.terminate()
                process.wait(PATIENCE_SECONDS)

    @contextmanager
    def repeating(self, statement: LiteralString) -> Iterator[None]:
        """Run a statement at an even pace while the block runs."""
        stopped = Event()

        def repeat() -> None:
            with self.database.connect() as conn:
                due = time.monotonic()
                while not stopped.wait(max(0.0, due - time.monotonic())):
                    conn.execute(statement)
                    due += PAUSE_SECONDS

        with ThreadPoolExecutor(1) as pool:
            writer = pool.submit(repeat)
            try:
                yield
            finally:
                stopped.set()
            writer.result()

    @contextmanager
    def wal_limit(self, limit: str) -> Iterator[None]:
        """Limit the WAL that slots keep, with checkpoints that follow soon after the limit is passed."""
        self._configure(f"SET max_slot_wal_keep_size = '{limit}'", "SET max_wal_size = '64MB'")
        try:
            yield
        finally:
            self._configure("RESET max_slot_wal_keep_size", "RESET max_wal_size")

    def _configure(self, *changes: str) -> None:
        with self.database.connect() as conn:
            for change in changes:
                conn.execute(f"ALTER SYSTEM {change}".encode())
            conn.execute("SELECT pg_reload_conf()")

    @contextmanager
    def failed_task(self) -> Iterator[None]:
        """Let the task fail at its next record."""
        converter = {"value.converter": "org.apache.kafka.connect.converters.ByteArrayConverter"}
        self.client.put_config(self.name, {**self.config, **converter})
        yield
        self.client.put_config(self.name, self.config)
        self.await_streaming()

    @contextmanager
    def long_transaction(self) -> Iterator[int]:
        """Keep a transaction open that has written. Yields its process id."""
        with self.database.connect() as conn, conn.transaction():
            conn.execute("SELECT pg_current_xact_id()")
            conn.execute("INSERT INTO filler VALUES ('')")
            yield conn.info.backend_pid

    @contextmanager
    def absent(self) -> Iterator[None]:
        """Delete the connector, which keeps its offset on every version of Connect, and register it again."""
        self.client.delete(self.name)
        yield
        self.client.put_config(self.name, self.config)

    def drop_slot(self) -> None:
        """Drop the slot as soon as nobody reads it."""
        until(lambda: self.sql(DROP_IF_UNUSED, self.name), "the slot is released")

    def lose_slot(self) -> None:
        """Let the server invalidate the slot, even if the connector keeps reading it."""
        lost = "SELECT FROM pg_replication_slots WHERE slot_name = %s AND wal_status = 'lost'"

        def is_lost() -> bool:
            self.sql("INSERT INTO filler VALUES (''); SELECT pg_switch_wal()")
            self.sql("CHECKPOINT")
            return bool(self.sql(lost, self.name))

        with self.long_transaction(), self.wal_limit("1MB"):
            until(is_lost, "the slot is lost")

"""A pipeline under load, and an operator who asks `outboxctl status` and pastes what it prints."""

from __future__ import annotations

import os
import secrets
import shlex
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, chdir, closing, contextmanager, suppress
from dataclasses import replace
from enum import StrEnum
from pathlib import Path
from typing import Any
from unittest import mock
from uuid import UUID, uuid4

import psycopg
import yaml
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, TopicPartition
from psycopg import sql

from fixtures.existing_outbox import DEBEZIUM_DEFAULT, ExistingOutbox
from fixtures.stack import Database, Stack, _drop, run
from outbox_connectors.definition import Definition
from outbox_connectors.errors import ExitCode
from outbox_pipeline.adopt.description import server_access
from outbox_pipeline.cli import status as status_command
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.servers.kafka.topic_reader import Reader
from outbox_pipeline.watch.run import one_shot
from outbox_pipeline.watch.thresholds import MIB, Thresholds
from support import past_retention
from support.crash_pipelines import DEFINITION
from support.harness import Answer, Pipeline, Site
from support.kafka_tools import kafka_tools
from support.waiting import PATIENCE_SECONDS, until

# A slow machine is no fault. A case lowers the threshold that it is about.
UNHURRIED = Thresholds(stuck=3600.0, stalled_critical=3600.0, quiet_bytes=2 * MIB)
SAMPLE_SECONDS = 10.0
STEADY_SECONDS = 5.0  # an operator acts on a further verdict only if it stays for so long
# These commands change nothing, and their exit code says what they found.
LOOKS = ("connectors status", "doctor", "plan", "audit")
FOUND = (ExitCode.DIFFERENT, ExitCode.WARNING, ExitCode.CRITICAL, ExitCode.UNREACHABLE)
FILE = "my shop.yaml"  # not the default, and in need of quotes
SERVICES = ("relay", "watch", "watch --heartbeat-only")


class Mode(StrEnum):
    """How an outbox is published."""

    CONNECTOR = "connector"
    SHARDS = "shards"
    RELAY = "relay"
    ADOPTED = "adopted"


class OperatedPipeline(Pipeline):
    """A pipeline in a database of its own. `written` holds the id of every committed event."""

    def __init__(self, stack: Stack, folder: Path, mode: Mode) -> None:
        self.name, self.mode = f"s{secrets.token_hex(4)}", mode
        document = yaml.safe_load(DEFINITION.format(name=self.name, database=self.name, **stack.environ))
        super().__init__(Site(Database(self.name, stack.conninfo(self.name), stack), document), folder)
        self.file = folder / FILE
        self.connect = ConnectClient(server_access(stack.connect_url, stack.kafka, None).connect)
        self.table = "outboxevent" if mode is Mode.ADOPTED else "outbox"  # where the application writes
        self.topic = f"{self.name}.event.order"
        self.written: list[str] = []
        self.writing = threading.Event()
        self.thresholds = UNHURRIED
        self.afterwards = ExitStack()  # what a case leaves to be undone
        self._pasted: list[list[str]] = []
        self.variables = {
            "PATH": f"{folder / 'bin'}:{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": str(folder),
            **{key: stack.environ[key] for key in ("PGPASSWORD", "OUTBOX_CDC_PASSWORD")},
        }

    def environ(self) -> dict[str, str]:
        """No variable leads to the server or to the definition: the commands must name them."""
        return self.variables

    def options(self) -> list[str]:
        return ["-f", FILE]

    def secrets(self) -> tuple[str, ...]:
        return (self.variables["PGPASSWORD"],)

    # -- setting up and taking down

    def set_up(self) -> None:
        """Create the pipeline, and start the relay or the heartbeat sender."""
        with psycopg.connect(self.stack.conninfo(), autocommit=True) as conn:
            conn.execute(sql.SQL("CREATE DATABASE {}").format(sql.Identifier(self.name)))
        kafka_tools(self.folder / "bin", self.stack.name)
        if self.mode is Mode.ADOPTED:
            self._adopt()
        else:
            self.keep_file(FILE)
            self.edit(connect={"config": {"poll.interval.ms": 50}})
        shards = 2 if self.mode is Mode.SHARDS else 1
        self.edit(
            postgres={"admin": self.database.conninfo, "shards": shards}, watch={"heartbeat_interval": "1s"}
        )
        if self.mode is Mode.RELAY:
            self.run("relay", "--init", "--stripes", "4")
            past_retention.age(self.definition, self.database.conninfo)
            self.serve("relay")
            # Until its first worker has started, the outbox has no publisher.
            until(lambda: self.status()["publisher"] == "relay", "the relay publishes", pause_seconds=0.5)
        else:
            self.run("apply")
            if self.mode is not Mode.ADOPTED:
                past_retention.age(self.definition, self.database.conninfo)
            self.serve("watch", "--heartbeat-only")
        if self.mode is Mode.ADOPTED:
            until(lambda: self.status()["reconciliation"]["kept_since"], "the new trigger counts")

    def _adopt(self) -> None:
        with Reader(server_access(self.stack.connect_url, self.stack.kafka, None).kafka) as reader:
            existing = ExistingOutbox(self.name, self.database, self.connect, reader)
            user, password = f"{self.name}_cdc", self.variables["OUTBOX_CDC_PASSWORD"]
            with self.database.connect() as conn:
                conn.execute(
                    sql.SQL("CREATE USER {} SUPERUSER PASSWORD {}").format(sql.Identifier(user), password)
                )
            login = {"database.user": user, "database.password": password}
            existing.start(DEBEZIUM_DEFAULT, {"publication.autocreate.mode": "filtered", **login})
        self.written += [event_id for _, event_id in existing.written]
        with mock.patch.dict(os.environ, self.stack.environ):
            self.run("adopt", "--connector", self.name, "--add-position")
        self.edit(outbox={"rows": "kept"})

    def close(self) -> None:
        """Start the servers that a case has left stopped, and remove the pipeline."""
        self.kill()
        run(self.stack.name, "up")
        with self.connect:
            for name in self.connect.names():
                if name.startswith(self.name):
                    self.connect.delete(name)
        _drop(self.stack, self.name)
        with psycopg.connect(self.stack.conninfo(), autocommit=True) as conn:
            conn.execute(sql.SQL("DROP ROLE IF EXISTS {}").format(sql.Identifier(f"{self.name}_cdc")))

    @property
    def shard(self) -> Definition:
        """The shard that faults are aimed at."""
        return self.definition.shards[-1]

    @property
    def connector(self) -> str:
        return self.shard.connect.connector

    def sql(self, text: str, *values: object) -> list[Any]:
        """Run a statement as the superuser; `{table}`, `{slot}` and `{publication}` are filled in."""
        names = self.shard.postgres
        return self.execute(
            text.format(table=self.table, slot=names.slot, publication=names.publication), *values
        )

    def create_slot_of_test_decoding(self) -> None:
        """Create the slot with that plug-in, although the stack of `make soak` allows only pgoutput."""
        setting = "FROM pg_settings WHERE name = 'output_plugin_libraries'"
        allow = f"SELECT set_config(name, 'test_decoding', true) {setting}"
        self.sql(allow + "; SELECT pg_create_logical_replication_slot('{slot}', 'test_decoding')")

    def set(self, **settings: str) -> None:
        """Change settings of the server until the case ends."""
        for name, value in settings.items():
            self.sql(f"ALTER SYSTEM SET {name} = '{value}'")
        self.sql("SELECT pg_reload_conf()")

    # -- the application

    def write(
        self, payload: str = "{}", aggregate_type: str = "order", first_id: UUID | None = None
    ) -> list[str]:
        """Commit four events of different aggregates, and return their ids. Orders must arrive."""
        ids = [first_id or uuid4(), uuid4(), uuid4(), uuid4()]
        columns = "aggregate_type, aggregate_id, event_type, payload, event_version, occurred_at"
        values = "%s, n::text, 'Placed', %s::jsonb, 1, now()"
        if self.mode is Mode.ADOPTED:
            columns, values = (
                "aggregatetype, aggregateid, type, payload",
                "%s, n::text, 'Placed', %s::jsonb",
            )
        insert = sql.SQL("INSERT INTO {} (id, {}) SELECT id, {} FROM unnest(%s) WITH ORDINALITY AS e(id, n)")
        with self.database.connect() as conn:
            conn.execute(
                insert.format(sql.Identifier(self.table), sql.SQL(columns), sql.SQL(values)),
                (aggregate_type, payload, ids),
            )
        if aggregate_type == "order":
            self.written += map(str, ids)
        return list(map(str, ids))

    @contextmanager
    def loaded(self) -> Iterator[None]:
        """Write events twice a second while `writing` is set, through every outage."""
        stop = threading.Event()

        def go() -> None:
            while not stop.wait(0.5):
                if self.writing.is_set():
                    with suppress(psycopg.Error):
                        self.write()

        self.writing.set()
        thread = threading.Thread(target=go, daemon=True)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join(PATIENCE_SECONDS)

    def missing(self, ids: list[str]) -> list[str]:
        """Return those of `ids` that a read_committed consumer does not find in the topic."""
        settings = {"bootstrap.servers": self.stack.kafka, "group.id": "ids", "enable.partition.eof": True}
        found = set()
        with closing(Consumer({**settings, "enable.auto.commit": False})) as consumer:
            unread = set(consumer.list_topics(self.topic, PATIENCE_SECONDS).topics[self.topic].partitions)
            consumer.assign([TopicPartition(self.topic, number, OFFSET_BEGINNING) for number in unread])
            while unread:
                record = consumer.poll(PATIENCE_SECONDS)
                assert record is not None
                if (error := record.error()) is None:
                    found.add(dict(record.headers() or [])["id"])
                elif error.code() == KafkaError._PARTITION_EOF:
                    unread.discard(record.partition())
        return [one for one in ids if one.encode() not in found]

    # -- the operator

    def run(self, *arguments: str, exits: int | None = ExitCode.OK) -> Answer:
        """Run `outboxctl` in this process, with the thresholds of the case."""
        with (
            chdir(self.folder),
            mock.patch.dict(os.environ, self.variables),
            mock.patch.object(status_command, "thresholds_of", return_value=self.thresholds),
            mock.patch.object(one_shot, "SILENCE_SECONDS", SAMPLE_SECONDS),
        ):
            done = super().run(*arguments)
        assert exits in (None, done.code), done.err + done.out
        return done

    def status(self) -> dict[str, Any]:
        found = self.run("--json", "status", "--interval", "0.5", exits=None).document()
        assert "error" not in found, found
        return found

    def await_comparison(self) -> None:
        """Wait until all rows that exist now have been compared with Kafka."""
        now = time.time()
        until(lambda: (self.status()["reconciliation"]["compared_until"] or 0) > now, "the comparison")

    def lower(self, **thresholds: Any) -> None:
        """Lower thresholds for this case, so that its verdict takes seconds instead of minutes."""
        self.thresholds = replace(self.thresholds, **thresholds)

    def forget(self) -> None:
        """Remove the samples that `status` remembers, which otherwise takes minutes."""
        for file in self.folder.glob(".*/**/*"):
            if file.is_file():
                file.unlink()

    def await_verdict(self, key: str, during: Callable[[], object] = lambda: None) -> dict[str, Any]:
        """Ask for the status until it has this verdict; `during` goes on between two questions."""
        self._pasted = []  # a new fault may need an old step
        said: list[str] = []

        def ask() -> dict[str, Any]:
            during()
            return found if (found := self._told(said))["verdict"] == key else {}

        return until(ask, key, pause_seconds=0.5)

    def _told(self, said: list[str]) -> dict[str, Any]:
        found = self.status()
        if said[-1:] != [found["verdict"]]:
            print(f"{time.strftime('%X')} {found['verdict']}: {found['cause']}\n  {found['next_step']}")
        said.append(found["verdict"])
        return found

    def exporting(self, **variables: str) -> AbstractContextManager[object]:
        """Set variables in the operator's shell while the block runs."""
        return mock.patch.dict(self.variables, variables)

    def paste(self, commands: list[str], also_exits: tuple[int, ...] = ()) -> str:
        """Paste commands into a shell, and return their output. None may fail or be refused."""
        self._pasted.append(commands)
        shown = ""
        for command in commands:
            words = shlex.split(command)
            assert "#" not in words
            print(time.strftime("%X"), "$", command)
            if (what := " ".join(words[3:])) in SERVICES:
                self.spawn(what, ["bash", "-c", f"exec {command}"])
                continue
            done = self.shell(command)
            allowed = [0, *also_exits, *(FOUND if what in LOOKS else ())]
            if "was deleted or replaced" in done.stdout + done.stderr:
                allowed.append(ExitCode.WARNING)  # no recovery brings back the events of pruned rows
            assert done.returncode in allowed, done.stdout + done.stderr
            shown += done.stdout + done.stderr
        return shown

    def follow_until_ok(self, during: Callable[[], object] = lambda: None) -> None:
        """Paste each further step once, until `status` has nothing to report twice in a row."""
        said: list[str] = []
        since, good = time.monotonic(), 0

        def ok() -> bool:
            nonlocal since, good
            during()
            found = self._told(said)
            assert not [note for note in found["notes"] if "apply" in note and found["publisher"] == "relay"]
            commands = found["next_step"]["commands"]
            good = good + 1 if found["severity"] == "ok" else 0
            if said[-2:-1] != said[-1:]:
                since = time.monotonic()
            elif found["verdict"] == "connector_flapping":  # about the restarts of the repair
                self.forget()
            elif not good and commands not in self._pasted and time.monotonic() - since > STEADY_SECONDS:
                self.paste(commands)
            return good > 1

        until(ok, "a status without a finding", pause_seconds=0.5)

    @contextmanager
    def case(self) -> Iterator[None]:
        """Begin without a past, and undo at the end what the case has left."""
        self.thresholds, self._pasted = UNHURRIED, []
        self.forget()
        try:
            with self.afterwards, self.loaded():
                yield
        finally:
            run(self.stack.name, "up")
            self.sql("ALTER SYSTEM RESET ALL")
            self.sql("SELECT pg_reload_conf()")

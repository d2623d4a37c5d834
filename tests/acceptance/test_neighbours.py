"""Every command of outboxctl runs in a database that others use too, and none of them is harmed.

The neighbours are an application that writes all the time, an ordinary Debezium connector with the usual
transformations, a native subscription, and a second pipeline.
"""

from __future__ import annotations

import re
import shlex
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, LiteralString

import click
import psycopg
import pytest
from psycopg import sql

from docs_site import command_help
from fixtures.stack import Database, Stack
from outbox_pipeline import outbox
from outbox_pipeline.destinations.kafka import event_topics
from outbox_pipeline.servers.kafka.topic_reader import Reader
from outbox_pipeline.servers.postgres import catalog, lsn
from support.harness import Answer, Pipeline, Site, overlaid, run_outboxctl, site_document
from support.waiting import PATIENCE_SECONDS, until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_apply")]

LONGEST_WAIT = "2s"
OPEN_SECONDS = 4.0  # how long a transaction keeps a command from getting its lock
COMMANDS = {
    tuple(context.command_path.split()[1:])
    for context in command_help.contexts()
    if not isinstance(context.command, click.Group)
}
# The inbox belongs to a consumer, so destroy leaves it.
CATALOG = """
    SELECT line FROM (
        SELECT concat_ws(' ', 'relation', oid::regclass, relreplident, relacl) FROM pg_class
        WHERE relnamespace <> 'pg_toast'::regnamespace
        UNION ALL SELECT concat_ws(' ', 'function', oid::regprocedure, proacl) FROM pg_proc
        UNION ALL SELECT concat_ws(' ', 'schema', nspname, nspacl) FROM pg_namespace WHERE nspname !~ 'temp'
        UNION ALL SELECT concat_ws(' ', 'trigger', tgname, tgrelid::regclass) FROM pg_trigger
        UNION ALL SELECT concat_ws(' ', 'publication', p) FROM pg_publication AS p
        UNION ALL SELECT concat_ws(' ', 'published', t) FROM pg_publication_tables AS t
        UNION ALL SELECT concat_ws(' ', 'large object', oid) FROM pg_largeobject_metadata
        UNION ALL SELECT concat_ws(' ', 'default rights', d) FROM pg_default_acl AS d
        UNION ALL SELECT concat_ws(' ', 'setting', s) FROM pg_db_role_setting AS s
        UNION ALL SELECT concat_ws(' ', 'role', rolname) FROM pg_roles
        UNION ALL SELECT concat_ws(' ', 'slot', slot_name) FROM pg_replication_slots
        WHERE database = current_database()
        UNION ALL SELECT concat_ws(' ', 'database', coalesce(datacl, acldefault('d', datdba)))
        FROM pg_database WHERE datname = current_database()
    ) AS catalog (line) WHERE line !~ 'inbox'
"""
APPLICATIONS = """
from outbox_consumers import Consumer
from outbox_consumers.webhooks import Webhooks

hooks = Webhooks("hooks", dsn={dsn!r})
app = Consumer({name!r}, dsn={dsn!r}, kafka={{"bootstrap.servers": {kafka!r}}}, topics=["{name}.order"])
renamed = Consumer("{name}-2", dsn={dsn!r}, kafka={{"bootstrap.servers": {kafka!r}}}, topics=app.topics)


@renamed.handler("Placed")
@app.handler("Placed")
def placed(conn, event):
    pass
"""


def add_event(conn: psycopg.Connection, table: str = "outbox") -> None:
    outbox.add(conn, aggregate_type="order", aggregate_id="1", event_type="Placed", payload={}, table=table)


@dataclass(slots=True)
class Application:
    """Adds a customer and an event for each outbox, ten times a second."""

    database: Database
    customers: list[int] = field(default_factory=list)
    _stop: threading.Event = field(default_factory=threading.Event)

    def _write(self, outboxes: tuple[str, ...]) -> None:
        with self.database.connect() as conn:
            conn.execute("SELECT set_config('lock_timeout', %s, false)", (LONGEST_WAIT,))
            while not self._stop.wait(0.1):
                with conn.transaction():
                    added = conn.execute("INSERT INTO customers DEFAULT VALUES RETURNING id").fetchall()
                    for table in outboxes:
                        add_event(conn, table)
                self.customers.append(added[0][0])

    @contextmanager
    def writing(self, *outboxes: str) -> Iterator[None]:
        """Write during the block. Raises LockNotAvailable at its end if an INSERT has waited too long."""
        self._stop.clear()
        with ThreadPoolExecutor(1) as pool:
            written = pool.submit(self._write, outboxes)
            try:
                yield
            finally:
                self._stop.set()
                written.result()

    @contextmanager
    def open_transaction(self) -> Iterator[None]:
        """Keep an event uncommitted for the first seconds of the block."""
        with psycopg.connect(self.database.conninfo) as conn:
            add_event(conn)
            commit = threading.Timer(OPEN_SECONDS, conn.commit)
            commit.start()
            try:
                yield
            finally:
                commit.join()


@dataclass(slots=True)
class Operator:
    """Runs outboxctl for one pipeline, and remembers which commands it has run."""

    pipeline: Pipeline
    used: set[tuple[str, ...]] = field(default_factory=set)

    def _words(self, line: str) -> list[str]:
        words = shlex.split(line)
        self.used |= {command for command in COMMANDS if tuple(words[: len(command)]) == command}
        return words

    def run(self, line: str, *, codes: tuple[int, ...] = (0,), file: bool = True) -> Answer:
        words = self._words(line)
        answer = self.pipeline.run(*words) if file else run_outboxctl(words, ())
        assert answer.code in codes, (line, answer)
        return answer

    def serve(self, line: str, done: Callable[[], object]) -> None:
        """Run a long-running command until it has done something."""
        with self.pipeline.start(*self._words(line)) as process:
            try:
                until(lambda: process.poll() is not None or done(), line)
            finally:
                process.terminate()
            said = process.communicate(timeout=PATIENCE_SECONDS)
        assert process.returncode == 0, (line, said)


@pytest.fixture
def second(own_roles: Callable[[Stack, str], None], untouched: Pipeline) -> Iterator[Pipeline]:
    """A second pipeline in the same database."""
    database, name = untouched.site.database, f"{untouched.site.definition.pipeline}_other"
    own_roles(database.server, f"{name}_cdc")
    document = site_document(name, database, database.server.environ["OUTBOX_CDC_PASSWORD"])
    other = {"outbox": {"table": "other_outbox", "writers": []}}
    pipeline = Pipeline(Site(database, overlaid(document, other)), untouched.folder)
    assert pipeline.run("apply", "--no-wait").code == 0
    yield pipeline
    pipeline.run("destroy", "--yes", "--data")


@pytest.fixture
def subscriber(untouched: Pipeline, new_database: Callable[[Stack], Database]) -> Iterator[Database]:
    """A database that subscribes to the new table customers."""
    source = untouched.site.database
    target = new_database(source.server)
    with source.connect() as publishing, target.connect() as subscribing:
        for conn in (publishing, subscribing):
            conn.execute("CREATE TABLE customers (id serial PRIMARY KEY)")
        publishing.execute("CREATE PUBLICATION customers FOR TABLE customers")
        publishing.execute("SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", (target.name,))
        create = sql.SQL(
            "CREATE SUBSCRIPTION customers CONNECTION {} PUBLICATION customers"
            " WITH (create_slot = false, slot_name = {}, copy_data = false, disable_on_error = true)"
        )
        subscribing.execute(create.format(source.conninfo, target.name))
        yield target
        subscribing.execute("DROP SUBSCRIPTION customers")


@pytest.fixture
def ordinary(untouched: Pipeline, subscriber: Database) -> Iterator[str]:
    """The name of a Debezium connector that copies the table customers to Kafka."""
    database, name = untouched.site.database, f"{subscriber.name}_copy"
    environ = database.server.environ
    config = {
        "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
        "plugin.name": "pgoutput",
        **{
            f"database.{key}": environ[f"PG{key.removesuffix('name').upper()}"]
            for key in ("hostname", "port", "user", "password")
        },
        "database.dbname": database.name,
        "topic.prefix": name,
        "slot.name": name,
        "table.include.list": "public.customers",  # its publication is Debezium's default: all tables
        "topic.creation.default.partitions": "1",
        "topic.creation.default.replication.factor": "1",
        "key.converter": "org.apache.kafka.connect.storage.StringConverter",
        "value.converter": "org.apache.kafka.connect.json.JsonConverter",
        "transforms": "unwrap,key",
        "transforms.unwrap.type": "io.debezium.transforms.ExtractNewRecordState",
        "transforms.key.type": "org.apache.kafka.connect.transforms.ExtractField$Key",
        "transforms.key.field": "id",
    }
    with untouched.client() as client, database.connect() as conn:
        client.put_config(name, config)
        until(
            lambda: (
                (slot := catalog.read_slot(conn, name))
                and slot.sender
                and slot.sender.application == "Debezium Streaming"
            )
        )
        yield name
        client.delete(name)
    event_topics.remove(untouched.site.definition, f"{name}.public.customers")


def rows(database: Database, query: str) -> list[Any]:
    with database.connect() as conn:
        return [row[0] for row in conn.execute(query.encode())]


def set_up(ours: Operator, second: Pipeline) -> None:
    other = second.site.definition.connect
    ours.run("init example --dry-run", file=False)
    ours.run(f"adopt --connector {other.connector} --dry-run", file=False)
    ours.run("plan", codes=(3,))
    for line in ("render", "alerts", "dashboard", "runbook slot_lost", "schema", "completion bash", "apply"):
        ours.run(line)


def look(ours: Operator) -> None:
    last_heartbeat = "SELECT id FROM outbox_heartbeat"
    before = rows(ours.pipeline.site.database, last_heartbeat)
    ours.serve("watch --no-history", lambda: rows(ours.pipeline.site.database, last_heartbeat) != before)
    for line in (
        "doctor",
        "status --interval 0.2 --no-history",
        "slots --interval 0.2",
    ):
        ours.run(line, codes=(0, 4, 5))
    for line in ("send order 2 Placed {}", "tail --from-beginning --max 1", "support-bundle", "ddl"):
        ours.run(line)
    ours.run("trace --key 2")
    database = ours.pipeline.site.database
    ours.run(f"failover-check --standby dbname={database.name}", codes=(2,))  # refused: no standby
    ours.run("replay --aggregate order 2 --reason test")


def control_the_connector(ours: Operator) -> None:
    definition = ours.pipeline.site.definition
    for line in ("list", "status", "validate", "pause", "resume", "restart", "stop", "offsets show"):
        ours.run(f"connectors {line}", codes=(0, 4))
    with ours.pipeline.site.admin() as conn:
        slot = until(
            lambda: None if (one := catalog.read_slot(conn, definition.postgres.slot)) and one.active else one
        )
    assert slot is not None
    position = lsn.text(slot.confirmed_lsn or 0)
    for line in (f"offsets set {position} --yes", "offsets reset --yes", "delete --yes", "register"):
        ours.run(f"connectors {line}")


def consume(ours: Operator) -> None:
    database, name = ours.pipeline.site.database, ours.pipeline.site.definition.pipeline
    text = APPLICATIONS.format(dsn=database.conninfo, name=name, kafka=database.server.kafka)
    Path("neighbourly.py").write_text(text, "utf-8")
    ours.run("inbox init --durable --webhooks", file=False)
    ours.serve("consume neighbourly:app", lambda: rows(database, "SELECT 1 FROM inbox LIMIT 1"))
    ours.run("check neighbourly:app", codes=(0, 4), file=False)
    for line in (
        "rewind neighbourly:app --to 2020-01-01",
        "inbox maintain neighbourly:app",
        "inbox status",
        f"inbox forget --consumer {name} --since 2020-01-01 --reason test --yes",
        "webhooks add acme https://acme.invalid --event Placed --secret ${env:ACME_SECRET}",
        "webhooks rotate acme --secret ${env:ACME_NEXT_SECRET}",
        *(f"webhooks {verb} acme" for verb in ("pause", "resume", "deliveries", "retry")),
        "webhooks test acme --app neighbourly:hooks --dry-run",
        "webhooks list",
        "webhooks remove acme --yes",
        *(f"dead-letters {verb} --consumer {name}" for verb in ("list", "show", "retry", "discard --yes")),
        *(f"dead-letters {verb} --parked" for verb in ("list", "show", "retry", "discard --yes")),
        f"inbox rename neighbourly:renamed --from {name}",
    ):
        ours.run(line, file=False)


def change_the_publisher(ours: Operator, application: Application) -> None:
    with application.open_transaction():
        ours.run("relay --init --stripes 1")
    ours.run("switch --to relay")
    archived = "SELECT count(*) FROM outbox_history"
    before = rows(application.database, archived)
    ours.serve("relay", lambda: rows(application.database, archived) != before)
    for verb in ("list", "retry --all", "discard --all --yes"):
        ours.run(f"dead-letters outbox {verb}")
    with application.open_transaction():
        ours.run("switch --to cdc")
    ours.run("connectors stop")
    idle: LiteralString = "FROM pg_replication_slots WHERE slot_name = {slot} AND NOT active"
    until(lambda: ours.pipeline.sql("SELECT pg_drop_replication_slot(slot_name) " + idle))
    ours.run("recover")
    ours.run("write-off --reason test --yes")
    with application.open_transaction():
        ours.run("reshard 2")
    ours.pipeline = ours.pipeline.changed(postgres={"shards": 2}, outbox={"retention": "1s"})
    ours.run("audit")
    ours.run("prune")


def copied_customers(pipeline: Pipeline, connector: str, last: int) -> list[int]:
    """Read the keys of the ordinary connector's topic, until the last customer or the connector's failure."""
    keys: list[int] = []
    deadline = time.monotonic() + PATIENCE_SECONDS
    with Reader(pipeline.site.definition.kafka) as reader, pipeline.client() as client:
        reader.follow(re.compile(rf"{connector}\.public\.customers"))
        while last not in keys and time.monotonic() < deadline:
            status = client.status(connector)
            assert status is not None
            assert not status.failed, status.trace_line
            keys += [int(record.key or b"0") for record in reader.read(0.5)]
    return keys


@pytest.mark.soak
def test_no_command_disturbs_other_connectors_or_subscribers_of_the_same_database(
    subscriber: Database,
    ordinary: str,
    second: Pipeline,
    own_pipeline: Pipeline,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    database = own_pipeline.site.database
    secrets = {
        name: f"whsec_{letter * 32}" for name, letter in (("ACME_SECRET", "a"), ("ACME_NEXT_SECRET", "b"))
    }
    for name, value in {**database.server.environ, **secrets, "PGDATABASE": database.name}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(own_pipeline.folder)
    monkeypatch.syspath_prepend(own_pipeline.folder)
    ours, application, before = Operator(own_pipeline), Application(database), set(rows(database, CATALOG))
    readers = "SELECT active_pid FROM pg_replication_slots WHERE slot_name = ANY('{%s}') ORDER BY slot_name"
    readers %= f"{subscriber.name},{ordinary},{second.site.definition.postgres.slot}"
    sessions = until(lambda: all(found := rows(database, readers)) and found)

    with application.writing("other_outbox"):
        set_up(ours, second)
    with application.writing("other_outbox", "outbox"):
        look(ours)
        control_the_connector(ours)
        consume(ours)
        change_the_publisher(ours, application)
        ours.run("destroy --yes")
    with application.writing("other_outbox"):
        ours.run("destroy --yes --data")

    assert COMMANDS - ours.used == set(), "every command must run in this test"
    assert rows(database, readers) == sessions, "no neighbour had to connect again"
    assert set(rows(database, CATALOG)) ^ before == set()
    written = application.customers
    assert copied_customers(own_pipeline, ordinary, written[-1]) == written
    until(lambda: written[-1] in rows(subscriber, "TABLE customers"), "the subscription catching up")
    assert rows(subscriber, "TABLE customers ORDER BY id") == written
    audited = second.run("--json", "audit").document()
    assert (audited["delivered"], audited["missing"], audited["duplicated"]) == (len(written), [], 0)

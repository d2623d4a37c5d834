"""Each fault of a connector's database, through `validate`, `register`, `doctor` and `status`, and its step.

The reference for every prediction is a real task: the faulty connector is also given to Kafka Connect
directly, and the fault must then show. The short form does that for the first fault of each code, the long
form for all. Both follow the step of every fault until a row arrives.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import psycopg
import pytest
from psycopg.sql import SQL, Identifier

from fixtures.existing_outbox import ExistingOutbox, Properties, tables_connector
from fixtures.stack import TEST_STACK, Database, Stack, in_use, run, running_stack
from outbox_connectors.errors import ExitCode
from support.run_length import LONG
from support.served_watch import served_watch
from support.waiting import PATIENCE_SECONDS, until

MODE = "publication.autocreate.mode"
FILTERED = {MODE: "filtered"}
ORDERS = "CREATE TABLE orders (id int PRIMARY KEY, n int); "
KEYLESS_ORDERS = "CREATE TABLE orders (id int, n int); "
PARTITIONED = (
    "CREATE TABLE orders (id int PRIMARY KEY, n int) PARTITION BY RANGE (id); "
    "CREATE TABLE part PARTITION OF orders DEFAULT; "
)
TAGS = "CREATE TABLE tags (n int); "
UPDATED_TAGS = "INSERT INTO tags VALUES (0); UPDATE tags SET n = 1"
CHILD = "CREATE TABLE child () INHERITS (orders); INSERT INTO child VALUES (-1, 0)"
PUBLISHED = "CREATE PUBLICATION dbz_publication FOR TABLE orders; "
EMPTY_PUBLICATION = "CREATE PUBLICATION dbz_publication; "
REPLICATES = "ALTER ROLE {role} REPLICATION; "
READS = "GRANT SELECT ON orders TO {role}; "
CREATES = "GRANT CREATE ON DATABASE {database} TO {role}; "
OWNS = "ALTER TABLE orders OWNER TO {role}; "


@dataclass(frozen=True)
class Setup:
    """A database, and a connector for its table `orders`: a superuser, unless `sql` names its role.

    `relapse` causes the same fault again under the repaired connector, while its task runs. Faults without
    it affect only a task that starts.
    """

    sql: str
    properties: Properties = field(default_factory=dict)
    settings: Mapping[str, str] = field(default_factory=dict)
    relapse: str = ""


# The code of the finding, and words of its cause.
FAULTS = {
    ("server_setting", "wal_level is replica"): Setup(ORDERS, settings={"wal_level": "replica"}),
    ("server_setting", "max_replication_slots"): Setup(ORDERS, settings={"max_replication_slots": "0"}),
    ("server_setting", "max_wal_senders"): Setup(ORDERS, settings={"max_wal_senders": "0"}),
    ("server_setting", "decoderbufs"): Setup(ORDERS, {"plugin.name": None}),
    ("no_replication", "lacks the REPLICATION"): Setup(
        ORDERS + PUBLISHED + READS, relapse="ALTER ROLE {role} NOREPLICATION"
    ),
    ("unreadable_table", "cannot read public.orders"): Setup(ORDERS + PUBLISHED + REPLICATES),
    ("unreadable_table", "the snapshot needs"): Setup(
        ORDERS + PUBLISHED + REPLICATES + "GRANT SELECT (id) ON orders TO {role}"
    ),
    ("publication_missing", "does not exist"): Setup(
        KEYLESS_ORDERS, {MODE: "disabled"}, relapse="DROP PUBLICATION dbz_publication"
    ),
    ("publication_case", "does not quote"): Setup(
        ORDERS + 'CREATE PUBLICATION "Orders" FOR TABLE orders', {"publication.name": "Orders"}
    ),
    ("publication_refused", "requires a superuser"): Setup(ORDERS + TAGS + REPLICATES + READS + CREATES),
    ("publication_refused", "lacks CREATE"): Setup(ORDERS + REPLICATES + OWNS, FILTERED),
    ("publication_refused", "not own public.orders"): Setup(ORDERS + REPLICATES + READS + CREATES, FILTERED),
    ("publication_refused", "not own the publication"): Setup(
        ORDERS + EMPTY_PUBLICATION + REPLICATES + OWNS, FILTERED
    ),
    ("publication_refused", "cannot be filtered"): Setup(
        ORDERS + "CREATE PUBLICATION dbz_publication FOR ALL TABLES", FILTERED
    ),
    ("publication_refused", "unlogged"): Setup(
        ORDERS + "CREATE UNLOGGED TABLE tags (n int)", {**FILTERED, "table.include.list": None}
    ),
    ("publication_refused", "skipped.operations"): Setup(
        ORDERS + EMPTY_PUBLICATION, {**FILTERED, "skipped.operations": "d"}
    ),
    ("publication_refused", "quote"): Setup(ORDERS, {"publication.name": "shop-orders"}),
    ("publication_refused", "capital letters"): Setup(ORDERS, {"publication.name": "Orders"}),
    ("no_replica_identity", "public.tags"): Setup(
        ORDERS + TAGS + UPDATED_TAGS,
        relapse="ALTER PUBLICATION dbz_publication ADD TABLE tags",
    ),
    ("no_replica_identity", "public.orders"): Setup(
        KEYLESS_ORDERS, FILTERED, relapse="ALTER TABLE orders REPLICA IDENTITY DEFAULT"
    ),
    ("no_replica_identity", "public.child"): Setup(
        ORDERS + CHILD,
        FILTERED,
        relapse="ALTER TABLE child REPLICA IDENTITY DEFAULT",
    ),
    ("not_published", "public.orders"): Setup(
        ORDERS,
        {MODE: "no_tables", "table.include.list": None},
        relapse="ALTER PUBLICATION dbz_publication DROP TABLE orders",
    ),
    ("partition_root", "are filtered out"): Setup(
        PARTITIONED, relapse="ALTER PUBLICATION dbz_publication SET (publish_via_partition_root = false)"
    ),
}
FIRST_OF_CODE = dict(reversed(list(FAULTS)))
WORKING = {
    "filtered, and up to date": Setup(ORDERS + PUBLISHED + REPLICATES + READS, FILTERED),
    "an identity by Debezium": Setup(KEYLESS_ORDERS, {"replica.identity.autoset.values": "public.*:FULL"}),
    "partitions by their root": Setup(PARTITIONED, {**FILTERED, "publish.via.partition.root": "true"}),
    "a pattern of Java": Setup(ORDERS + TAGS, {**FILTERED, "table.include.list": r"public\.o\p{Alpha}+"}),
}
# Unit tests have these decisions, so only the long form starts a task for them.
ALSO_WORKING = {
    "a publication by hand": Setup(ORDERS + TAGS + PUBLISHED + REPLICATES + READS),
    "filtered by the owner": Setup(ORDERS + TAGS + REPLICATES + CREATES + OWNS, FILTERED),
    "no snapshot": Setup(ORDERS + PUBLISHED + REPLICATES, {"snapshot.mode": "no_data"}),
    "only a snapshot": Setup(ORDERS + TAGS + READS, {"snapshot.mode": "initial_only", "plugin.name": None}),
    "only inserts": Setup(ORDERS + TAGS, {"skipped.operations": "u,d"}),
}


@dataclass
class Connector:
    """A connector's file, with its database."""

    servers: ExistingOutbox
    config: dict[str, str]
    rows: int = 0

    def run(self, *arguments: str, exits: int | None = 0) -> dict[str, Any]:
        Path("c.json").write_text(json.dumps({"name": self.servers.name, "config": self.config}), "utf-8")
        return self.servers.run(
            "--json", "connectors", *arguments, "--file", "c.json", exits=exits
        ).document()

    def register(self, *options: str, exits: int = 0) -> dict[str, Any]:
        return self.run("register", "--wait", "0", *options, exits=exits)

    def look(self, command: str) -> dict[str, Any]:
        return self.servers.run("--json", "--connector", self.servers.name, command, exits=None).document()

    def critical_status(self) -> list[dict[str, Any]]:
        """Return the critical findings of `status`, including its verdict."""
        status = self.look("status")
        return critical({"findings": [{**status, "code": status["verdict"]}, *status["findings"]]})

    def follow(self, document: dict[str, Any]) -> None:
        """Do what the steps of the critical findings say."""
        for finding in critical(document):
            advice, server = finding["next_step"]["advice"], self.servers.database.server
            script = [*re.findall(r"CONNECTOR_ROLE=\w+", advice), *finding["next_step"]["commands"]]
            subprocess.run(["bash", "-ec", "\n".join(script)], check=True, timeout=PATIENCE_SECONDS)
            self.config |= dict(re.findall(r'([\w.]+)="(.*?)"', advice))
            if "restart PostgreSQL" in advice:
                restart(server)

    def has_failed(self) -> bool:
        status = self.servers.client.status(self.servers.name)
        return status is not None and status.failed

    def is_streaming(self) -> bool:
        query = "SELECT FROM pg_stat_activity WHERE datname = %s AND query LIKE 'START_REPLICATION%%'"
        return bool(self.servers.sql(query, self.servers.database.name))

    def update_every_table(self) -> None:
        with self.servers.database.connect() as conn:
            for (table,) in conn.execute("SELECT tablename FROM pg_tables WHERE schemaname = 'public'"):
                conn.execute(SQL("UPDATE {} SET n = 1").format(Identifier(table)))

    def await_row(self) -> None:
        """Write a row, unless the connector only takes a snapshot, and wait for the newest row's record."""
        if self.config.get("snapshot.mode") != "initial_only":
            until(self.is_streaming, "streaming")
            self.rows += 1
            self.servers.sql("INSERT INTO orders VALUES (%s, 0)", self.rows)

        def has_arrived() -> bool:
            self.servers.reader.follow(re.compile(rf"{self.servers.name}\.public\.orders"))
            return any(b"id=%d," % self.rows in (one.value or b"") for one in self.servers.reader.read(0.2))

        until(has_arrived, "the row's record")


NewConnector = Callable[[Setup], Connector]


def critical(document: dict[str, Any]) -> list[dict[str, Any]]:
    return [finding for finding in document["findings"] if finding["severity"] == "critical"]


def restart(server: Stack) -> None:
    server.stop("postgres")
    server.start("postgres")


@pytest.fixture(scope="module")
def server(request: pytest.FixtureRequest) -> Iterator[Stack]:
    """A PostgreSQL whose settings and roles concern no other test."""
    name = f"{TEST_STACK}-checks"
    major = getattr(request, "param", "18")  # 19 decodes with wal_level=replica too
    with in_use(name):
        run(name, "reset")
        run(name, "up", "--postgres", major, "postgres")
        yield running_stack(name)


@pytest.fixture
def new_connector(
    existing: ExistingOutbox,
    server: Stack,
    new_database: Callable[[Stack], Database],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> NewConnector:
    """A factory: a connector's file for a set-up, each time with another name, role and database."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    for variable in ("PGPORT", "PGPASSWORD"):
        monkeypatch.setenv(variable, server.environ[variable])
    monkeypatch.setattr("outbox_pipeline.cli.status.INTERVAL_SECONDS", 0.2)
    monkeypatch.setattr("outbox_pipeline.cli.status.WAIT_SECONDS", 0)
    suffixes = iter("ab")

    def create(setup: Setup) -> Connector:
        servers = replace(existing, name=existing.name + next(suffixes), database=new_database(server))
        servers.sql(f"CREATE ROLE {servers.name} LOGIN PASSWORD '{os.environ['PGPASSWORD']}'")
        servers.sql(setup.sql.format(role=servers.name, database=servers.database.name))
        servers.sql("INSERT INTO orders VALUES (0, 0)")

        properties = {
            **tables_connector(),
            "table.include.list": "public.orders",
            "value.converter": "org.apache.kafka.connect.storage.StringConverter",
            "poll.interval.ms": "20",
            "slot.max.retries": "0",
            "errors.max.retries": "0",
            **({"database.user": servers.name} if "{role}" in setup.sql else {}),
        }
        return Connector(servers, servers.config({**properties, **setup.properties}))

    return create


@pytest.mark.slow
@pytest.mark.parametrize(("code", "words"), FAULTS)
def test_validate_register_doctor_and_status_report_each_database_misconfiguration(
    new_connector: NewConnector, server: Stack, code: str, words: str
) -> None:
    setup = FAULTS[code, words]
    checked, unchecked = new_connector(setup), new_connector(setup)
    client = checked.servers.client
    for setting, value in setup.settings.items():
        checked.servers.sql(f"ALTER SYSTEM SET {setting} = {value}")
        restart(server)

    def names_it(document: dict[str, Any]) -> bool:
        return any(one["code"] == code and words in one["cause"] for one in critical(document))

    validated = checked.run("validate", exits=ExitCode.CRITICAL)
    assert names_it(validated)
    for options in (["--dry-run"], []):
        assert critical(checked.register(*options, exits=ExitCode.REFUSED)) == critical(validated)
    assert checked.servers.name not in client.names()
    checked.update_every_table()

    if LONG or words == FIRST_OF_CODE[code]:
        unchecked.register("--accept-change", "--dry-run", exits=ExitCode.CRITICAL)
        client.put_config(unchecked.servers.name, unchecked.config)
        starts = code in ("no_replica_identity", "not_published", "partition_root", "publication_case")
        until(unchecked.is_streaming if starts else unchecked.has_failed, "the predicted start")
        if code == "no_replica_identity":
            with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState):
                unchecked.update_every_table()
        assert names_it(unchecked.look("doctor"))
        assert words in str(unchecked.critical_status())
        client.delete(unchecked.servers.name)

    checked.follow(validated)
    assert not critical(checked.register())
    checked.await_row()
    checked.update_every_table()

    if setup.relapse:
        assert not checked.critical_status()
        checked.servers.sql(setup.relapse.format(role=checked.servers.name))
        until(lambda: words in str(checked.critical_status()), "the fault, once the statistics are current")


@pytest.mark.slow
def test_dropping_the_primary_key_of_a_published_table_is_reported_as_critical(
    new_connector: NewConnector,
) -> None:
    connector = new_connector(Setup(ORDERS))
    servers = connector.servers
    connector.register()
    connector.await_row()

    servers.sql("UPDATE orders SET n = 1; ALTER TABLE orders DROP CONSTRAINT orders_pkey")
    with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState):
        connector.update_every_table()
    until(connector.critical_status, "current statistics")

    status = servers.run("--connector", servers.name, "status", exits=ExitCode.CRITICAL).out
    assert status.startswith("critical: database_problem: ")
    assert "public.orders" in status.splitlines()[0]
    assert [one["code"] for one in critical(connector.look("doctor"))] == ["no_replica_identity"]

    overview = servers.run("--url", servers.client.url, "status", exits=None).out
    assert re.search(rf"{servers.name} +critical +database_problem .*public\.orders", overview)

    with served_watch(Path.cwd(), of=("--connector", servers.name)) as watch:
        firing = re.compile(r'outbox_finding\{.*key="database_problem".*\} 2')
        until(lambda: firing.search(watch.get("/metrics")), "the metric of the alert")
        connector.follow({"findings": connector.critical_status()})
        connector.update_every_table()
        until(lambda: not firing.search(watch.get("/metrics")), "the end of the alert")


@pytest.mark.slow
def test_a_new_table_without_a_primary_key_gives_a_warning_with_a_permanent_fix(
    new_connector: NewConnector,
) -> None:
    connector = new_connector(Setup(ORDERS))
    servers = connector.servers
    connector.register()
    connector.await_row()

    servers.sql(TAGS)
    servers.sql("INSERT INTO tags VALUES (1); CREATE TABLE backup AS SELECT * FROM orders")
    status = servers.run("--connector", servers.name, "status", exits=ExitCode.WARNING).out
    assert status.startswith("warning: database_problem: there is no replica identity on public.backup, pub")

    def cure() -> list[str]:
        report = connector.look("doctor")
        assert not critical(report)
        (step,) = (one["next_step"] for one in report["findings"] if one["code"] == "wide_publication")
        return ["bash", "-c", *step["commands"]]

    # A command from before an update would leave out the table that the update adds.
    outdated = cure()
    servers.sql("CREATE TABLE items (n int PRIMARY KEY)")
    connector.config["table.include.list"] += ",public.items"
    connector.run("register", "--force")
    assert subprocess.run(outdated, check=False, timeout=PATIENCE_SECONDS).returncode != 0
    until(connector.is_streaming, "streaming")
    subprocess.run(cure(), check=True, timeout=PATIENCE_SECONDS)

    servers.sql("CREATE TABLE later (n int)")
    connector.update_every_table()
    connector.await_row()
    assert "publication" not in str(connector.look("status")["findings"])
    assert connector.look("status")["verdict"] != "database_problem"


@pytest.mark.slow
@pytest.mark.parametrize("name", [*WORKING, *ALSO_WORKING] if LONG else WORKING)
def test_register_accepts_database_setups_that_work(new_connector: NewConnector, name: str) -> None:
    connector = new_connector((WORKING | ALSO_WORKING)[name])
    assert not critical(connector.register())
    connector.await_row()
    connector.update_every_table()
    assert not critical(connector.run("validate", exits=None))


@pytest.mark.slow
@pytest.mark.parametrize("key", ["plugin.name", "publication.name", MODE])
def test_validate_reports_a_missing_replica_identity_in_a_config_with_env_variables(
    new_connector: NewConnector, key: str
) -> None:
    connector = new_connector(Setup(ORDERS + TAGS, {key: "${env:PGUSER}"}))
    (finding,) = critical(connector.run("validate", exits=None))
    assert finding["cause"].startswith("there is no replica identity on public.tags")

    connector.servers.sql("ALTER TABLE tags ADD PRIMARY KEY (n)")
    harmless = connector.run("validate", exits=None)
    assert not critical(harmless)
    assert any(f"only the worker can resolve {key}" in one["cause"] for one in harmless["findings"])


@pytest.mark.slow
def test_register_rejects_row_level_security_that_would_empty_the_snapshot(
    new_connector: NewConnector,
) -> None:
    secured = "ALTER TABLE orders ENABLE ROW LEVEL SECURITY"
    connector = new_connector(Setup(ORDERS + READS + secured, {"snapshot.mode": "initial_only"}))
    for condition, severities in (("true", []), ("id > 0", ["warning"])):
        connector.servers.sql(f"CREATE POLICY visible ON orders USING ({condition})")
        findings = connector.run("validate", exits=None)["findings"]
        assert [one["severity"] for one in findings if one["code"] == "row_security"] == severities
        connector.servers.sql("DROP POLICY visible ON orders")

    connector.follow(connector.register(exits=ExitCode.REFUSED))
    assert not critical(connector.register())
    connector.await_row()


@pytest.mark.slow
def test_doctor_warns_of_an_all_tables_publication_even_when_postgresql_is_down(
    new_connector: NewConnector, server: Stack
) -> None:
    connector = new_connector(Setup(ORDERS))
    connector.register()
    until(connector.is_streaming, "streaming")
    server.kill("postgres")
    try:
        report = connector.look("doctor")
    finally:
        server.start("postgres")
    assert "all_tables" in [finding["code"] for finding in report.get("findings", ())], report


@pytest.mark.slow
def test_a_connector_update_is_rejected_only_for_problems_that_it_introduces(
    new_connector: NewConnector,
) -> None:
    others = "CREATE TABLE a (n int); CREATE TABLE b (n int)"
    listed = {"table.include.list": "public.orders,public.a,public.b"}
    connector = new_connector(Setup(ORDERS + TAGS + PUBLISHED + others, listed))
    connector.register("--accept-change", exits=ExitCode.CRITICAL)
    connector.await_row()

    connector.config["table.include.list"] = "public.orders,public.a"
    assert connector.register(exits=ExitCode.CRITICAL)["applied"]

    connector.config["table.include.list"] = "public.orders,public.tag.*"
    connector.follow(connector.register(exits=ExitCode.REFUSED))
    assert not critical(connector.register())
    connector.update_every_table()


@pytest.mark.slow
@pytest.mark.parametrize("identity", ["REPLICA IDENTITY FULL", "ADD PRIMARY KEY (twice)"])
def test_register_rejects_a_replica_identity_with_an_unpublished_generated_column(
    new_connector: NewConnector, identity: str
) -> None:
    generated = "ALTER TABLE orders ADD twice int GENERATED ALWAYS AS (2 * id) STORED"
    connector = new_connector(Setup(f"{KEYLESS_ORDERS} {generated}; ALTER TABLE orders {identity}"))
    (finding,) = critical(connector.register(exits=ExitCode.REFUSED))
    assert (finding["code"], finding["next_step"]["commands"]) == ("no_replica_identity", [])

    connector.servers.sql(PUBLISHED)
    with pytest.raises(psycopg.errors.InvalidColumnReference):
        connector.update_every_table()

    connector.servers.sql("ALTER PUBLICATION dbz_publication SET (publish_generated_columns = stored)")
    connector.update_every_table()
    connector.register("--dry-run")


@pytest.mark.slow
def test_register_warns_if_neither_kafka_nor_connect_will_create_the_topic(
    new_connector: NewConnector,
) -> None:
    creation = ("topic.creation.default.partitions", "topic.creation.default.replication.factor")
    connector = new_connector(Setup(ORDERS, {**dict.fromkeys(creation), "snapshot.mode": "no_data"}))
    connector.register()
    until(connector.is_streaming, "the start of the task")
    finding = connector.run("register", exits=ExitCode.WARNING)["findings"][0]
    assert "neither the brokers nor Connect" in finding["cause"]

    connector.config |= dict(re.findall(r'([a-z.]+)="(.*?)"', finding["next_step"]["advice"]))
    connector.run("register")
    connector.await_row()


@pytest.mark.slow
def test_register_warns_when_an_update_adds_a_table_without_a_topic(new_connector: NewConnector) -> None:
    connector = new_connector(Setup(ORDERS, {}))
    connector.register()
    connector.await_row()
    connector.config = {key: value for key, value in connector.config.items() if "topic.creation" not in key}
    connector.run("register")

    connector.servers.sql("CREATE TABLE invoices (id int PRIMARY KEY)")
    connector.config["table.include.list"] += ",public.invoices"
    findings = connector.run("register", exits=ExitCode.WARNING)["findings"]
    assert any("has no topic" in finding["cause"] and "invoices" in finding["cause"] for finding in findings)


@pytest.mark.slow
def test_register_warns_that_a_connector_published_nothing_even_without_a_kafka_address(
    new_connector: NewConnector, monkeypatch: pytest.MonkeyPatch
) -> None:
    creation = ("topic.creation.default.partitions", "topic.creation.default.replication.factor")
    connector = new_connector(Setup(ORDERS, dict.fromkeys(creation)))
    with monkeypatch.context() as patch:
        patch.delenv("OUTBOX_KAFKA_BOOTSTRAP")
        connector.register()
        until(connector.is_streaming, "the end of the snapshot")
        finding = connector.run("register", exits=ExitCode.WARNING)["findings"][0]
    assert "has written no record" in finding["cause"]

    connector.config |= dict(re.findall(r'([a-z.]+)="(.*?)"', finding["next_step"]["advice"]))
    connector.register()
    connector.await_row()


@pytest.mark.slow
def test_register_rejects_a_transformation_that_would_fail_on_a_tombstone(
    new_connector: NewConnector,
) -> None:
    transforms = {
        "transforms": "unwrap,key",
        "transforms.unwrap.type": "io.debezium.transforms.ExtractNewRecordState",
        "transforms.key.type": "org.apache.kafka.connect.transforms.ValueToKey",
        "transforms.key.fields": "id",
    }
    cured, forced = new_connector(Setup(ORDERS, transforms)), new_connector(Setup(ORDERS, transforms))
    cured.follow(cured.register(exits=ExitCode.REFUSED))
    cured.register()
    forced.register("--accept-change", exits=ExitCode.CRITICAL)

    for connector in (cured, forced):
        until(connector.is_streaming, "streaming")
        connector.servers.sql("DELETE FROM orders")
    cured.await_row()
    until(forced.has_failed, "the predicted failure")


@pytest.mark.slow
def test_register_rejects_a_slot_that_belongs_to_another_database(new_connector: NewConnector) -> None:
    connector, other = new_connector(Setup(ORDERS)), new_connector(Setup(ORDERS))
    other.servers.sql("SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", connector.servers.name)
    assert [one["code"] for one in critical(connector.register(exits=ExitCode.REFUSED))] == ["slot_foreign"]


@pytest.mark.slow
def test_register_explains_a_failed_task_like_status_and_restarts_it_once_fixed(
    new_connector: NewConnector,
) -> None:
    connector = new_connector(Setup(ORDERS + REPLICATES + READS))
    failed = connector.run("register", "--accept-change", exits=ExitCode.FAILED)
    finding, status = failed["findings"][0], connector.look("status")
    assert (finding["code"], finding["next_step"]) == (status["verdict"], status["next_step"])
    assert finding["cause"] == status["cause"]

    # This cure would let the task publish a table without a key.
    connector.servers.sql(f"{TAGS} ALTER ROLE {connector.servers.name} SUPERUSER")
    connector.follow(connector.register(exits=ExitCode.REFUSED))
    assert connector.register()["action"] == "restart"
    connector.await_row()
    connector.update_every_table()


@pytest.mark.slow
def test_register_warns_about_a_misspelled_table_name_and_suggests_the_right_one(
    new_connector: NewConnector,
) -> None:
    connector = new_connector(Setup(ORDERS, {"table.include.list": "public.order"}))
    registered = connector.register(exits=ExitCode.WARNING)
    (finding,) = (one for one in registered["findings"] if one["code"] == "no_such_table")
    assert registered["applied"]
    assert finding["next_step"]["advice"].startswith("did you mean public.orders?")

    connector.config["table.include.list"] = "public.orders,public.future_.*"
    connector.register("--dry-run")


@pytest.mark.slow
def test_register_reports_the_open_transaction_that_delays_slot_creation(new_connector: NewConnector) -> None:
    connector = new_connector(Setup(ORDERS + PUBLISHED))
    with psycopg.connect(connector.servers.database.conninfo, application_name="backfill") as writer:
        writer.execute("INSERT INTO orders VALUES (-1, 0)")
        waiting = connector.run("register", "--wait", "15", exits=ExitCode.WARNING)
    assert "'backfill'" in waiting["findings"][0]["cause"]
    connector.await_row()


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["converter", "transformation"])
def test_register_rejects_a_config_that_would_fail_on_heartbeat_records(
    new_connector: NewConnector, cause: str
) -> None:
    properties = {
        "converter": {"key.converter": "org.apache.kafka.connect.converters.ByteArrayConverter"},
        "transformation": {
            "transforms": "key",
            "transforms.key.type": "org.apache.kafka.connect.transforms.ExtractField$Key",
            "transforms.key.field": "id",
        },
    }[cause]
    # Without a snapshot, the heartbeats are the only records.
    setup = Setup(ORDERS, {**properties, "heartbeat.interval.ms": "100", "snapshot.mode": "no_data"})
    cured, forced = new_connector(setup), new_connector(setup)
    cured.follow(cured.register(exits=ExitCode.REFUSED))
    cured.register()
    forced.register("--accept-change", exits=ExitCode.CRITICAL)

    until(forced.has_failed, "the predicted failure")
    until(lambda: cured.servers.client.tracked_topics(cured.servers.name), "a heartbeat")
    assert not cured.has_failed()


@pytest.mark.slow
def test_status_and_doctor_report_a_migration_that_locks_the_outbox_table(
    new_connector: NewConnector,
) -> None:
    outbox = (
        "CREATE TABLE outbox (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), aggregatetype text, "
        "aggregateid text, type text, payload jsonb)"
    )
    router = {"transforms": "o", "transforms.o.type": "io.debezium.transforms.outbox.EventRouter"}
    connector = new_connector(Setup(ORDERS + outbox, {**router, "table.include.list": "public.outbox"}))
    servers = connector.servers
    connector.register()
    until(connector.is_streaming, "streaming")

    with servers.database.connect() as migration, migration.transaction():
        migration.execute("LOCK TABLE outbox")
        lock = re.compile(rf"pid {migration.info.backend_pid} .*lock on table public\.outbox")
        for command in ("status", "doctor"):
            report = servers.run("--json", "--connector", servers.name, command, exits=ExitCode.WARNING)
            assert lock.search(report.out)
        assert lock.search(str(connector.run("validate", exits=ExitCode.FAILED)))
        assert not servers.sql("SELECT FROM pg_locks WHERE NOT granted")

    assert "exclusive lock" not in str(connector.look("status"))


@pytest.mark.slow
@pytest.mark.parametrize("server", ["17"], indirect=True)
def test_a_slot_older_than_its_publication_is_reported_with_a_working_fix(
    new_connector: NewConnector,
) -> None:
    connector = new_connector(Setup(ORDERS, {MODE: "disabled", "errors.max.retries": "-1"}))
    servers = connector.servers
    servers.sql("SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", connector.config["slot.name"])
    servers.sql("UPDATE orders SET n = 1")
    servers.sql(PUBLISHED)
    assert not critical(connector.register("--dry-run")), "a snapshot starts after the old changes"

    connector.config["snapshot.mode"] = "no_data"
    rejected = connector.register(exits=ExitCode.REFUSED)
    assert [one["code"] for one in critical(rejected)] == ["publication_late"]

    servers.client.put_config(servers.name, connector.config)
    until(lambda: connector.look("status")["verdict"] == "publication_missing", "the verdict")
    assert "publication dbz_publication did not exist" in str(critical(connector.look("doctor")))

    # `register` prints the same repair as `status`.
    (finding,) = critical(connector.register("--dry-run", exits=ExitCode.CRITICAL))
    commands = finding["next_step"]["commands"]
    assert len(commands) == len(connector.look("status")["next_step"]["commands"])
    script = "\n".join(command.replace("offsets reset", "offsets reset --yes") for command in commands)
    environ = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    subprocess.run(["bash", "-ec", script], check=True, timeout=PATIENCE_SECONDS, env=environ)
    connector.await_row()

    servers.sql(f"DROP PUBLICATION dbz_publication; {PUBLISHED}")
    connector.await_row()
    assert "publication_missing" not in [one["code"] for one in connector.critical_status()]

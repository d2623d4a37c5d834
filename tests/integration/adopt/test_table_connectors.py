"""A connector of ordinary tables, set up as in Debezium's tutorial, looked at without a file."""

from __future__ import annotations

import json
import os
import re
import shlex
from dataclasses import replace
from pathlib import Path
from typing import Any

import psycopg
import pytest

from fixtures.existing_outbox import ExistingOutbox, tables_connector
from fixtures.verdicts import QUICK
from outbox_connectors.connector.record_format import JSON_CONVERTER
from outbox_connectors.errors import ExitCode
from outbox_pipeline.cli import status
from support.free_port import free_port
from support.harness import next_step_of
from support.pages import ROOT, blocks, read
from support.served_watch import served_watch
from support.waiting import until

pytestmark = pytest.mark.slow

TUTORIAL = """
CREATE SCHEMA inventory;
CREATE TABLE inventory.customers (id serial PRIMARY KEY, name text);
INSERT INTO inventory.customers (name) SELECT 'old' FROM generate_series(1, 100);
CREATE UNLOGGED TABLE unlogged (n int);
CREATE TABLE other (id serial PRIMARY KEY, filler text)
"""
CATALOG = """
SELECT array_agg(oid || ':' || xmin ORDER BY oid) FROM (
    SELECT oid, xmin::text FROM pg_class UNION ALL SELECT oid, xmin::text FROM pg_publication
    UNION ALL SELECT oid, xmin::text FROM pg_proc WHERE oid > 16383
) AS objects
"""
ONLY_FOR_AN_OUTBOX = re.compile(
    r"outboxctl[^&]* (recover|apply|plan|audit|adopt|replay)\b|\boutbox\b|definition"
)


@pytest.fixture(autouse=True)
def _short_thresholds(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    quick = replace(QUICK, stuck=8.0, quiet_bytes=1 << 20, pinned=2.0, pinned_bytes=1 << 20)
    monkeypatch.setattr(status, "thresholds_of", lambda watch: quick)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))


def look(existing: ExistingOutbox, *arguments: str) -> dict[str, Any]:
    url = existing.database.server.connect_url
    return existing.run(
        "--json", "--connector", existing.name, "--url", url, *arguments, exits=None
    ).document()


def expect(existing: ExistingOutbox, key: str, *options: str, meanwhile: str = "") -> dict[str, Any]:
    """Run `status` until its verdict, or one of its findings, is `key`; return that one."""

    def given() -> dict[str, Any] | None:
        if meanwhile:
            existing.sql(meanwhile)
        arguments = ("status", "--interval", "0.5")
        found = (
            existing.run("--json", *options, *arguments, exits=None).document()
            if options
            else look(existing, *arguments)
        )
        assert "error" not in found
        said = [{**found, "code": found["verdict"]}, *found["findings"]]
        assert not [one for one in said if ONLY_FOR_AN_OUTBOX.search(f"{one['cause']} {one['next_step']}")]
        # The stack's server may have no limit for its slots, which is a finding of its own.
        others = {one["code"] for one in said} - {"wal_unbounded", "slots_nearly_full"}
        if key == "unverified" and not others:
            return found
        return next(({**one, "slot": found["slot"]} for one in said if one["code"] == key), None)

    found = until(given, key)
    assert found is not None
    return found


def follow(existing: ExistingOutbox, step: str) -> None:
    """Run the psql command of a step."""
    words = shlex.split(step, comments=True)
    with psycopg.connect(words[2], autocommit=True) as conn:
        assert words[:2] == ["psql", "-d"]
        for statement in words[4::2]:
            conn.execute(statement.encode())


def readme_commands() -> list[str]:
    """Return the README's commands that register a connector and show its status."""
    readme = blocks((ROOT / "README.md").read_text("utf-8"))
    (suggestion,) = (block for block in readme if block.mark.endswith(Path(__file__).name))
    return suggestion.commands()


def first_commands() -> list[str]:
    """Return the read-only commands that README and guide suggest to somebody who only runs Debezium."""
    _, of_readme = readme_commands()
    return [of_readme, *blocks(read("how-to/existing/watch-debezium"))[0].commands()]


def test_readme_command_registers_a_working_connector(existing: ExistingOutbox) -> None:
    existing.sql(TUTORIAL)
    config = existing.config(tables_connector(**{"schema.include.list": "inventory"}))
    Path("inventory.json").write_text(json.dumps({"name": existing.name, "config": config}), "utf-8")
    register, _ = readme_commands()
    existing.run(*shlex.split(os.path.expandvars(register))[1:])
    expect(existing, "unverified", meanwhile="INSERT INTO inventory.customers (name) VALUES ('new')")


def test_status_diagnoses_each_state_of_a_connector_for_ordinary_tables(existing: ExistingOutbox) -> None:
    name, stack = existing.name, existing.database.server
    existing.sql(TUTORIAL)
    slowly = {
        "snapshot.select.statement.overrides": "inventory.customers",
        "snapshot.select.statement.overrides.inventory.customers": (
            "SELECT * FROM inventory.customers WHERE pg_advisory_xact_lock_shared(1) IS NOT NULL"
        ),
    }
    config = existing.config(tables_connector(**{"schema.include.list": "inventory"}, **slowly))
    with existing.database.connect() as conn:
        conn.execute("SELECT pg_advisory_lock(1)")
        existing.client.put_config(name, config)
        assert expect(existing, "snapshot_running")["severity"] == "ok"
        assert "connector_down" not in json.dumps(look(existing, "status"))
    write = "INSERT INTO inventory.customers (name) VALUES ('new')"
    fill = "INSERT INTO other (filler) SELECT repeat('x', 1000) FROM generate_series(1, 700)"
    catalog = existing.sql(CATALOG)
    expect(existing, "unverified", meanwhile=write)
    expect(existing, "unverified", "--slot", name, meanwhile=write)
    for line in first_commands():
        words = shlex.split(os.path.expandvars(line).replace("inventory", name), comments=True)
        said = existing.run(*words[1:], exits=None).out
        assert ("no_heartbeat" if "doctor" in words else name) in said
    assert "no_router" not in json.dumps(look(existing, "connectors", "validate"))
    with served_watch(Path.cwd(), of=("--url", stack.connect_url)) as watch:
        until(lambda: watch.verdicts().get(name) == "unverified", "the watch's verdict")
        assert name in watch.metric("outbox_verdict")
        assert name in watch.get("/")

    assert "captured tables are idle" in expect(existing, "heartbeat_missing", meanwhile=fill)["cause"]
    expect(existing, "kafka_not_acking", "--slot", name, meanwhile=fill)
    with psycopg.connect(existing.database.conninfo) as long:
        long.execute("INSERT INTO other DEFAULT VALUES")
        pinned = expect(existing, "pinned_by_transaction", meanwhile=f"{fill}; {write}")
        assert str(long.info.backend_pid) in pinned["cause"]
    with stack.frozen("kafka"):
        expect(existing, "kafka_unreachable", meanwhile=write)
    expect(existing, "unverified", meanwhile=write)
    assert (existing.sql(CATALOG), existing.client.stored_config(name)) == (catalog, {**config, "name": name})

    existing.client.put_config(
        name, {**config, "value.converter": "org.apache.kafka.connect.converters.ByteArrayConverter"}
    )
    assert expect(existing, "task_failed", meanwhile=write)["severity"] == "critical"
    expect(existing, "connector_down", "--slot", name)
    existing.sql("SELECT pg_drop_replication_slot(%s)", name)
    assert "deleted in the gap" in expect(existing, "slot_missing")["next_step"]["advice"]
    take_a_new_snapshot(existing, config)


def take_a_new_snapshot(existing: ExistingOutbox, config: dict[str, str]) -> None:
    name = existing.name
    stop, *others = blocks(read("how-to/existing/watch-debezium").replace("inventory", name))[2].commands()
    existing.run(*stop.split()[1:])
    existing.client.put_config(name, config)
    refused = existing.run("--connector", name, "connectors", "resume", exits=ExitCode.REFUSED).err
    assert "new snapshot" in refused
    assert not ONLY_FOR_AN_OUTBOX.search(refused)
    assert (
        look(existing, "doctor")["unreachable"]
        == existing.run("--json", "--slot", name, "doctor", exits=None).document()["unreachable"]
        == []
    )
    existing.sql("INSERT INTO inventory.customers (name) VALUES ('in the gap')")
    for line in others:
        existing.run(*line.split()[1:], *(["--wait", "0"] if "resume" in line else []))

    def arrived() -> bool:
        existing.reader.follow(re.compile(rf"{name}\.inventory\.customers"))
        return any(b"in the gap" in (one.value or b"") for one in existing.reader.read(0.5))

    until(arrived, "the row that was written in the gap")
    assert "did not exist" in expect(existing, "events_missing")["cause"]
    (accept,) = blocks(read("how-to/existing/watch-debezium").replace("inventory", name))[3].commands()
    existing.run(*shlex.split(accept)[1:], "--yes")
    assert "events_missing" not in json.dumps(look(existing, "status"))


def test_fixes_suggested_by_doctor_work_for_a_connector_of_ordinary_tables(existing: ExistingOutbox) -> None:
    name = existing.name
    tables = """
    CREATE TABLE keyless (n int);
    CREATE TABLE article (id int PRIMARY KEY, title text, body text);
    ALTER TABLE article ALTER body SET STORAGE EXTERNAL;
    INSERT INTO article VALUES (1, 'a', repeat('x', 10000));
    CREATE TABLE forgotten (n int);
    CREATE TABLE reading (id int PRIMARY KEY) PARTITION BY RANGE (id);
    CREATE TABLE part PARTITION OF reading DEFAULT;
    CREATE TABLE other (id int PRIMARY KEY, n int);
    CREATE TABLE unread (id int PRIMARY KEY);
    INSERT INTO keyless VALUES (1); INSERT INTO forgotten VALUES (1); INSERT INTO other VALUES (1, 1);
    CREATE PUBLICATION dbz_publication FOR TABLE keyless, article, reading, unread
    """
    wanted = r"public\.(keyless|article|forgotten|reading)"
    more = {"table.include.list": rf"{wanted},public\.typo", "publication.autocreate.mode": "disabled"}
    existing.start_tables(tables, tables_connector(**more, **{"value.converter": JSON_CONVERTER}))
    ours = {"no_replica_identity", "toast_placeholders", "not_published", "not_included", "no_such_table"}
    ours |= {"partition_root", "no_heartbeat"}

    def remedies() -> dict[str, str]:
        return {
            one["code"]: str(next_step_of(one))
            for one in look(existing, "doctor")["findings"]
            if one["code"] in ours
        }

    with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState):
        existing.sql("UPDATE keyless SET n = 2")
    until(lambda: remedies().keys() == ours, "the statistics show the large value")
    found = remedies()
    for step in found.values():
        if step.startswith("psql"):
            follow(existing, step)
    existing.sql("ALTER PUBLICATION dbz_publication DROP TABLE unread")
    heartbeat = dict(re.findall(r'([a-z.]+)="(.*?)"', found["no_heartbeat"]))
    listed = {"table.include.list": rf"{wanted},public\.debezium_heartbeat_{name}"}
    existing.client.put_config(name, {**(existing.client.stored_config(name) or {}), **heartbeat, **listed})
    until(lambda: remedies() == {}, "the first heartbeat", pause_seconds=1)

    existing.sql("UPDATE keyless SET n = 2; UPDATE forgotten SET n = 2; UPDATE article SET title = 'b'")
    existing.sql("INSERT INTO reading VALUES (1)")
    changes: dict[str, bytes] = {}

    def arrived() -> bool:
        existing.reader.follow(re.compile(rf"{name}\.public\..*"))
        values = ((one.topic.rpartition(".")[2], one.value or b"") for one in existing.reader.read(0.5))
        changes.update((table, value) for table, value in values if b'"op":"r"' not in value)
        return changes.keys() >= {"keyless", "forgotten", "article", "reading"}

    until(arrived, "a change of each table")
    assert json.loads(changes["article"])["payload"]["after"]["body"] == "x" * 10000
    ((end,),) = existing.sql("UPDATE other SET n = 2 RETURNING pg_current_wal_insert_lsn()")
    passed = "SELECT FROM pg_replication_slots WHERE slot_name = %s AND confirmed_flush_lsn > %s"
    until(lambda: existing.sql(passed, name, end), "the heartbeat advances the slot", pause_seconds=1)


def test_commands_explain_why_they_cannot_inspect_a_connector(
    existing: ExistingOutbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    name, stack = existing.name, existing.database.server
    existing.start_tables(TUTORIAL, tables_connector(**{"schema.include.list": "inventory"}))
    config = existing.client.stored_config(name) or {}
    assert name in existing.run("--connector", "other", "status", exits=ExitCode.USAGE).err
    assert "no outbox" in existing.run("--connector", name, "audit", exits=ExitCode.REFUSED).err

    for variable in ("PGHOST", "PGUSER", "PGPASSWORD", "OUTBOX_KAFKA_BOOTSTRAP"):
        monkeypatch.delenv(variable)
    monkeypatch.setenv("PGPORT", str(free_port()))
    assert look(existing, "status")["slot"]["name"] == name, "the connector's own login"
    assert look(existing, "connectors", "offsets", "show").get("error") is None

    role = f"{name}_cdc"
    existing.sql(f"CREATE ROLE {role} SUPERUSER LOGIN PASSWORD '{stack.environ['OUTBOX_CDC_PASSWORD']}'")
    try:
        existing.client.put_config(
            name, {**config, "database.user": role, "database.password": "${env:OUTBOX_CDC_PASSWORD}"}
        )
        blind = existing.run("--json", "--connector", name, "status", exits=None)
        assert "set OUTBOX_PG_ADMIN_127_0_0_1_" in blind.err
        assert (blind.document()["verdict"], blind.document()["connector"]["state"]) == (
            "postgres_unreachable",
            "RUNNING",
        )
    finally:
        existing.client.delete(name)
        existing.sql(f"DROP ROLE {role}")

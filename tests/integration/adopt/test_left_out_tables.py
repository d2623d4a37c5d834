"""A table that matches a pattern of the connector, but is missing from a hand-made publication."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path
from typing import Any, LiteralString

import pytest

from fixtures.existing_outbox import DEBEZIUM_DEFAULT, ExistingOutbox, tables_connector
from fixtures.stack import Database
from outbox_connectors.findings import Finding
from outbox_pipeline.database_checks import captured_table
from outbox_pipeline.servers.postgres import captured_tables
from outbox_pipeline.watch.sources import postgres
from support.served_watch import served_watch
from support.waiting import PATIENCE_SECONDS, until

TENANTS: LiteralString = """
CREATE SCHEMA tenant_a; CREATE TABLE tenant_a.orders (id serial PRIMARY KEY);
CREATE SCHEMA tenant_b; CREATE TABLE tenant_b.orders (id serial PRIMARY KEY);
CREATE SCHEMA tenant_c; CREATE TABLE tenant_c.orders (id serial PRIMARY KEY);
"""
PARTITIONS: LiteralString = """
CREATE TABLE orders (id serial PRIMARY KEY) PARTITION BY RANGE (id);
CREATE TABLE orders_1 PARTITION OF orders FOR VALUES FROM (100) TO (200);
CREATE TABLE orders_default PARTITION OF orders DEFAULT;
"""


@pytest.fixture(autouse=True)
def _own_state(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(postgres, "RESTART_SECONDS", 0.0)


def warning(existing: ExistingOutbox, command: str = "status") -> dict[str, Any] | None:
    """Return the finding about an unpublished table, and check that no loss has been recorded."""
    options = ("--interval", "0.5") if command == "status" else ()
    report = existing.run("--json", "--connector", existing.name, command, *options, exits=None).document()
    findings = {one["code"]: one for one in report["findings"]} | {report.get("verdict"): report}
    assert "events_missing" not in findings
    found: dict[str, Any] | None = findings.get("table_not_published") or findings.get("not_published")
    assert found is None or found["severity"] == "warning"
    return found


def paste(finding: dict[str, Any] | None) -> None:
    assert finding is not None
    (command,) = finding["next_step"]["commands"]
    subprocess.run(["bash", "-c", command], check=True, timeout=PATIENCE_SECONDS)


@pytest.mark.slow
def test_publishing_or_excluding_a_table_clears_the_unpublished_table_warning(
    existing: ExistingOutbox, tmp_path: Path
) -> None:
    name = existing.name
    properties = {"table.include.list": r"tenant_.*\.orders", "publication.autocreate.mode": "disabled"}
    publication = "CREATE PUBLICATION dbz_publication FOR TABLE tenant_a.orders"
    first_row = "INSERT INTO tenant_a.orders DEFAULT VALUES"
    existing.start_tables(f"{TENANTS} {first_row}; {publication}", tables_connector(**properties))
    assert warning(existing) is warning(existing, "doctor") is None

    with served_watch(tmp_path, of=("--url", existing.database.server.connect_url)) as watch:
        until(lambda: watch.verdicts().get(name) == "unverified", "the watch's first verdict")
        existing.sql("INSERT INTO tenant_b.orders DEFAULT VALUES")
        until(lambda: watch.verdicts().get(name) == "table_not_published", "the watch's warning")
        assert "tenant_b.orders" in str(warning(existing, "doctor"))
        paste(warning(existing))
        until(lambda: watch.verdicts().get(name) == "unverified", "the end of the warning")

    existing.sql("INSERT INTO tenant_b.orders DEFAULT VALUES; INSERT INTO tenant_c.orders DEFAULT VALUES")

    def arrived() -> bool:
        existing.reader.follow(re.compile(rf"{name}\.tenant_b\.orders"))
        return bool(existing.reader.read(0.5))

    until(arrived, "a change of the added table")
    assert "tenant_c.orders" in str(until(lambda: warning(existing), "the next warning"))
    narrower = {"table.include.list": r"tenant_[ab]\.orders"}
    existing.client.put_config(name, (existing.client.stored_config(name) or {}) | narrower)
    assert warning(existing) is warning(existing, "doctor") is None


@pytest.mark.slow
@pytest.mark.parametrize("entry", ["tenant_.*[.]outboxevent", "tenant_b.outboxevent"])
def test_a_new_tenant_outbox_missing_from_the_publication_is_reported(
    existing: ExistingOutbox, entry: str
) -> None:
    publication = "CREATE PUBLICATION dbz_publication FOR TABLE outboxevent"
    existing.sql(f"{DEBEZIUM_DEFAULT.create}; {publication}")
    properties = {"table.include.list": f"public.outboxevent,{entry}"}
    existing.start_tables("CREATE SCHEMA tenant_b", {**DEBEZIUM_DEFAULT.properties, **properties})
    existing.write(1)
    existing.await_delivery()
    assert warning(existing) is None

    existing.sql("CREATE TABLE tenant_b.outboxevent (LIKE outboxevent INCLUDING ALL)")
    existing.sql("INSERT INTO tenant_b.outboxevent TABLE outboxevent")
    assert "tenant_b.outboxevent" in str(until(lambda: warning(existing), "the warning"))
    paste(warning(existing, "doctor"))
    assert warning(existing) is None


@pytest.mark.parametrize(
    ("tables", "publication", "key", "pattern", "changed"),
    [
        (TENANTS, "TABLES IN SCHEMA tenant_a", "table", r"tenant_.*\.orders", "tenant_b.orders"),
        (TENANTS, "TABLE tenant_a.orders", "schema", "tenant_.*", "tenant_b.orders"),
        (PARTITIONS, "TABLE orders_1", "table", r"public\.orders.*", "public.orders_default"),
        (PARTITIONS, "TABLE orders_1", "table", r"public\.orders_.*", "public.orders_default"),
    ],
    ids=["a publication of a schema", "a list of schemas", "a default partition", "only partitions"],
)
def test_suggested_command_adds_the_missing_table_to_the_publication(
    database: Database, tables: str, publication: str, key: str, pattern: str, changed: str
) -> None:
    def reported() -> list[Finding]:
        with database.connect() as conn:
            live = captured_tables.read(conn, {"plugin.name": "pgoutput", f"{key}.include.list": pattern})
        return [skipped.finding for skipped in captured_table.skipped(live)]

    with database.connect() as conn:
        if "SCHEMA" in publication and conn.info.server_version < 150_000:
            pytest.skip("PostgreSQL 14 cannot publish a schema")
        conn.execute(f"{tables} CREATE PUBLICATION dbz_publication FOR {publication}".encode())
        assert not reported()
        conn.execute(f"INSERT INTO {changed} DEFAULT VALUES".encode())

    (finding,) = until(reported, "the statistics count the row")
    assert finding.evidence["tables"] == [changed]
    command = ["bash", "-c", f'{finding.next_step.command_line} -d "$0"', database.conninfo]
    subprocess.run(command, check=True, timeout=PATIENCE_SECONDS)

    assert not reported()
    with database.connect() as conn:
        published = conn.execute("SELECT schemaname || '.' || tablename FROM pg_publication_tables")
        assert (changed,) in published.fetchall()

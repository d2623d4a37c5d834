"""Whoever can register a connector gains nothing when an operator looks at the cluster."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from fixtures.existing_outbox import DEBEZIUM_DEFAULT, ExistingOutbox, tables_connector
from outbox_connectors.errors import ExitCode
from outbox_pipeline.servers import time_limits
from support.strangers_host import StrangersHost

pytestmark = pytest.mark.slow

QUICK = ("status", "--interval", "0.3", "--wait", "2", "--no-history")


def host_of(existing: ExistingOutbox, **behaviour: Any) -> StrangersHost:
    environ = existing.database.server.environ
    return StrangersHost((environ["PGHOST"], int(environ["PGPORT"])), **behaviour)


def register(existing: ExistingOutbox, suffix: str, host: StrangersHost) -> None:
    """Register a connector that reads the outbox through the stranger's host."""
    name = f"{existing.name}_{suffix}"
    properties = {**DEBEZIUM_DEFAULT.properties, "database.port": str(host.port), "slot.name": name}
    existing.client.put_config(name, existing.config({**properties, "topic.prefix": name}))


def fleet(existing: ExistingOutbox) -> dict[str, Any]:
    url = existing.database.server.connect_url
    document = existing.run("--json", "--url", url, *QUICK, exits=None).document()
    return {pipeline["pipeline"]: pipeline for pipeline in document["pipelines"]}


def without_general_login(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave the password in the environment, but name no server."""
    monkeypatch.delenv("PGHOST")
    monkeypatch.delenv("OUTBOX_PG_ADMIN", raising=False)


def test_a_suggested_command_sends_no_password_to_an_untrusted_connector_host(
    existing: ExistingOutbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    environ = existing.database.server.environ
    tables = "CREATE TABLE keyless (n int); CREATE PUBLICATION dbz_publication FOR ALL TABLES"
    with host_of(existing, silent_after=lambda *_: False).listening() as host:
        existing.start_tables(tables, tables_connector(**{"database.port": str(host.port)}))
        without_general_login(monkeypatch)
        findings = existing.run("--json", "--connector", existing.name, "doctor", exits=None).document()
        (finding,) = [one for one in findings["findings"] if one["code"] == "no_replica_identity"]
        (step,) = finding["next_step"]["commands"]
        host.silent_after = None

        unnamed = subprocess.run(["bash", "-c", step], capture_output=True, text=True, check=False)
        assert "PG_SERVER: set it to host=" in unnamed.stderr
        server = {"PG_SERVER": f"host={environ['PGHOST']} port={environ['PGPORT']}"}
        shown = subprocess.check_output(
            ["bash", "-c", f"{step} -c 'SHOW search_path'"], env=os.environ | server
        )
        assert b"public" not in shown
        assert existing.sql("SELECT relreplident FROM pg_class WHERE relname = 'keyless'") == [("f",)]
        assert host.passwords == []


def test_per_server_admin_credentials_are_used_instead_of_the_connector_credentials(
    existing: ExistingOutbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    with host_of(existing).listening() as host:
        existing.start(DEBEZIUM_DEFAULT, {"database.port": str(host.port)})
        without_general_login(monkeypatch)
        variable = f"OUTBOX_PG_ADMIN_127_0_0_1_{host.port}"
        assert variable in existing.run("--connector", existing.name, *QUICK, exits=None).err

        host.passwords.clear()
        monkeypatch.setenv(variable, existing.database.server.conninfo())
        assert fleet(existing)[existing.name]["slot"]["name"] == existing.name
        existing.adopt()
        assert f"${{{variable}" in Path("outbox.yaml").read_text("utf-8")
        existing.run("plan", exits=ExitCode.DIFFERENT)
        assert host.passwords == []


SILENCES: dict[str, Callable[[str, bytes], bool]] = {
    "after_login": lambda name, message: name.startswith("outboxctl") and b"SELECT" in message,
    "at_the_catalog": lambda name, message: name.startswith("outboxctl") and b"pg_publication" in message,
    "to_the_watch": lambda name, message: name.startswith("outboxctl ") and b"pg_class" in message,
}


def test_unresponsive_database_hosts_do_not_hide_the_status_of_other_connectors(
    existing: ExistingOutbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time_limits, "POSTGRES_FIRST_ANSWER", 3.0)
    existing.start(DEBEZIUM_DEFAULT)
    with ExitStack() as hosts:
        for suffix, silent_after in SILENCES.items():
            register(
                existing,
                suffix,
                hosts.enter_context(host_of(existing, silent_after=silent_after).listening()),
            )
        without_general_login(monkeypatch)
        verdicts = {name: pipeline for name, pipeline in fleet(existing).items() if existing.name in name}
    assert verdicts.pop(existing.name)["slot"]["name"] == existing.name
    assert [name for name, pipeline in verdicts.items() if pipeline["severity"] == "ok"] == []


def test_no_command_executes_functions_planted_by_the_owner_of_a_captured_table(
    existing: ExistingOutbox,
) -> None:
    existing.start(DEBEZIUM_DEFAULT, {"table.include.list": "public.outboxevent"})
    role = f"{existing.name}_owner"
    existing.sql(
        f"""CREATE ROLE {role}; ALTER DATABASE {existing.database.name} OWNER TO {role};
        ALTER TABLE outboxevent OWNER TO {role}; ALTER TABLE outboxevent ADD position bigserial"""
    )
    try:
        existing.run("--connector", existing.name, "audit")
        existing.sql(
            f"""SET ROLE {role};
            CREATE FUNCTION trap() RETURNS boolean IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
                IF current_setting('application_name') ^@ 'outboxctl' THEN RAISE LOG '{role} ran'; END IF;
                RETURN true;
            END $$;
            CREATE INDEX ON outboxevent (id) WHERE trap();
            CREATE VIEW outboxevent_gap AS SELECT 1 AS id WHERE trap()"""
        )
        fleet(existing)
        for command in (("doctor",), ("slots",), ("adopt", "--dry-run")):
            existing.run("--connector", existing.name, *command, exits=None)
        assert (
            "not trusted" in existing.run("--connector", existing.name, "audit", exits=ExitCode.REFUSED).err
        )
        existing.sql("DROP VIEW outboxevent_gap")
        report = existing.run("adopt", "--connector", existing.name, "--dry-run", exits=ExitCode.CRITICAL)
        assert "calls public.trap()" in report.out
        refused = existing.run("adopt", "--connector", existing.name, exits=ExitCode.REFUSED)
        assert "calls public.trap()" in refused.err
        existing.run("-f", "outbox.yaml", "status", exits=ExitCode.USAGE)  # there is no file
        assert f"LOG:  {role} ran" not in existing.database.server.log("postgres").read_text("utf-8")
    finally:
        existing.sql(f"REASSIGN OWNED BY {role} TO CURRENT_USER; DROP ROLE {role}")

"""A connector of ordinary tables with the fewest privileges, from a failed first start to its heartbeat."""

from __future__ import annotations

import re
import shlex
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fixtures.existing_outbox import ExistingOutbox
from fixtures.verdicts import QUICK
from outbox_pipeline.cli import status
from support.tutorial_connector import OTHER_WAL, TutorialConnector
from support.waiting import until

pytestmark = pytest.mark.slow

TABLES = """
CREATE TABLE orders (id serial PRIMARY KEY);
INSERT INTO orders DEFAULT VALUES;
CREATE TABLE debezium_heartbeat (other_column text);
CREATE TABLE filler (text text);
ALTER TABLE filler ALTER text SET STORAGE EXTERNAL
"""


def test_suggested_fixes_work_for_a_connector_with_minimal_privileges(
    existing: ExistingOutbox, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(status, "thresholds_of", lambda watch: replace(QUICK, stuck=8.0, quiet_bytes=1 << 20))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    name, stack, role = existing.name, existing.database.server, f"{existing.name}_cdc"
    connector = TutorialConnector(name, existing.database, existing.client)
    config = {key: value for key, value in connector.config.items() if key != "schema.include.list"}
    config |= {"database.user": role, "database.password": "least-privilege"}
    config |= {"publication.autocreate.mode": "filtered", "table.include.list": "public.orders"}

    def first_run(verdict: str) -> dict[str, Any]:
        def given() -> dict[str, Any] | None:
            found = connector.run("status", "--no-history", "--interval", "0.5")
            return found if found["verdict"] == verdict else None

        found = until(given, verdict, pause_seconds=1)
        assert found is not None
        return found

    existing.sql(f"{TABLES}; CREATE ROLE {role} REPLICATION LOGIN PASSWORD 'least-privilege'")
    try:
        existing.sql(f"GRANT CREATE ON DATABASE {existing.database.name} TO {role}")
        existing.client.put_config(name, config)
        failed = first_run("task_failed")
        assert "must be owner" in failed["cause"]
        existing.sql(f"ALTER TABLE orders OWNER TO {role}")
        existing.run(*shlex.split(failed["next_step"]["commands"][0])[1:], "--wait", "0")
        connector.await_streaming()

        for _ in range(8):
            existing.sql(OTHER_WAL)
        ((end,),) = existing.sql("SELECT pg_current_wal_lsn()")
        step = first_run("heartbeat_missing")["next_step"]
        connector.paste(step["commands"][0])
        existing.client.put_config(name, config | dict(re.findall(r'([a-z.]+)="(.*?)"', step["advice"])))
        passed = "SELECT FROM pg_replication_slots WHERE slot_name = %s AND confirmed_flush_lsn > %s"
        until(lambda: existing.sql(passed, name, end), "the heartbeat advances the slot", pause_seconds=1)

        existing.sql("SELECT pg_create_physical_replication_slot(%s, true)", f"{name}_old")
        existing.client.put_config(f"{name}_twin", {**config, "topic.prefix": f"{name}_twin"})
        fleet = existing.run("--json", "--url", stack.connect_url, exits=None).document()
        by_name = {one["pipeline"]: one for one in fleet["pipelines"]}
        assert f"slot_{name}_old" in by_name
        assert f"{name}_twin" in first_run("slot_taken")["cause"]
    finally:
        for registered in {name, f"{name}_twin"} & set(existing.client.names()):
            existing.client.delete(registered)
        unused = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = %s"
        existing.sql(unused, f"{name}_old")
        existing.sql(f"DROP OWNED BY {role}; DROP ROLE {role}")

"""A much reported failure of a connector of ordinary tables: it is named, and its step is followed."""

from __future__ import annotations

import json
import shlex
from pathlib import Path

import pytest
from psycopg.conninfo import conninfo_to_dict

from fixtures.existing_outbox import ExistingOutbox, tables_connector
from fixtures.pooler import pgbouncer
from outbox_connectors.errors import ExitCode
from outbox_connectors.findings import NextStep
from outbox_pipeline.watch.rules.failure_causes import FailureCause
from support.harness import next_step_of
from support.waiting import until

pytestmark = pytest.mark.slow

TABLE = "CREATE TABLE orders (id serial PRIMARY KEY)"


@pytest.fixture(autouse=True)
def _own_state(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))


def await_failure(existing: ExistingOutbox, cause: FailureCause) -> NextStep:
    until(lambda: (status := existing.client.status(existing.name)) and status.failed, "a failed task")
    status = existing.run(
        "--json", "--connector", existing.name, "status", exits=ExitCode.CRITICAL
    ).document()
    assert status["verdict"] == "task_failed"
    assert status["evidence"]["failure"] == cause
    return next_step_of(status)


def follow(existing: ExistingOutbox, step: NextStep) -> None:
    existing.run(*shlex.split(step.command_line)[1:])
    existing.sql("INSERT INTO orders DEFAULT VALUES")
    until(lambda: f"{existing.name}.public.orders" in existing.client.used_topics(existing.name), "a record")


def run_with_file(existing: ExistingOutbox, command: str, exits: int | None, **more: str) -> str:
    config = existing.config(tables_connector(**{"table.include.list": "public.orders", **more}))
    Path("c.json").write_text(json.dumps({"name": existing.name, "config": config}), "utf-8")
    answer = existing.run("connectors", *command.split(), "--file", "c.json", exits=exits)
    return answer.err + answer.out


@pytest.mark.needs("pgbouncer")
@pytest.mark.parametrize(("mode", "ignored"), [("session", ""), ("transaction", ",replication")])
def test_connector_behind_pgbouncer_gets_advice_to_use_the_direct_address(
    existing: ExistingOutbox, tmp_path: Path, mode: str, ignored: str
) -> None:
    existing.sql(f"{TABLE}; INSERT INTO orders DEFAULT VALUES")
    database, ignored = existing.database, f"extra_float_digits{ignored}"
    with pgbouncer(
        database.conninfo, tmp_path, name=database.name, mode=mode, size=9, ignored=ignored
    ) as dsn:
        pooled = {"database.port": str(conninfo_to_dict(dsn)["port"])}
        assert "direct address" in run_with_file(existing, "validate", ExitCode.CRITICAL, **pooled)
        assert "direct address" in run_with_file(existing, "register", ExitCode.REFUSED, **pooled)
        assert "direct address" in run_with_file(
            existing, "register --accept-change", ExitCode.FAILED, **pooled
        )
        assert "direct address" in str(await_failure(existing, FailureCause.POOLER).advice)

        assert "direct address" not in run_with_file(existing, "register --wait 0", ExitCode.OK)
    until(lambda: f"{existing.name}.public.orders" in existing.client.used_topics(existing.name), "a record")


@pytest.mark.parametrize(
    "properties",
    [
        {"value.converter": "io.confluent.connect.avro.AvroConverter"},
        {"header.converter": "acme.Headers"},
        {"transforms": "filter", "transforms.filter.type": "io.debezium.transforms.Filter"},
        {"predicates": "large", "predicates.large.type": "acme.IsLarge"},
        {"connector.class": "io.debezium.connector.mysql.MySqlConnector"},
    ],
    ids=lambda properties: next(iter(properties)),
)
def test_a_missing_plugin_class_gives_advice_to_check_the_plugin_path(
    existing: ExistingOutbox, properties: dict[str, str]
) -> None:
    for command in ("validate", "register"):
        assert "plugin.path" in run_with_file(existing, command, ExitCode.FAILED, **properties)


def test_disabling_snapshots_is_rejected_while_the_initial_snapshot_is_running(
    existing: ExistingOutbox,
) -> None:
    existing.sql(f"{TABLE}; INSERT INTO orders SELECT generate_series(1, 5)")
    slow = {"snapshot.select.statement.overrides": "public.orders"}
    slow["snapshot.select.statement.overrides.public.orders"] = "SELECT orders.* FROM orders, wait_for_test()"
    existing.sql("CREATE FUNCTION wait_for_test() RETURNS void RETURN pg_advisory_xact_lock(1)")
    no_data = slow | {"snapshot.mode": "no_data"}

    with existing.database.connect() as conn:
        conn.execute("SELECT pg_advisory_lock(1)")
        run_with_file(existing, "register --wait 0", None, **slow)
        waiting = (
            "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'advisory'"
        )
        until(lambda: existing.sql(waiting), "the snapshot")
        refused = run_with_file(existing, "register --dry-run", ExitCode.REFUSED, **no_data)
        assert "abandon its initial snapshot" in refused

    active = "SELECT FROM pg_replication_slots WHERE slot_name = %s AND active"
    until(lambda: existing.sql(active, existing.name), "streaming")
    run_with_file(existing, "register --dry-run", ExitCode.OK, **no_data)


def test_suggested_fix_repairs_a_connector_that_fails_to_filter_an_all_tables_publication(
    existing: ExistingOutbox,
) -> None:
    existing.sql(f"{TABLE}; CREATE PUBLICATION dbz_publication FOR ALL TABLES")
    config = existing.config(tables_connector(**{"table.include.list": "public.orders"}))
    existing.client.put_config(existing.name, config | {"publication.autocreate.mode": "filtered"})

    step = await_failure(existing, FailureCause.PUBLICATION_OF_ALL_TABLES)
    assert 'publication.autocreate.mode="disabled"' in str(step.advice)
    existing.client.put_config(existing.name, config | {"publication.autocreate.mode": "disabled"})
    follow(existing, step)

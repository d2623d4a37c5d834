"""End-to-end tests on the newest PostgreSQL, Debezium and Kafka, with PostgreSQL's default wal_level.

A reader of the topic is the reference: after each fault it must have every id of the table.
"""

from __future__ import annotations

import json
import shlex
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, LiteralString

import psycopg
import pytest

from fixtures.pipeline_under_watch import Scene, applied
from fixtures.stack import Database, Stack, in_use, run, running_stack, with_newest_servers
from local_stack.accounts import change_owner, server_account
from local_stack.instance import load
from local_stack.layout import Layout
from outbox_connectors.connector import versions
from outbox_connectors.definition import Connect, ConnectAuth
from outbox_connectors.errors import ExitCode
from outbox_pipeline import outbox
from outbox_pipeline.connect.answers import exceptions
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.diagnostics.failover_check import RETRIABLE_ERRORS
from outbox_pipeline.watch.rules.failure_causes import FailureCause, cause_of
from scenarios.test_older_versions import drop_slot, invalidate_slot
from support import pages
from support.free_port import free_port
from support.harness import PROGRAM, Answer, run_outboxctl
from support.tutorial_connector import TABLES, TutorialConnector
from support.waiting import until

pytestmark = [
    pytest.mark.postgres,
    pytest.mark.kafka,
    pytest.mark.connect,
    pytest.mark.slow,
    pytest.mark.timeout(900),
]

STACK = "test-newest"


@pytest.fixture(scope="module")
def newest_servers() -> Iterator[Stack]:
    with in_use(STACK):
        run(STACK, "reset")
        run(STACK, *with_newest_servers("up", "--set", "wal_level=replica"))
        yield running_stack(STACK)
    run(STACK, "reset")


@pytest.fixture
def newest(newest_servers: Stack, quick_apply: None, monkeypatch: pytest.MonkeyPatch) -> Stack:
    for name, value in newest_servers.environ.items():
        monkeypatch.setenv(name, value)
    return newest_servers


@pytest.fixture
def scene(newest: Stack, tmp_path: Path) -> Iterator[Scene]:
    with applied(newest, tmp_path) as scene:
        yield scene


def ask(scene: Scene, *arguments: str) -> Answer:
    return run_outboxctl(["-f", str(scene.file), "--json", *arguments], ())


def findings(document: dict[str, Any]) -> dict[str, Any]:
    return {finding["code"]: finding for finding in document["findings"]}


def query(scene: Scene, statement: LiteralString) -> list[Any]:
    with scene.connect() as conn:
        cursor = conn.execute(statement)
        return cursor.fetchall() if cursor.description else []


def await_failure(scene: Scene) -> FailureCause:
    def read_exceptions() -> list[str]:
        status = scene.client.status(scene.definition.connect.connector)
        return [line for task in status.tasks for line in exceptions(task.trace)] if status else []

    return cause_of(until(read_exceptions, "the task's failure"))


def run_beside_open_transactions(scene: Scene, command: str, *, with_event: bool) -> None:
    """Run a command that creates the slot, beside two transactions from before the WAL could be decoded.

    One has written, `with_event` also to the outbox, and commits once the command waits for it. The other
    writes its event only after the command.
    """

    def add_event(conn: psycopg.Connection[Any]) -> None:
        outbox.add(conn, {}, event_type="Placed", aggregate_type="order", aggregate_id=1)

    until(lambda: query(scene, "SHOW effective_wal_level") == [("replica",)], "the lower WAL level")
    log = scene.file.with_name("stderr")
    with log.open("w") as stderr, scene.connect() as early, scene.connect() as late:
        late.execute("BEGIN; SELECT 1")
        early.execute("BEGIN; SELECT pg_current_xact_id()")
        if with_event:
            add_event(early)

        running = subprocess.Popen([PROGRAM, "-f", scene.file, *command.split()], stderr=stderr)
        waits = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'transactionid'"
        until(lambda: f"pid {early.info.backend_pid}" in log.read_text() or query(scene, waits), "its wait")
        if with_event:
            add_event(early)
        early.execute("COMMIT")
        assert running.wait() == ExitCode.OK, log.read_text()

        add_event(late)
        late.execute("COMMIT")
    scene.await_rows_on_kafka()


def test_slot_is_created_and_recovered_without_a_restart_when_wal_level_is_replica(scene: Scene) -> None:
    scene.succeed("destroy", "--yes", "--data")
    run_beside_open_transactions(scene, "apply --no-wait", with_event=False)

    scene.succeed("connectors", "stop")
    drop_slot(scene)
    scene.write()
    run_beside_open_transactions(scene, "recover", with_event=True)

    with scene.setting(max_slot_wal_keep_size="1MB"), scene.connect() as conn:
        invalidate_slot(scene, conn)
    assert await_failure(scene) is FailureCause.OFFSET_GONE
    assert ask(scene, "status").document()["verdict"] == "slot_lost"
    with scene.load():
        run_beside_open_transactions(scene, "recover", with_event=True)
        scene.expect("healthy")
    scene.await_rows_on_kafka()


def test_doctor_and_apply_flag_server_versions_newer_than_those_tested(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    tested = ask(scene, "doctor")
    assert not {"newer_than_tested", "wal_level_with_standby", "old_debezium"} & set(
        findings(tested.document())
    )

    monkeypatch.setattr(versions, "NEWEST_POSTGRES", versions.OLDEST_POSTGRES)
    monkeypatch.setattr(versions, "NEWEST_DEBEZIUM", versions.ASSUMED)
    note = findings(ask(scene, "doctor").document())["newer_than_tested"]
    assert (note["severity"], note["cause"].count("tested up to")) == ("ok", 2)
    applying = ask(scene, "apply", "--no-wait")
    assert (applying.code, applying.err.count(note["cause"])) == (ExitCode.OK, 1)


def test_an_outbox_in_the_publication_except_list_is_reported_and_repaired(scene: Scene) -> None:
    name = scene.definition.postgres.publication
    with scene.connect() as conn:
        conn.execute(
            f'CREATE TABLE "Log" (line text); DROP PUBLICATION {name};'
            f'CREATE PUBLICATION {name} FOR ALL TABLES EXCEPT (TABLE outbox, TABLE "Log"), ALL SEQUENCES;'
            "CREATE PUBLICATION others FOR ALL TABLES EXCEPT (TABLE outbox, TABLE outbox_heartbeat)"
        )
        scene.write()
        assert "has public.outbox in its EXCEPT list" in ask(scene, "plan").out
        assert "publication others" not in ask(scene, "destroy", "--data", "--dry-run").out

        repair, _ = scene.expect("table_not_published").next_step.command_lines
        conn.execute(shlex.split(repair)[-1])

    assert not query(
        scene, "SELECT 1 FROM pg_publication_tables WHERE tablename = 'Log' AND pubname <> 'others'"
    )
    assert query(scene, "SELECT 1 FROM pg_publication WHERE puballsequences")
    scene.succeed("recover")
    scene.write()
    scene.await_rows_on_kafka()


def test_a_table_excluded_from_the_publication_is_an_error_only_if_the_connector_lists_it(
    newest: Stack, new_database: Callable[[Stack], Database], pipeline_name: str, tmp_path: Path
) -> None:
    with ConnectClient(
        Connect(url=newest.connect_url, connector="", auth=ConnectAuth(), config={})
    ) as client:
        tutorial = TutorialConnector(pipeline_name, new_database(newest), client)
        tutorial.sql(TABLES)
        tutorial.sql("CREATE PUBLICATION most FOR ALL TABLES EXCEPT (TABLE inventory.orders, TABLE filler)")
        by_schema = tutorial.config | {"publication.name": "most"}
        by_name = by_schema | {"table.include.list": "inventory.customers,inventory.orders"}

        file = tmp_path / "connector.json"
        for config, is_fault in ((by_schema, False), (by_name, True)):
            file.write_text(json.dumps({"name": pipeline_name, "config": config}))
            answer = run_outboxctl(
                ["connectors", "--url", newest.connect_url, "validate", "--file", str(file)], ()
            )
            assert (answer.code == ExitCode.CRITICAL) is is_fault, answer

        client.put_config(pipeline_name, by_name)
        try:
            tutorial.await_streaming()
            assert "no_replica_identity" not in findings(tutorial.run("doctor"))
            tutorial.paste(tutorial.expect("table_not_published")["next_step"]["commands"][0])
            published = tutorial.sql("SELECT tablename FROM pg_publication_tables WHERE pubname = 'most'")
            assert sorted(published) == [("customers",), ("orders",)]
        finally:
            client.delete(pipeline_name)


@dataclass(frozen=True, slots=True)
class Standby:
    """A standby of the stack's PostgreSQL, which synchronizes its slots."""

    pg_ctl: Path
    data: Path
    port: int

    def control(self, *arguments: str) -> None:
        account = server_account()
        subprocess.run(
            [
                self.pg_ctl,
                "--silent",
                "--timeout=240",
                "-D",
                self.data,
                "-l",
                self.data / "output",
                *arguments,
            ],
            cwd="/",
            user=account.uid if account else None,
            group=account.gid if account else None,
            check=True,
        )


@contextmanager
def standby_of(stack: Stack) -> Iterator[Standby]:
    instance = load(Layout(), stack.name)
    assert instance.postgres_base is not None
    programs = instance.postgres_base / "lib" / "postgres" / str(instance.major) / "bin"
    standby = Standby(programs / "pg_ctl", instance.data("postgres").with_name("standby"), free_port())
    with psycopg.connect(stack.conninfo(), autocommit=True) as conn:
        conn.execute("SELECT pg_create_physical_replication_slot('standby', true)")

    stack.kill("postgres")  # an orderly shutdown would wait for the connectors
    shutil.copytree(instance.data("postgres"), standby.data, ignore=shutil.ignore_patterns("postmaster.pid"))
    stack.start("postgres")
    for slot in (standby.data / "pg_replslot").iterdir():
        shutil.rmtree(slot)

    (standby.data / "standby.signal").touch()
    (standby.data / "postgresql.auto.conf").write_text(
        f"primary_conninfo = '{stack.conninfo()}'\nprimary_slot_name = 'standby'\n"
        "hot_standby_feedback = on\nsync_replication_slots = on\n"
    )
    for path in (standby.data, *standby.data.rglob("*")):
        change_owner(path, server_account())

    standby.control("start", "-o", f"-p {standby.port}")
    try:
        yield standby
    finally:
        standby.control("stop", "--mode=immediate")


def test_delivery_resumes_after_a_failover_that_moves_the_address_before_promotion(
    scene: Scene, tmp_path: Path
) -> None:
    """Our profile makes the connector retry. Without its property, the task fails and is restarted."""
    stack, config = scene.stack, scene.client.config(scene.definition.connect.connector) or {}
    assert f"{RETRIABLE_ERRORS}={config[RETRIABLE_ERRORS]}" in pages.read("how-to/change/fail-over")

    with applied(stack, tmp_path) as plain, standby_of(stack) as standby:
        plain.file.write_text(
            plain.file.read_text().replace("config: {", f"config: {{{RETRIABLE_ERRORS}: none, ")
        )
        plain.succeed("apply", "--no-wait")

        def check(pipeline: Scene) -> dict[str, Any]:
            query(pipeline, "SELECT pg_log_standby_snapshot()")
            return findings(ask(pipeline, "failover-check", "--standby", f"port={standby.port}").document())

        until(lambda: "slotsync_skip_reason: " in str(check(scene)), "the reason why the copy is not ready")
        with scene.load(), plain.load():
            assert "wal_level_with_standby" in findings(ask(scene, "doctor").document())
            until(lambda: "slot_not_synchronized" not in check(scene) | check(plain), pause_seconds=1)
        assert ["fails_before_promotion" in check(pipeline) for pipeline in (scene, plain)] == [False, True]

        stack.stop("postgres")
        standby.control("restart", "-o", f"-p {stack.environ['PGPORT']} -c primary_conninfo=")
        refusal = f'cannot use replication slot "{scene.definition.postgres.slot}"'
        until(lambda: refusal in stack.log("connect").read_text(), "the connector's attempt")
        assert await_failure(plain) is FailureCause.NOT_PROMOTED
        standby.control("promote")

        scene.write()
        plain.write()
        assert "had not been promoted" in ask(plain, "status").out
        with subprocess.Popen([PROGRAM, "-f", plain.file, "watch", "--restart-failed"]) as watch:
            try:
                scene.await_rows_on_kafka()
                plain.await_rows_on_kafka()
            finally:
                watch.terminate()

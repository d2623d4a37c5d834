"""End-to-end tests of an outbox on the other versions of Debezium and Kafka that support provisioning.

A reader of the topic is the reference: at the end it must have every id of the table.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace

import pytest

from conformance.test_header_changes import check_header_changes
from fixtures.pipeline_under_watch import QUICK, Scene, applied
from fixtures.stack import Database, OlderStack, Stack
from local_stack.releases import NEWER_DEBEZIUM
from outbox_connectors.errors import ExitCode
from outbox_pipeline import sql
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.postgres import catalog, slots
from outbox_pipeline.watch.thresholds import MIB, Thresholds
from support.version_matrix import selected
from support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.matrix, pytest.mark.timeout(900)]
PROVISIONED = [versions for versions in selected() if versions.provisions]
HEALTHY_SECONDS = 60.0


@pytest.fixture(scope="module", params=PROVISIONED, ids=str)
def shared_scene(
    request: pytest.FixtureRequest, older_stack: OlderStack, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Scene]:
    """A pipeline that `apply` has made."""
    stack = older_stack(debezium=request.param.debezium, kafka=request.param.kafka)
    with applied(stack, tmp_path_factory.mktemp("shared_scene")) as scene:
        yield scene


@pytest.fixture
def scene(shared_scene: Scene) -> Iterator[Scene]:
    shared_scene.thresholds = QUICK
    shared_scene.begin_test()
    yield shared_scene
    shared_scene.forget()


def is_newer_than_usual(scene: Scene) -> bool:
    version = scene.client.debezium_version()
    return version is not None and version.release in NEWER_DEBEZIUM


def write_wal(scene: Scene, megabytes: int) -> None:
    with scene.connect() as conn:
        conn.execute("CREATE TABLE IF NOT EXISTS filler (text text)")
        conn.execute(
            "INSERT INTO filler SELECT repeat('x', 1024) FROM generate_series(1, %s)", [megabytes * 1024]
        )


@contextmanager
def worker_killed(scene: Scene) -> Iterator[None]:
    scene.stack.kill("connect")
    try:
        yield
    finally:
        scene.stack.start("connect")


def drop_slot(scene: Scene) -> None:
    slot = {"slot": scene.definition.postgres.slot}
    with scene.connect() as conn:
        idle = "SELECT 1 FROM pg_replication_slots WHERE slot_name = %(slot)s AND NOT active"
        until(lambda: conn.execute(idle, slot).fetchone(), "the slot's release")
        conn.execute("SELECT pg_drop_replication_slot(%(slot)s)", slot)


def invalidate_slot(scene: Scene, conn: Connection) -> None:
    def is_lost() -> bool:
        write_wal(scene, 1)
        conn.execute("SELECT pg_switch_wal()")
        conn.execute("CHECKPOINT")
        return slots.is_lost(conn, scene.definition.postgres.slot)

    until(is_lost, "the slot's invalidation")


def recover(scene: Scene) -> None:
    scene.forget()
    scene.succeed("recover")
    scene.write()
    scene.await_rows_on_kafka()
    scene.begin_test()
    with scene.load(events=False):
        scene.expect("healthy")


def test_plan_and_doctor_warn_once_about_debezium_versions_that_can_lose_rows(scene: Scene) -> None:
    if is_newer_than_usual(scene):
        assert "can lose rows" not in scene.succeed("plan")
        return

    assert scene.succeed("plan").count("can lose rows without an error") == 1
    doctor = scene.outboxctl("--json", "doctor")
    findings = json.loads(doctor.stdout)["findings"]
    assert doctor.returncode == ExitCode.WARNING, findings
    (loss,) = [finding for finding in findings if "Debezium" in finding["cause"]]
    assert (loss["code"], loss["severity"]) == ("old_debezium", "warning")
    assert "outboxctl recover" in loss["cause"]


def test_status_stays_ok_for_a_minute_under_load_on_other_debezium_versions(scene: Scene) -> None:
    scene.thresholds = Thresholds()
    with scene.load():
        scene.expect("healthy")
        deadline = time.monotonic() + HEALTHY_SECONDS
        while time.monotonic() < deadline:
            verdict = scene.look()
            assert verdict.severity == "ok", f"{verdict.key}: {verdict.cause}"
            time.sleep(2)
        scene.await_status("healthy")
    scene.await_rows_on_kafka()


def test_status_identifies_why_a_slot_grows_on_other_debezium_versions(scene: Scene) -> None:
    scene.thresholds = replace(QUICK, stuck=10.0, pinned=5.0, pinned_bytes=2 * MIB)
    write_wal(scene, 4)
    scene.expect("heartbeat_missing")
    with scene.load():
        with scene.connect("forgetful") as writer, writer.transaction():
            writer.execute("INSERT INTO filler VALUES ('open')")
            write_wal(scene, 4)
            assert "forgetful" in scene.expect("pinned_by_transaction").cause
        scene.succeed("connectors", "stop")
        scene.expect("connector_stopped")
        scene.succeed("connectors", "resume")
        scene.expect("healthy")
    scene.await_rows_on_kafka()


def test_an_invalidated_slot_is_recovered(scene: Scene) -> None:
    with scene.setting(max_slot_wal_keep_size="1MB"), worker_killed(scene), scene.connect() as conn:
        scene.write()
        invalidate_slot(scene, conn)
    scene.expect("slot_lost")
    recover(scene)


def test_a_stopped_debezium_task_that_awaited_an_invalidated_slot_does_not_recreate_it(scene: Scene) -> None:
    if is_newer_than_usual(scene):
        pytest.skip("from Debezium 3.8 on, a task does not wait for a lost slot")

    slot = scene.definition.postgres.slot
    with scene.setting(max_slot_wal_keep_size="1MB"), scene.connect() as conn:
        invalidate_slot(scene, conn)

    with scene.connect() as conn:
        until(lambda: conn.execute(sql.get("read_sessions_awaiting_slot")).fetchall(), "the task's retry")
        scene.client.stop(scene.definition.connect.connector)
        slots.drop(conn, slot)

        sessions = "SELECT application_name FROM pg_stat_activity WHERE datname = current_database()"
        assert [name for (name,) in conn.execute(sessions) if name == "Debezium General"] == []
        time.sleep(4)  # a task that still lived would ask again within two seconds
        assert catalog.read_slot(conn, slot) is None
    scene.write()
    recover(scene)


def test_a_dropped_slot_is_recovered_even_if_debezium_created_a_new_one(scene: Scene) -> None:
    with worker_killed(scene):
        drop_slot(scene)
        scene.write()
    connector = scene.definition.connect.connector

    def task_has_started() -> bool:
        with scene.connect() as conn:
            streaming = "SELECT 1 FROM pg_replication_slots WHERE active AND slot_name = %s"
            status = scene.client.status(connector)
            failed = status is not None and status.failed
            return failed or conn.execute(streaming, [scene.definition.postgres.slot]).fetchone() is not None

    until(task_has_started, "a new slot, or the task's failure")
    with scene.load():
        until(lambda: scene.look().severity == "critical", "a critical verdict")
    recover(scene)


def test_a_deleted_connector_is_recovered(scene: Scene) -> None:
    scene.client.delete(scene.definition.connect.connector)
    drop_slot(scene)
    scene.write()
    recover(scene)
    scene.succeed("plan")


def test_kafka_record_format_is_identical_on_other_debezium_versions(
    shared_scene: Scene, new_database: Callable[[Stack], Database], pipeline_name: str
) -> None:
    check_header_changes(
        shared_scene.stack, new_database(shared_scene.stack), pipeline_name, partition="none"
    )

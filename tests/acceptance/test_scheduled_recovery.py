"""The scheduled job of the recovery guide repairs a lost slot, unless somebody has stopped the connector."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
import yaml
from psycopg import sql

from fixtures.stack import Database, Stack
from outbox_connectors.errors import ExitCode
from support.harness import PROGRAM
from support.lost_slot import lose_slot
from support.outages import await_commits
from support.pages import ROOT
from support.waiting import until
from support.workload import Publisher, Workload, define_pipeline

MANIFEST = yaml.safe_load((ROOT / "examples/kubernetes/optional/recover.yaml").read_bytes())
COMMAND = MANIFEST["spec"]["jobTemplate"]["spec"]["template"]["spec"]["containers"][0]["command"]
NOT_RECOVERING = 1
PASSWORD = "of-the-owner"


def run_job(file: Path) -> int:
    """Run the manifest's command as a new pod would: without earlier samples, and with only our programs."""
    environ = {"PATH": str(PROGRAM.parent), "OUTBOX_FILE": str(file)}
    with TemporaryDirectory() as state:
        return subprocess.run(COMMAND, env=environ | {"XDG_STATE_HOME": state}, check=False).returncode


def read_status(workload: Workload) -> dict[str, Any]:
    return workload.pipeline.run("--json", "status", "--wait", "0", "--interval", "0.2").document()


def read_state(workload: Workload) -> tuple[str, bool]:
    """Return the connector's state and whether the slot is lost, directly from the servers."""
    with workload.pipeline.client() as client:
        status = client.status(workload.pipeline.site.definition.connect.connector)
    assert status is not None
    slots = workload.pipeline.sql("SELECT wal_status FROM pg_replication_slots WHERE slot_name = {slot}")
    return status.state, slots == [("lost",)]


def write_events(workload: Workload) -> None:
    workload.writer.start()
    await_commits([workload], 20)
    workload.writer.stop()


def assert_each_event_took_effect_once(workload: Workload) -> None:
    write_events(workload)  # these arrive after any duplicates
    until(lambda: not workload.ledger().missing, "the effects of all events")
    assert workload.ledger().duplicated == 0


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "job.yaml"


@pytest.fixture
def workload(
    stack: Stack,
    own_roles: Callable[[Stack, str], None],
    new_database: Callable[[Stack], Database],
    file: Path,
) -> Iterator[Workload]:
    """A pipeline that has delivered some events to its consumer. Its definition is in `file`."""
    database = new_database(stack)
    owner = f"{database.name}_owner"
    own_roles(stack, f"{database.name}_cdc")
    own_roles(stack, owner)
    with database.connect() as conn:  # the role that the security guide gives to `recover`
        role, name = sql.Identifier(owner), sql.Identifier(database.name)
        conn.execute(sql.SQL("CREATE USER {} CREATEROLE REPLICATION PASSWORD {}").format(role, PASSWORD))
        conn.execute(sql.SQL("ALTER DATABASE {} OWNER TO {}").format(name, role))

    admin = stack.conninfo(database.name, user=owner, password=PASSWORD)
    pipeline = define_pipeline(database, file.parent, postgres={"admin": admin})
    file.write_text(json.dumps(pipeline.site.document), "utf-8")
    with Workload(pipeline, Publisher.CONNECTOR, rate=50).running() as running:
        assert_each_event_took_effect_once(running)
        yield running
    pipeline.run("destroy", "--yes", "--data")


def test_recovery_guide_shows_the_same_script_as_the_kubernetes_manifest() -> None:
    assert f"```python\n{COMMAND[-1]}```" in (ROOT / "docs/reference/recovery.md").read_text("utf-8")


def test_scheduled_recovery_job_fails_if_the_status_command_fails(file: Path) -> None:
    assert run_job(file) == ExitCode.USAGE  # the file does not exist


@pytest.mark.timeout(900)
def test_scheduled_recovery_job_repairs_a_slot_lost_during_a_kafka_outage(
    stack: Stack, workload: Workload, file: Path
) -> None:
    assert run_job(file) == ExitCode.OK
    assert read_state(workload) == ("RUNNING", False)

    stack.stop("kafka")
    try:
        write_events(workload)
        lose_slot(workload.database, workload.pipeline.site.definition.postgres.slot)
        write_events(workload)
        assert run_job(file) == NOT_RECOVERING
    finally:
        stack.start("kafka")
    until(lambda: not read_status(workload)["unreachable"], "all servers respond")
    assert read_state(workload) == ("RUNNING", True)
    assert workload.ledger().missing

    workload.writer.start()
    with ThreadPoolExecutor() as threads:
        assert ExitCode.OK in list(threads.map(run_job, [file, file]))
    assert read_state(workload) == ("RUNNING", False)
    assert_each_event_took_effect_once(workload)


@pytest.mark.timeout(900)
def test_scheduled_recovery_does_not_start_a_connector_that_an_operator_stopped(
    workload: Workload, file: Path
) -> None:
    workload.pipeline.succeed("connectors", "pause")
    write_events(workload)
    lose_slot(workload.database, workload.pipeline.site.definition.postgres.slot)
    assert run_job(file) == NOT_RECOVERING
    assert read_state(workload) == ("PAUSED", True)

    workload.pipeline.succeed("connectors", "stop")
    assert run_job(file) == NOT_RECOVERING
    assert read_state(workload) == ("STOPPED", True)

    killed = [sys.executable, "-m", "programs.recover_killed_at", str(file), "slot advanced"]
    environ = os.environ | {"PYTHONPATH": str(ROOT / "tests")}
    assert subprocess.run(killed, env=environ, check=False).returncode == -signal.SIGKILL
    assert read_state(workload) == ("STOPPED", False)
    assert read_status(workload)["verdict"] == "offset_behind_slot"

    assert run_job(file) == ExitCode.OK
    assert_each_event_took_effect_once(workload)

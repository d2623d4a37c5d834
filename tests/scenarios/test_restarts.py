"""`watch --restart-failed` on real servers: a task that fails once, and one that fails for ever."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO

import pytest

from fixtures.pipeline_under_watch import Scene
from outbox_pipeline.connect import control
from outbox_pipeline.servers.state import gap_table
from outbox_pipeline.servers.state.gap_table import Gap
from outbox_pipeline.watch.actions.restarts import ATTEMPTS, FailedTaskRestarts
from outbox_pipeline.watch.estimates.facts import facts_of
from support.waiting import PATIENCE_SECONDS, until

pytestmark = [pytest.mark.stack, pytest.mark.slow]


def test_a_task_that_fails_once_is_restarted_by_the_watch(scene: Scene) -> None:
    with scene.load(), failing(scene) as repair:
        log = scene.file.parent / "restarts.log"
        notified = scene.file.parent / "notified"
        with (
            log.open("w") as file,
            watching(scene, file, "--restart-failed", "--on-change", f"cat >> {notified}"),
        ):
            scene.expect("task_failed")
            until(lambda: "restarted (attempt 1 of 6)" in log.read_text(), "the first restart")
            scene.expect("task_failed")
            repair()
            scene.expect("healthy")
        assert '"event": "restart"' in notified.read_text()


def test_automatic_restart_in_dry_run_mode_runs_its_checks_but_restarts_nothing(scene: Scene) -> None:
    with scene.load(), failing(scene) as repair:
        log = scene.file.parent / "restarts.log"
        with log.open("w") as file, watching(scene, file, "--restart-failed", "--dry-run"):
            scene.expect("task_failed")
            repair()
            until(lambda: "would be restarted (attempt 2 of 6)" in log.read_text(), "the second attempt")
            scene.expect("task_failed")
        with offset_from_before_a_restore(scene):
            with log.open("w") as file, watching(scene, file, "--restart-failed", "--dry-run"):
                until(lambda: "failed task of connector" in log.read_text(), "the first attempt")
            assert "not restarted: restart refused" in log.read_text()
            assert "from before the server was restored" in log.read_text()
        scene.client.restart(scene.definition.connect.connector, only_failed=True)
        scene.expect("healthy")


def test_watch_gives_up_restarting_a_connector_task_that_keeps_failing(scene: Scene) -> None:
    """The product's own pauses and limit, with a clock that is forty times as fast."""
    said: list[str] = []
    name = scene.definition.connect.connector

    def restart() -> bool:
        # With this clock an attempt can be due while the task is still starting from the last one.
        until(lambda: (found := scene.client.status(name)) and found.failed, "a failure", pause_seconds=0.2)
        return control.restart_failed(
            control.Target(scene.client, name, lambda: scene.definition.postgres.admin)
        )

    restarts = FailedTaskRestarts(name, restart, said.append, lambda: time.monotonic() * 40)
    with scene.load(), failing(scene) as repair:
        scene.expect("task_failed")

        def gave_up() -> bool:
            scene.look()
            assert scene.sample is not None
            restarts.consider(facts_of(scene.history, scene.sample, scene.thresholds))
            return any("automatic restarts are suspended" in line for line in said)

        until(gave_up, "it gives up", pause_seconds=0.2)
        assert restarts.done == ATTEMPTS
        assert sum("restarted (attempt" in line for line in said) == ATTEMPTS
        repair()
        scene.client.restart(name, only_failed=True)
        scene.expect("healthy")


@contextmanager
def failing(scene: Scene) -> Iterator[Callable[[], None]]:
    """Give the connector a wrong password while the block runs, or until `repair` is called."""
    user = scene.definition.postgres.connector.user
    password = scene.stack.environ["OUTBOX_CDC_PASSWORD"]
    scene.expect("healthy")
    with scene.connect() as conn:

        def repair() -> None:
            conn.execute(f"ALTER ROLE {user} PASSWORD '{password}'")

        conn.execute(f"ALTER ROLE {user} PASSWORD 'another'")
        conn.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = %s", (user,))
        try:
            yield repair
        finally:
            repair()


@contextmanager
def offset_from_before_a_restore(scene: Scene) -> Iterator[None]:
    """Record in the table of gaps, while the block runs, that a restore has discarded the stored offset."""
    offset = scene.client.offsets(scene.definition.connect.connector)
    assert offset is not None
    gap = Gap("history_diverged", "the server was restored", position=offset.resume_at)
    with scene.connect() as conn:
        gap_table.record(conn, scene.definition, gap)
        try:
            yield
        finally:
            gap_table.close(conn, scene.definition, gap_table.read_open_gaps(conn, scene.definition), "test")


@contextmanager
def watching(scene: Scene, log: IO[str], *arguments: str) -> Iterator[None]:
    """Run `outboxctl watch` beside the scene."""
    program = str(Path(sys.executable).with_name("outboxctl"))
    fixed = ["watch", "--no-heartbeat", "--no-maintenance", "--no-history", "--interval", "1"]
    process = subprocess.Popen(
        [program, "-f", str(scene.file), *fixed, *arguments],
        stdout=log,
        stderr=subprocess.STDOUT,
        env={"PATH": "/usr/bin:/bin", "HOME": str(scene.file.parent), **scene.stack.environ},
    )
    try:
        yield
    finally:
        process.terminate()
        assert process.wait(PATIENCE_SECONDS) == 0

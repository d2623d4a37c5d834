"""`healthy` is a proof: events that do not arrive are named, with their cause, and nothing else is.

A pipeline on real servers whose connector is changed by hand while rows are written. Every next step is
followed literally, and the trouble must be gone.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import psycopg
import pytest

from fixtures.pipeline_under_watch import Scene
from outbox_connectors.findings import Severity
from outbox_pipeline import outbox
from outbox_pipeline.reconciliation import ReconciliationStatus
from outbox_pipeline.watch.verdict import Verdict
from support.run_length import LONG, sized
from support.waiting import until

pytestmark = [pytest.mark.stack, pytest.mark.slow]

ALARM_SECONDS = 90.0  # Connect stores offsets, and then confirms, every minute
QUIET_SECONDS = sized(15.0, 40.0)  # long enough for several stored offsets and searches in Kafka


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)  # `register` keeps the configuration that it replaces in this folder


def change(scene: Scene, **properties: str) -> None:
    """Change the live connector as somebody with curl does."""
    name = scene.definition.connect.connector
    config = scene.client.config(name)
    assert config is not None
    scene.client.put_config(name, {**config, **properties})


def follow(scene: Scene, verdict: Verdict) -> None:
    """Run each command of the next step as it is printed."""
    for command in verdict.next_step.command_lines:
        words = command.split()[1:]

        def run(words: list[str] = words) -> bool:
            done = scene.outboxctl(*words)
            print(f"outboxctl {' '.join(words)}: {done.returncode}\n{done.stdout[-500:]}{done.stderr[-500:]}")
            return done.returncode == 0

        # The restart guard refuses while a transaction is open, and says so: try again.
        until(run, f"outboxctl {' '.join(words)}", pause_seconds=2)


def commits_wait(scene: Scene, pool: ThreadPoolExecutor) -> bool:
    def commit() -> None:
        with scene.connect() as conn:
            conn.execute("CREATE TEMPORARY TABLE written ()")

    pool.submit(commit)
    with scene.connect() as conn:
        return bool(conn.execute("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep'").fetchall())


def reconciliation_of(scene: Scene) -> ReconciliationStatus:
    scene.look()
    assert scene.sample is not None
    return scene.sample.reconciliation or ReconciliationStatus()


def nothing_missing(scene: Scene) -> bool:
    return scene.outboxctl("audit").returncode == 0


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("table.include.list", r"public\.another"),
        ("transforms.outbox.route.topic.replacement", "{heartbeat_topic}"),
        *([("predicates.isOutbox.pattern", "nothing")] if LONG else []),
    ],
)
def test_a_manual_connector_change_is_reported_as_drift_and_repaired(
    scene: Scene, key: str, value: str
) -> None:
    with scene.load():
        scene.expect("healthy", steady=3)
        change(scene, **{key: value.format(heartbeat_topic=scene.definition.heartbeat_topic)})
        verdict = scene.expect("configuration_drift")
        assert verdict.severity is Severity.CRITICAL
        assert key in verdict.cause
        assert scene.await_status("configuration_drift")["exit"] == 5
        if key != "table.include.list":  # which leaves out the heartbeats too, so that nothing is confirmed
            until(lambda: reconciliation_of(scene).missing, "missing events", pause_seconds=0.5)
        follow(scene, verdict)
        scene.expect("healthy", steady=5)
    until(lambda: nothing_missing(scene), "an audit without missing events", pause_seconds=2)


@contextmanager
def restart_lsn_behind_stored_offset(scene: Scene) -> Iterator[None]:
    """Hold the slot's restart_lsn back with an open transaction.

    Once restart_lsn has passed the stored offset, Debezium refuses to start: that is `offset_behind_slot`.
    """
    with scene.connect() as conn, conn.transaction(force_rollback=True):
        conn.execute("CREATE TEMPORARY TABLE holds_the_slot ()")
        ((began,),) = conn.execute("SELECT (pg_current_wal_insert_lsn() - '0/0')::bigint").fetchall()

        def stored() -> int:
            offset = scene.client.offsets(scene.definition.connect.connector)
            return (offset and offset.resume_at) or 0

        until(lambda: stored() > began, "an offset after the transaction's start", pause_seconds=0.5)
        yield


def test_manually_advancing_the_slot_is_reported_as_missing_events(scene: Scene) -> None:
    """No configuration differs and every state is RUNNING: only the ids tell."""
    name, slot = scene.definition.connect.connector, scene.definition.postgres.slot
    with scene.load():
        with restart_lsn_behind_stored_offset(scene):
            scene.expect("healthy", steady=3)
            scene.client.stop(name)
            scene.expect("connector_stopped", "connector_down", steady=10)
            with scene.connect() as conn:
                # This record lets the slot's restart_lsn advance. The server writes one every 15 s by itself.
                conn.execute("SELECT pg_log_standby_snapshot()")
                conn.execute("SELECT pg_replication_slot_advance(%s, pg_current_wal_lsn())", (slot,))
            scene.client.resume(name)
            verdict = scene.expect("events_missing", seconds=ALARM_SECONDS)
        assert "order" in verdict.cause
        follow(scene, verdict)
        scene.expect("healthy", steady=5)
    until(lambda: nothing_missing(scene), "an audit without missing events", pause_seconds=2)


def test_status_stays_healthy_if_rows_reach_kafka_before_they_are_visible_in_postgres(scene: Scene) -> None:
    """A commit that waits for a synchronous standby is decoded at once, but no snapshot sees its rows yet."""

    def records() -> int:
        scene.look()
        return scene.history.points[-1].produced or 0

    with scene.load(events=False), ThreadPoolExecutor(32) as pool:
        scene.expect("healthy")
        before = records()
        with scene.setting(synchronous_standby_names="absent"):
            until(lambda: commits_wait(scene, pool), "a commit that waits for the standby", pause_seconds=1)
            pool.submit(scene.write)
            until(lambda: records() > before, "the records", pause_seconds=0.5)
            for _ in range(3):
                scene.look()
        visible = time.time()
        until(
            lambda: (reconciliation_of(scene).compared_until or 0) > visible + 1,
            "a conclusion",
            pause_seconds=0.5,
        )
        assert scene.look().key == "healthy"
        assert not scene.critical


def quietly(scene: Scene, seconds: float, *allowed: str) -> list[str]:
    """Look for a while; nothing may be said but `allowed`, nor anything above ok."""
    until_when, said = time.monotonic() + seconds, []
    while time.monotonic() < until_when:
        verdict = scene.look()
        said.append(verdict.key)
        assert verdict.key in allowed, f"{verdict.key}: {verdict.cause}"
        assert verdict.severity is Severity.OK
        time.sleep(0.5)
    print(", ".join(dict.fromkeys(said)))
    return said


def test_status_stays_healthy_when_outbox_writes_are_frequently_rolled_back(scene: Scene) -> None:
    """Its rows are counted and never arrive: no reason for anything."""

    def write() -> None:
        with psycopg.connect(scene.stack.conninfo(scene.database)) as conn:
            for _ in range(50):
                outbox.add(conn, aggregate_type="order", aggregate_id="1", event_type="Placed", payload={})
            conn.rollback()

    with scene.load(), repeated(write):
        scene.expect("healthy")
        quietly(scene, QUIET_SECONDS, "healthy")


def test_status_stays_healthy_while_the_outbox_is_pruned_under_load(scene: Scene) -> None:
    """Rows vanish from the table while they are looked for: their records stay."""
    keep = scene.file.read_text()
    scene.file.write_text(keep.replace("writers: []", "writers: []\n  retention: 5s"))
    try:
        with scene.load(), repeated(lambda: scene.outboxctl("prune"), pause_seconds=5):
            scene.expect("healthy")
            quietly(scene, QUIET_SECONDS, "healthy")
    finally:
        scene.file.write_text(keep)


def test_a_large_backlog_is_reported_as_catching_up(scene: Scene) -> None:
    with scene.load():
        scene.expect("healthy")
        scene.client.stop(scene.definition.connect.connector)
        scene.expect("connector_stopped")
        for _ in range(sized(4, 20)):
            scene.write(5000)
        scene.client.resume(scene.definition.connect.connector)
        scene.expect("catching_up")
        scene.critical.clear()
        scene.expect("healthy", steady=5)
    assert not scene.critical


@contextmanager
def repeated(action: Callable[[], object], pause_seconds: float = 0.2) -> Iterator[None]:
    """Do something again and again beside a block."""
    stop = threading.Event()

    def go() -> None:
        while not stop.wait(pause_seconds):
            action()

    thread = threading.Thread(target=go)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()

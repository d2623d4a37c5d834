"""One large transaction, delivered while heartbeats go on: no row is lost at a crash."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

import psycopg
import pytest

from fixtures.pipeline_under_watch import Scene
from outbox_connectors.findings import Severity
from outbox_pipeline.connect import heartbeats
from outbox_pipeline.servers.postgres import lsn
from outbox_pipeline.watch.sources.sample import ConnectSample, KafkaSample, PostgresSample
from outbox_pipeline.watch.sources.sampling import HEARTBEAT_SENDER
from outbox_pipeline.watch.verdict import Verdict
from support.run_length import LONG, soak_timeout
from support.waiting import PATIENCE_SECONDS, until

pytestmark = [pytest.mark.stack, pytest.mark.slow, soak_timeout(1800)]


ROWS = 300_000 if LONG else 30_000
DELIVERED = (0, 20_000, 150_000) if LONG else (0, 6_000)
INSERT = """
    INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, event_version, payload, occurred_at)
    SELECT uuidv7(), 'order', CAST(n AS text), 'Placed', 1, '{"filler": "01234567890123456789"}', now()
    FROM generate_series(1, %s) AS n
"""


@contextmanager
def sending_heartbeats(scene: Scene) -> Iterator[None]:
    stop = threading.Event()

    def go() -> None:
        with scene.connect(HEARTBEAT_SENDER) as conn:
            while not stop.wait(0.2):
                heartbeats.write(conn, scene.definition)

    thread = threading.Thread(target=go, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join(PATIENCE_SECONDS)


def produced(scene: Scene) -> int:
    assert scene.sample is not None
    kafka = scene.sample.kafka
    return sum(kafka.ends.values()) if isinstance(kafka, KafkaSample) else -1


def show(scene: Scene, began: float, verdict: Verdict) -> None:
    sample = scene.sample
    assert sample is not None
    confirmed = offset = None
    if isinstance(sample.postgres, PostgresSample):
        slots = sample.postgres.slots
        confirmed = next((s.confirmed_lsn for s in slots if s.name == sample.names.slot), None)
    if isinstance(sample.connect, ConnectSample):
        offset = sample.connect.offset_lsn
    said = ", ".join(f"{f.code} {f.severity}" for f in verdict.findings)
    print(
        f"{time.monotonic() - began:5.1f} s confirmed {lsn.text(confirmed or 0)} stored "
        f"{lsn.text(offset or 0)} records {produced(scene)}: {verdict.severity} {verdict.key} [{said}]"
    )


def written(scene: Scene) -> tuple[threading.Thread, list[float]]:
    """Write the transaction in a thread; the list gets the moment of its commit."""
    done: list[float] = []

    def go() -> None:
        with psycopg.connect(scene.stack.conninfo(scene.database)) as conn:
            conn.execute(INSERT, (ROWS,))
            time.sleep(3)  # heartbeats are read and confirmed meanwhile, beyond its rows
        done.append(time.monotonic())

    thread = threading.Thread(target=go, daemon=True)
    thread.start()
    return thread, done


def test_delivering_a_large_transaction_does_not_cause_a_false_alarm(scene: Scene) -> None:
    with sending_heartbeats(scene):
        scene.expect("healthy", "idle", "verifying")  # the outbox is empty at first
        before, began, said = produced(scene), time.monotonic(), []
        thread, _ = written(scene)
        while produced(scene) < before + ROWS:
            assert time.monotonic() - began < PATIENCE_SECONDS, "the rows did not arrive"
            verdict = scene.look()
            show(scene, began, verdict)
            said.append(verdict)
            time.sleep(0.2)
        thread.join()
        said.append(scene.expect("healthy"))
    loud = [f"{v.key} {v.severity}: {v.cause}" for v in said if v.severity is not Severity.OK]
    assert loud == []
    assert "offset_behind_slot" not in {finding.code for v in said for finding in v.findings}


@pytest.mark.parametrize("delivered", DELIVERED)
@pytest.mark.soak
def test_a_connect_crash_during_a_large_transaction_loses_no_events(scene: Scene, delivered: int) -> None:
    """Heartbeats are confirmed beyond rows of a transaction that is still open; the server sends it again."""
    with sending_heartbeats(scene):
        scene.expect("healthy", "idle", "verifying")  # the outbox is empty at first
        before, began = produced(scene), time.monotonic()
        thread, _ = written(scene)
        if delivered == 0:
            until(lambda: time.monotonic() - began > 6, "heartbeats within the transaction")
        while delivered and produced(scene) < before + delivered:
            show(scene, began, scene.look())
            time.sleep(0.2)
        show(scene, began, scene.look())
        scene.stack.kill("connect")
        thread.join()
        show(scene, began, scene.look())
        scene.stack.start("connect")

        def arrived() -> bool:
            scene.look()
            return produced(scene) >= before + ROWS

        until(arrived, "every row", pause_seconds=0.5)
        show(scene, began, scene.look())
    audit = scene.outboxctl("audit")
    print(audit.stdout[-400:], audit.stderr[-400:])
    assert audit.returncode == 0

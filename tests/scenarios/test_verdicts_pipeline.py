"""Verdicts that need the whole pipeline: real Kafka, Connect and Debezium, on a stack that may be broken.

One pipeline for all of them, in this order: the last ones leave slot, offset and server at odds for good.
"""

from __future__ import annotations

import json
import os
import shutil
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest
from confluent_kafka import Consumer

from fixtures.pipeline_under_watch import Scene
from fixtures.stack import _instance
from outbox_pipeline.watch.past.history import History
from outbox_pipeline.watch.sources.sample import KafkaSample, Sample
from outbox_pipeline.watch.sources.sampling import Sampler
from outbox_pipeline.watch.thresholds import MIB, Thresholds
from support.waiting import until

pytestmark = pytest.mark.slow

# The product's own, but for how long a restart may take: a slow machine is no fault of the pipeline.
UNHURRIED = replace(Thresholds(), stuck=3600.0, stalled_critical=3600.0)


def test_status_and_slots_commands_succeed_on_a_healthy_pipeline(scene: Scene) -> None:
    with scene.load():
        scene.expect("healthy", steady=10)
        done = scene.outboxctl("status", "--json")
        assert done.returncode == 0, done.stdout
        assert '"verdict": "healthy"' in done.stdout
        assert scene.outboxctl("slots").returncode == 0


def test_status_reports_the_connector_as_frozen_when_its_worker_freezes(scene: Scene) -> None:
    with scene.setting(wal_sender_timeout="0"), scene.load():  # or the server soon ends the session
        scene.expect("healthy")
        with scene.stack.frozen("connect"):
            verdict = scene.expect("connector_frozen", steady=0)
        assert "Debezium" in verdict.cause
        scene.expect("healthy")


def test_status_reports_a_killed_broker_and_is_healthy_after_it_restarts(scene: Scene) -> None:
    """The worker keeps its state in Kafka: it soon lets go of the slot and answers nothing any more."""
    with scene.load():
        assert scene.await_status("healthy")["exit"] == 0
        scene.stack.kill("kafka")
        try:
            told = scene.await_status("kafka_unreachable", "kafka_not_acking")
            assert told["exit"] in (4, 5)
            assert told["next_step"]["advice"]
        finally:
            scene.stack.start("kafka")
        assert scene.await_status("catching_up", "healthy")["exit"] == 0
        assert scene.await_status("healthy")["exit"] == 0
        scene.expect("healthy")


def test_a_stopped_or_lagging_consumer_group_is_reported(scene: Scene) -> None:
    watched = replace(scene.definition, watch=replace(scene.definition.watch, groups=("readers",)))
    scene.sampler = Sampler.of(watched)
    topic = scene.definition.kafka.topic_of("order")
    settings = {
        **scene.definition.kafka.client,
        "group.id": "readers",
        "auto.offset.reset": "earliest",
        "enable.auto.commit": False,
    }
    consumer = Consumer(settings)
    with scene.load():
        scene.expect("group_stopped")  # it never ran
        consumer.subscribe([topic])
        stop = threading.Event()

        def crawl() -> None:
            while not stop.is_set():
                message = consumer.poll(0.2)
                if message is not None and message.error() is None:
                    with suppress(Exception):
                        consumer.commit(message=message, asynchronous=False)
                    stop.wait(1)

        thread = threading.Thread(target=crawl)
        thread.start()
        try:
            verdict = scene.expect("group_lagging")
            assert "readers" in verdict.cause
        finally:
            stop.set()
            thread.join()
            consumer.close()
        scene.expect("group_stopped")


@pytest.mark.parametrize("service", ["connect", "postgres", "kafka"])
def test_restarting_postgres_kafka_or_connect_does_not_make_the_status_critical(
    scene: Scene, service: str
) -> None:
    """With the product's own thresholds: a restart warns at most, and ends healthy."""
    scene.thresholds = UNHURRIED
    scene.history = History()  # the scenes before wrote WAL in bursts, which the forecast rightly remembers
    with scene.load():
        scene.expect("healthy")
        scene.critical.clear()
        with ThreadPoolExecutor(1) as aside:
            restart = aside.submit(_restart, scene, service)
            while not restart.done():
                scene.look()
                time.sleep(0.5)
            restart.result()
        scene.expect("healthy", steady=10)
    assert not scene.critical


def _restart(scene: Scene, service: str) -> None:
    scene.stack.stop(service)
    scene.stack.start(service)


def test_a_consumer_group_rebalance_is_not_reported_as_critical(scene: Scene) -> None:
    """With the product's own thresholds: a member that joins and leaves is nothing to speak of."""
    scene.thresholds = UNHURRIED
    watched = replace(scene.definition, watch=replace(scene.definition.watch, groups=("balanced",)))
    scene.sampler = Sampler.of(watched)

    def members(count: int) -> Callable[[], bool]:
        return lambda: bool(scene.look()) and _members(scene.sample) == count

    with scene.load(), scene.reading("balanced"):
        scene.expect("healthy")
        scene.critical.clear()
        for _ in range(2):
            with scene.reading("balanced"):
                until(members(2), "the second member", pause_seconds=0.5)
            until(members(1), "the first one alone", pause_seconds=0.5)
        scene.expect("healthy", steady=5)
    assert not scene.critical


def _members(sample: Sample | None) -> int:
    kafka = sample.kafka if sample else None
    return kafka.groups[0].members if isinstance(kafka, KafkaSample) else 0


# --- from here on slot, offset and server are at odds ---------------------------------------------


def test_restoring_postgres_from_an_older_backup_is_detected_and_recovered(scene: Scene) -> None:
    """A snapshot of the whole data directory, slots included: the stored offset is in its future."""
    data = _instance(scene.stack.name).data("postgres")
    copy = data.with_name("postgres.copy")
    _stopped(scene, lambda: shutil.copytree(data, copy, symlinks=True))
    _own(data, copy)
    with scene.load():
        # Else the log of the copy passes the offset within seconds: it is only some kilobytes older.
        _write_log(scene, _log_end(scene) + 20 * MIB)
        scene.expect("healthy")
        until(lambda: (_stored(scene) or 0) > _log_end(scene) - 5 * MIB, "the offset is stored behind that")
    scene.client.stop(scene.definition.connect.connector)

    def restore() -> None:
        shutil.rmtree(data)
        copy.rename(data)

    _stopped(scene, restore)
    verdict = scene.expect("history_diverged")
    assert "restored" in verdict.cause
    assert scene.await_status("history_diverged")["exit"] == 5  # which remembers it
    _let_the_log_pass_the_stored_offset(scene)


def _log_end(scene: Scene) -> int:
    with scene.connect() as conn:
        row = conn.execute("SELECT (pg_current_wal_lsn() - '0/0'::pg_lsn)::bigint").fetchone()
    assert row is not None
    return int(row[0])


def _stored(scene: Scene) -> int | None:
    offset = scene.client.offsets(scene.definition.connect.connector)
    return offset.resume_at if offset else None


def _write_log(scene: Scene, upto: int) -> None:
    """Write into another table until the log has passed a position."""
    with scene.connect() as conn:
        conn.execute("CREATE TABLE IF NOT EXISTS elsewhere (x text)")
        while _log_end(scene) <= upto:
            conn.execute("INSERT INTO elsewhere SELECT repeat('x', 1000) FROM generate_series(1, 1000)")


def _let_the_log_pass_the_stored_offset(scene: Scene) -> None:
    """Nothing is ahead any more, and what was written up to the offset would be skipped all the same."""
    offset = _stored(scene)
    assert offset is not None
    scene.write(20)
    _write_log(scene, offset + MIB)
    verdict = scene.expect("history_diverged")
    assert str(verdict.next_step).startswith("outboxctl recover")
    scene.history = History()  # a watch that has seen nothing of it reads the table of gaps
    scene.forget()
    scene.expect("history_diverged")
    assert scene.await_status("history_diverged")["exit"] == 5
    shown = json.loads(scene.outboxctl("--json", "connectors", "offsets", "show").stdout)
    assert shown["findings"][0]["code"] == "history_diverged"
    refused = scene.outboxctl("connectors", "resume", "--wait", "0")
    assert refused.returncode == 7, refused.stdout
    assert "from before the server was restored" in refused.stderr
    recovered = scene.outboxctl(*str(verdict.next_step).partition("#")[0].split()[1:])
    assert recovered.returncode == 0, recovered.stderr
    scene.history = History()
    with scene.load():
        scene.expect("healthy")
    audited = json.loads(scene.outboxctl("--json", "audit").stdout)
    assert (audited["missing_count"], audited["gaps"]) == (0, [])


def _stopped(scene: Scene, change: Callable[[], object]) -> None:
    scene.stack.stop("postgres")
    change()
    scene.stack.start("postgres")


def _own(like: Path, tree: Path) -> None:
    """Give a copy the owners and modes of the original; a copy made by root belongs to root."""
    owner = like.stat()
    for path in [tree, *tree.rglob("*")]:
        os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)
    tree.chmod(0o700)


def test_status_reports_a_slot_recreated_beyond_the_stored_offset_of_the_connector(scene: Scene) -> None:
    scene.history = History()
    postgres = scene.definition.postgres
    name = scene.definition.connect.connector
    scene.client.stop(name)
    with scene.connect() as conn:
        conn.execute("SELECT pg_drop_replication_slot(%s)", (postgres.slot,))
        verdict = scene.expect("slot_missing")
        assert "outboxctl recover" in str(verdict.next_step)
        # Back in the present: write beyond the stored offset, and make the slot there.
        offset = scene.client.offsets(name)
        assert offset is not None
        assert offset.resume_at is not None
        conn.execute("CREATE TABLE IF NOT EXISTS elsewhere (x text)")
        while True:
            row = conn.execute("SELECT pg_current_wal_lsn() - '0/0'::pg_lsn").fetchone()
            assert row is not None
            if row[0] > offset.resume_at:
                break
            conn.execute("SELECT pg_switch_wal()")
            conn.execute("INSERT INTO elsewhere VALUES ('x')")
        conn.execute("SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", (postgres.slot,))
        scene.expect("offset_behind_slot")

"""100 pipelines with a connector each on 10 PostgreSQL servers; one is paused, and one server is down.

Only `make soak` runs this file. It prints how long `status` and a sample of the watch take, and their memory.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import median

import psycopg
import pytest
from confluent_kafka import Consumer, TopicPartition
from psycopg import sql

from fixtures.stack import Database, Stack, run, running_stack
from local_stack.java import FLAGS_VARIABLE
from outbox_connectors.definition_file.loading import load
from outbox_connectors.errors import ExitCode
from outbox_connectors.record import partition_of
from outbox_pipeline import outbox, provision
from outbox_pipeline.live_pipeline import open_pipeline
from support.harness import PROGRAM, overlaid, run_outboxctl, site_document
from support.served_watch import served_watch
from support.waiting import until

SERVERS = [f"test-hundred{number}" for number in range(10)]  # the first also runs Kafka and Connect
NAMES = [f"service{number:02}" for number in range(100)]
PAUSED, DOWN = NAMES[42], NAMES[90:]
MOST_MEGABYTES = 200
MOST_SECONDS = 2.0

pytestmark = [pytest.mark.postgres, pytest.mark.kafka, pytest.mark.connect, pytest.mark.timeout(2400)]


def create_pipeline(folder: Path, name: str, server: Stack, first: Stack) -> None:
    with psycopg.connect(server.conninfo(), autocommit=True) as conn:
        conn.execute(sql.SQL("CREATE DATABASE {} STRATEGY file_copy").format(sql.Identifier(name)))
    database = Database(name, server.conninfo(name), server)
    sections = {
        "outbox": {"writers": ["shop_app"]},
        "kafka": {"client": {"bootstrap.servers": first.kafka}},
        # A hundred tasks that poll every 10 ms would keep this machine busy.
        "connect": {"url": first.connect_url, "config": {"poll.interval.ms": 2000}},
        "watch": {"groups": [f"{name}-readers"]},
    }
    document = site_document(name, database, first.environ["OUTBOX_CDC_PASSWORD"])
    file = folder / f"{name}.yaml"
    file.write_text(json.dumps(overlaid(document, sections)))
    definition = load(file, {})
    with open_pipeline(definition) as pipeline:
        provision.apply(pipeline)
    with database.connect() as conn, conn.transaction():
        outbox.add(conn, aggregate_type="order", aggregate_id="1", event_type="Placed", payload={})
    with closing(Consumer({"bootstrap.servers": first.kafka, "group.id": f"{name}-readers"})) as reader:
        reader.commit(offsets=[TopicPartition(f"{name}.order", partition_of(b"1", 2), 1)], asynchronous=False)


def create_all(folder: Path) -> None:
    def fill(number: int) -> None:
        run(SERVERS[number], "up", "postgres")
        for name in NAMES[number * 10 : number * 10 + 10]:
            create_pipeline(folder, name, running_stack(SERVERS[number]), running_stack(SERVERS[0]))

    run(SERVERS[0], "up")
    with ThreadPoolExecutor(3) as threads:
        list(threads.map(fill, range(len(SERVERS))))


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.setenv(FLAGS_VARIABLE, f"{os.environ.get(FLAGS_VARIABLE, '')} -Xmx1g")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with ExitStack() as started:
        for name in reversed(SERVERS):
            started.callback(run, name, "reset")
        create_all(tmp_path)
        yield tmp_path


def measured_status(folder: Path, title: str) -> list[str]:
    """Run `status`, and return the rows of its table."""
    began, command = time.monotonic(), [str(PROGRAM), "-f", str(folder), "status"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        lines = process.stdout.read().splitlines()
        _, ending, used = os.wait4(process.pid, 0)
    seconds, cpu, megabytes = time.monotonic() - began, used.ru_utime + used.ru_stime, used.ru_maxrss / 1024
    print(f"{title}: {seconds:.1f} s, {cpu:.1f} s of CPU, {megabytes:.0f} MB; {lines[-1]}")
    print(*(line[:140] for line in lines[1:14]), sep="\n")
    assert os.waitstatus_to_exitcode(ending) in (ExitCode.WARNING, ExitCode.CRITICAL)
    assert megabytes < MOST_MEGABYTES
    return lines[1:-1]


def peak_megabytes(pid: int) -> float:
    return int(re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) / 1024


def test_status_of_100_pipelines_lists_the_unhealthy_ones_first(folder: Path) -> None:
    wanted = {PAUSED: "connector_stopped", **dict.fromkeys(DOWN, "postgres_unreachable")}
    with served_watch(folder, "--interval", "10") as watch:
        until(
            lambda: len(watch.metric("outbox_commit_to_kafka_seconds")) == len(NAMES),
            "heartbeats for all",
            pause_seconds=5,
        )
        until(
            lambda: all(watch.metric("outbox_watch_last_maintenance_timestamp_seconds").values()),
            "maintenance for all",
            pause_seconds=5,
        )
        assert "unreachable" not in watch.log.read_text()  # the watch has not overloaded itself
        assert run_outboxctl(["-f", str(folder / f"{PAUSED}.yaml"), "connectors", "pause"], ()).code == 0
        run(SERVERS[-1], "kill", "postgres")
        until(lambda: wanted.items() <= watch.verdicts().items(), "the verdicts", pause_seconds=5)
        samples = watch.metric("outbox_watch_sample_duration_seconds").values()
        megabytes = peak_megabytes(watch.process.pid)
        print(f"watch: a sample {median(samples):.3f} s, at most {max(samples):.2f} s; {megabytes:.0f} MB")
        assert watch.stop() == ExitCode.OK
    measured_status(folder, "status, two samples 2 s apart")
    time.sleep(2)  # from then on the history replaces the first sample
    direct = measured_status(folder, "status, one sample")
    cells = [row.split() for row in direct]
    assert {row[0]: row[2] for row in cells[: len(wanted)]} == wanted
    assert [row[1] for row in cells[len(wanted) :]] == ["ok"] * (len(NAMES) - len(wanted))
    assert max(samples) < MOST_SECONDS
    assert megabytes < MOST_MEGABYTES

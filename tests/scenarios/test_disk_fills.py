"""The time until the disk is full, against a real file system that fills and stops PostgreSQL.

A connector as in Debezium's tutorial reads a server with PostgreSQL's default of no limit for slots.
`outboxctl` gets no file, only the size of the disk. Mounting the file system needs Linux and root.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from threading import Event
from typing import Any

import psycopg
import pytest
from psycopg import sql

from fixtures.existing_outbox import ExistingOutbox, tables_connector
from fixtures.stack import TEST_STACK, Database, OlderStack, Stack, run, running_stack
from fixtures.tools import REQUIRED_TOOLS
from local_stack.instance import load
from local_stack.layout import Layout
from outbox_pipeline.adopt.description import server_access
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.servers.kafka.topic_reader import Reader
from support.run_length import LONG
from support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.postgres, pytest.mark.kafka, pytest.mark.connect]

MIB = 1024**2
DISK_BYTES = 400 * MIB
ROWS_PER_SECOND = 2_000  # of a kilobyte, so the table takes about half of the room and the WAL the rest
TABLES = """
CREATE TABLE customers (id serial PRIMARY KEY, name text);
CREATE TABLE visits (page text); ALTER TABLE visits REPLICA IDENTITY FULL
"""


@pytest.fixture
def small_disk() -> Iterator[Path]:
    """A file system of DISK_BYTES, in memory. Only under .ci/run is sudo used to mount it."""
    folder = Path(tempfile.mkdtemp(prefix="small-disk-"))
    as_root = ["sudo", "--non-interactive"] if os.geteuid() != 0 and REQUIRED_TOOLS in os.environ else []
    options = f"size={DISK_BYTES},mode=755,uid={os.geteuid()}"
    mount = [*as_root, "mount", "-t", "tmpfs", "-o", options, "tmpfs", str(folder)]
    mounted = subprocess.run(mount, capture_output=True, text=True, check=False)
    if mounted.returncode:
        folder.rmdir()
        pytest.skip(f"needs Linux and root (CAP_SYS_ADMIN in a container) to mount a tmpfs: {mounted.stderr}")
    yield folder
    subprocess.run([*as_root, "umount", "--lazy", str(folder)], check=True)
    folder.rmdir()


@pytest.fixture
def server_on_small_disk(small_disk: Path) -> Iterator[Stack]:
    """A PostgreSQL of its own, whose data directory is on the small disk."""
    name = f"{TEST_STACK}-disk"
    with ExitStack() as cleanup:
        run(name, "up", "postgres")
        cleanup.callback(run, name, "reset")
        with psycopg.connect(running_stack(name).conninfo(), autocommit=True) as conn:
            conn.execute("ALTER SYSTEM SET max_slot_wal_keep_size = -1")
            conn.execute("SET scram_iterations = 4096")  # the driver of Debezium 2.7 accepts no fewer
            password = running_stack(name).environ["PGPASSWORD"]
            conn.execute(sql.SQL("ALTER ROLE CURRENT_USER PASSWORD {}").format(password))
        run(name, "stop", "postgres")
        data = load(Layout(), name).data("postgres")
        subprocess.run(["mv", str(data), str(small_disk / "data")], check=True)  # keeps the owner
        data.symlink_to(small_disk / "data")
        cleanup.callback(data.unlink)
        cleanup.callback(run, name, "down", "--kill")
        run(name, "up", "postgres")
        yield running_stack(name)


@pytest.fixture(params=["2.7", "newest"] if LONG else ["newest"])
def tutorial(
    request: pytest.FixtureRequest,
    older_stack: OlderStack,
    server_on_small_disk: Stack,
    pipeline_name: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[ExistingOutbox]:
    """A running connector of that server, with the environment of somebody who only knows Connect's URL."""
    newest = request.param == "newest"
    stack = request.getfixturevalue("stack") if newest else older_stack(debezium="2.7", kafka="3.7")
    monkeypatch.setenv("OUTBOX_CONNECT_URL", stack.connect_url)
    monkeypatch.setenv("OUTBOX_KAFKA_BOOTSTRAP", stack.kafka)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.delenv("PGHOST", raising=False)
    monkeypatch.chdir(tmp_path)
    database = Database("postgres", server_on_small_disk.conninfo(), server_on_small_disk)
    access = server_access(stack.connect_url, stack.kafka, None)
    with ConnectClient(access.connect) as client, Reader(access.kafka) as reader:
        existing = ExistingOutbox(pipeline_name, database, client, reader)
        existing.start_tables(TABLES, tables_connector(**{"table.include.list": "public.customers"}))
        yield existing
        client.delete(pipeline_name)


def write_until_full(database: Database, stop: Event) -> float:
    """Write at an even pace. Return the time at which the server failed for lack of space."""
    insert = "INSERT INTO visits SELECT repeat('x', 1000) FROM generate_series(1, %s)"
    with suppress(psycopg.Error), database.connect() as conn:
        due = time.time()
        while not stop.wait(max(0.0, due - time.time())):
            conn.execute(insert, (ROWS_PER_SECOND // 10,))
            due += 0.1
    return time.time()


def status(tutorial: ExistingOutbox, *options: str) -> dict[str, Any]:
    return tutorial.run("--json", "--connector", tutorial.name, "status", *options, exits=None).document()


def test_disk_full_forecast_matches_the_time_when_postgres_runs_out_of_space(
    tutorial: ExistingOutbox, small_disk: Path
) -> None:
    with_size = ("--disk-size", f"{DISK_BYTES // MIB}MiB")
    working = status(tutorial, *with_size, "--no-history")
    assert abs(working["server"]["free_disk_bytes"] - shutil.disk_usage(small_disk).free) < 2 * MIB
    assert working["severity"] != "critical"

    tutorial.client.stop(tutorial.name)
    until(lambda: tutorial.sql("SELECT FROM pg_replication_slots WHERE NOT active"), "the slot's release")
    stop = Event()
    forecasts = []
    with ThreadPoolExecutor(1) as pool, ExitStack() as cleanup:
        cleanup.callback(stop.set)
        writer = pool.submit(write_until_full, tutorial.database, stop)
        without_size = status(tutorial, "--no-history")
        while not writer.done():
            answer = status(tutorial, *with_size)
            if answer["slot"] and answer["slot"]["seconds_left"]:
                forecasts.append((time.time(), answer))
        full_at = writer.result()

    assert "No space left on device" in tutorial.database.server.log("postgres").read_text("utf-8")
    assert without_size["slot"]["seconds_left"] is None
    assert "--disk-size SIZE" in without_size["cause"]
    in_time = [(full_at - at, answer) for at, answer in forecasts[2:] if full_at - at > 15]
    assert len(in_time) >= 3
    for really_left, answer in in_time:
        left = answer["slot"]["seconds_left"]
        print(f"{really_left:.0f} s left; forecast {left['earliest']:.0f} to {left['expected']:.0f} s")
        assert (answer["verdict"], answer["severity"]) == ("connector_stopped", "critical")
        assert "until the disk is full" in answer["cause"]
        # PostgreSQL takes room for WAL in files of 16 MB, each of which lasts eight seconds here.
        assert left["expected"] == pytest.approx(really_left, rel=0.15, abs=10)
        assert left["earliest"] <= really_left + 8

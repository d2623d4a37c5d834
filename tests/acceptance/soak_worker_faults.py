"""A Connect worker that freezes, or runs out of memory, under a connector of ordinary tables.

`status` names the cause, and its step makes the rows arrive. Only `make soak` runs this file.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from fixtures.stack import Database, Stack, run, running_stack
from local_stack import java
from local_stack.cluster import WORKERS
from local_stack.instance import load
from local_stack.layout import Layout
from support.faulty_connector import faulty_connector

NAME = "test-worker-faults"
HUGE_BYTES = 90_000_000  # a worker of the stack has a heap of 256 MB, and copies a value several times

pytestmark = [pytest.mark.postgres, pytest.mark.kafka, pytest.mark.connect, pytest.mark.timeout(1200)]


@pytest.fixture(scope="module")
def two_workers() -> Iterator[Stack]:
    run(NAME, "reset")
    try:
        run(NAME, "--workers", "2", "up")
        yield running_stack(NAME)
    finally:
        run(NAME, "reset")


def test_status_explains_how_to_free_a_slot_held_by_a_frozen_connect_worker(
    two_workers: Stack, new_database: Callable[[Stack], Database], pipeline_name: str, tmp_path: Path
) -> None:
    ports = load(Layout(), NAME).ports
    database = new_database(two_workers)
    with faulty_connector(pipeline_name, database, tmp_path) as faulty:
        faulty.sql(f"ALTER DATABASE {database.name} SET wal_sender_timeout = 0")  # or the server ends it
        faulty.configure({})
        faulty.is_cured()
        status = faulty.connector.client.status(pipeline_name)
        assert status is not None
        (holder,) = (name for name in WORKERS[:2] if status.tasks[0].worker_id.endswith(f":{ports[name]}"))
        (other,) = set(WORKERS[:2]) - {holder}
        environ = {**two_workers.environ, "OUTBOX_CONNECT_URL": f"http://127.0.0.1:{ports[other]}"}
        asked = replace(database, server=replace(two_workers, environ=environ))
        faulty.connector = replace(faulty.connector, database=asked)
        with two_workers.frozen(holder, then_kill=True):
            faulty.write()
            # A silence counts only after a status update that was due has not come.
            faulty.paste(faulty.told("has not responded", wait_seconds=15))
            faulty.is_cured()


def test_status_reports_a_connect_worker_that_ran_out_of_memory(
    two_workers: Stack,
    new_database: Callable[[Stack], Database],
    pipeline_name: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    two_workers.stop(WORKERS[1])
    with faulty_connector(pipeline_name, new_database(two_workers), tmp_path) as faulty:
        faulty.sql("ALTER TABLE shop.orders ADD attachment text")
        # PostgreSQL sends the column all the same, so the worker needs the memory, but Kafka does not.
        faulty.configure({"column.exclude.list": "shop.orders.attachment"})
        faulty.is_cured()
        faulty.connector.sql("UPDATE shop.orders SET attachment = repeat('x', %s) WHERE id = 1", HUGE_BYTES)
        faulty.write()
        status = faulty.told("the worker has run out of memory")
        two_workers.kill(WORKERS[0])
        monkeypatch.setenv(java.FLAGS_VARIABLE, "-Xmx1500m")
        two_workers.start(WORKERS[0])
        faulty.paste(status)
        faulty.is_cured()

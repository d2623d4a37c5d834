"""A watch whose requests to Kafka keep failing does not pile up clients."""

from __future__ import annotations

import socket
import time
from contextlib import suppress
from pathlib import Path

import pytest

from support.harness import Pipeline
from support.waiting import until

pytestmark = pytest.mark.slow

WATCHED_SECONDS = 20
MOST_CLIENTS = 9  # five are in use; one left behind by each heartbeat would add twenty


def clients(pid: int) -> int:
    """Count the process's Kafka clients: librdkafka starts one thread of this name for each."""
    names = []
    for task in Path(f"/proc/{pid}/task").iterdir():
        with suppress(OSError):  # it has ended
            names.append((task / "comm").read_text())
    return names.count("rdk:main\n")


@pytest.mark.parametrize("fault", ["no topic", "no broker"])
@pytest.mark.linux
def test_watch_does_not_leak_kafka_clients_when_requests_fail(own_pipeline: Pipeline, fault: str) -> None:
    pipeline = own_pipeline.changed(watch={"heartbeat_interval": "1s", "groups": ["billing"]})
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        if fault == "no broker":
            assert pipeline.run("apply", "--no-wait").code == 0
            address = f"127.0.0.1:{unused.getsockname()[1]}"
            pipeline = pipeline.changed(kafka={"client": {"bootstrap.servers": address}})
        with pipeline.start("watch", "--no-history", "--interval", "1") as watch:
            try:
                until(lambda: clients(watch.pid), "the first client")
                counts, end = [], time.monotonic() + WATCHED_SECONDS
                while time.monotonic() < end:
                    counts.append(clients(watch.pid))
                    time.sleep(0.5)
                assert watch.poll() is None
            finally:
                watch.kill()
    assert max(counts) <= MOST_CLIENTS

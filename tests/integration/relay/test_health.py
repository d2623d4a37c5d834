"""`relay --listen` serves the health and the metrics of all of its workers."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import urllib.error
import urllib.request
from pathlib import Path

import psutil
import pytest

from fixtures.relay import Relayed
from outbox_connectors.errors import ExitCode
from support.waiting import PATIENCE_SECONDS, until

pytestmark = pytest.mark.stack


def get(base: str, path: str) -> tuple[int, str]:
    try:
        with urllib.request.urlopen(f"{base}{path}", timeout=PATIENCE_SECONDS) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


def value(base: str, series: str) -> float:
    found = re.search(rf"^outbox_relay_{series}{{[^}}]*}} (\S+)$", get(base, "/metrics")[1], re.MULTILINE)
    assert found, series
    return float(found[1])


def serving(log: Path) -> str:
    """Wait until the relay says where it serves."""

    def said() -> str:
        found = re.search(r"serving (http://[^/]+)/health", log.read_text())
        return found[1] if found else ""

    return until(said, "the relay serves")


def workers_of(process: subprocess.Popen[str]) -> list[int]:
    """Return the two workers. The maintenance process is started after them."""
    children = sorted(psutil.Process(process.pid).children(), key=psutil.Process.create_time)
    return [child.pid for child in children if "resource_tracker" not in " ".join(child.cmdline())][:2]


@pytest.mark.slow
def test_a_running_relay_serves_health_and_metrics_endpoints(relayed: Relayed, tmp_path: Path) -> None:
    relayed.write(300)
    log = tmp_path / "log"
    relayed.start("--listen", "127.0.0.1:0", log=log)
    base = serving(log)
    until(lambda: get(base, "/health")[0] == 200, "healthy")
    until(lambda: value(base, "published_total") == 300, "300 events counted")
    until(lambda: value(base, "owned_stripes") == 4, "each stripe has an owner")
    health = json.loads(get(base, "/healthz")[1])
    assert (health["healthy"], health["workers"], health["database"]) == (True, 1, True)
    assert value(base, "healthy") == 1
    assert get(base, "/nowhere")[0] == 404
    relayed.end_sessions()
    until(lambda: value(base, "published_total") == 300, "counters go on")
    taken = relayed.outboxctl("relay", "--listen", base.removeprefix("http://"))
    assert taken.returncode == ExitCode.UNREACHABLE
    assert "cannot listen" in taken.stderr


@pytest.mark.slow
def test_relay_is_unhealthy_while_a_worker_is_dead_or_frozen_and_keeps_its_counters(
    relayed: Relayed, tmp_path: Path
) -> None:
    relayed.write(200)
    log = tmp_path / "log"
    process = relayed.start("--workers", "2", "--listen", "127.0.0.1:0", log=log)
    base = serving(log)
    until(lambda: value(base, "published_total") == 200, "200 events counted")
    until(lambda: get(base, "/health")[0] == 200, "healthy")
    until(lambda: value(base, "owned_stripes") == 4, "each stripe has an owner")
    health = json.loads(get(base, "/healthz")[1])
    assert (health["healthy"], health["workers"], health["database"]) == (True, 2, True)
    first, second = workers_of(process)
    os.kill(first, signal.SIGKILL)
    until(lambda: get(base, "/health")[0] == 503, "a worker is missing")
    until(lambda: get(base, "/health")[0] == 200, "another was started")
    assert value(base, "published_total") == 200
    os.kill(second, signal.SIGSTOP)
    until(lambda: get(base, "/health")[0] == 503, "a frozen worker does not come round")
    os.kill(second, signal.SIGCONT)
    until(lambda: get(base, "/health")[0] == 200, "it goes on")

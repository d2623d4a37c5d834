"""`status` and `slots` where a server hangs: they answer in seconds and say what they did not see."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import pytest

from fixtures.connector import ConnectorPipeline
from fixtures.stack import Stack
from outbox_connectors.errors import ExitCode
from outbox_pipeline.servers import time_limits
from outbox_pipeline.watch.run.one_shot import SILENCE_SECONDS
from outbox_pipeline.watch.sources.sampling import APPLICATION_NAME
from support.harness import PROGRAM
from support.strangers_host import StrangersHost
from support.waiting import PATIENCE_SECONDS

pytestmark = pytest.mark.stack

INTERVAL_SECONDS = 0.5
SLACK = 2.0  # a process computes too, while it waits
ATTEMPTS = 6  # a busy machine only adds time, so the fastest attempt tells how long the command waits


@pytest.fixture
def black_hole() -> Iterator[int]:
    """A port that accepts connections and never answers."""
    with closing(socket.create_server(("127.0.0.1", 0), backlog=16)) as server:
        yield server.getsockname()[1]


def asked(
    pipeline: ConnectorPipeline, *arguments: str, **environ: str
) -> tuple[float, dict[str, object], int]:
    """Run a command as a user does; its seconds, its document, its exit code."""
    began = time.monotonic()
    done = subprocess.run(
        [Path(sys.executable).with_name("outboxctl"), "-f", str(pipeline.file), "--json", *arguments],
        capture_output=True,
        text=True,
        check=False,
        env={**pipeline.variables, "HOME": str(pipeline.file.parent), **environ},
        timeout=120,
    )
    seconds = time.monotonic() - began
    print(f"{' '.join(arguments)}: {seconds:.1f} s; {done.stdout[:300]}{done.stderr}")
    return seconds, json.loads(done.stdout), done.returncode


@dataclass(frozen=True, slots=True)
class Command:
    """A command, and its seconds while every server answers: a busy machine makes these longer."""

    arguments: tuple[str, ...]
    seconds: float

    def answers(self, pipeline: ConnectorPipeline, **environ: str) -> tuple[dict[str, object], int]:
        """Run it until it has once waited no longer than it may; fail when it never does."""
        for _ in range(ATTEMPTS):
            seconds, found, code = asked(pipeline, *self.arguments, **environ)
            if seconds < self.seconds + (SILENCE_SECONDS + 2 * INTERVAL_SECONDS) * SLACK:
                return found, code
        raise AssertionError(f"{self.arguments[0]} waited for a server that hangs")


def measured(pipeline: ConnectorPipeline, *arguments: str) -> Command:
    """Measure a command while every server answers."""
    return Command(arguments, asked(pipeline, *arguments)[0])


STATUS = ("status", "--no-history", "--interval", str(INTERVAL_SECONDS))


def unreachable(found: dict[str, object]) -> dict[str, str]:
    listed = found["unreachable"]
    assert isinstance(listed, list)
    return {one["source"]: one["reason"] for one in listed}


@pytest.mark.slow
@pytest.mark.parametrize("service", ["kafka", "connect", "postgres"])
def test_status_reports_a_frozen_server_as_unreachable_without_hanging(
    pipeline: ConnectorPipeline, stack: Stack, service: str
) -> None:
    pipeline.register()
    status = measured(pipeline, *STATUS)
    with stack.frozen(service):
        found, _ = status.answers(pipeline)
    assert service in unreachable(found)


@pytest.mark.slow
def test_status_reports_servers_that_never_respond_as_unreachable(
    pipeline: ConnectorPipeline, black_hole: int
) -> None:
    status = measured(pipeline, *STATUS)
    text = pipeline.file.read_text()
    text = text.replace(pipeline.variables["OUTBOX_KAFKA_BOOTSTRAP"], f"127.0.0.1:{black_hole}")
    pipeline.file.write_text(
        text.replace(pipeline.variables["OUTBOX_CONNECT_URL"], f"http://127.0.0.1:{black_hole}")
    )
    pipeline.variables["PGPORT"] = str(black_hole)
    found, _ = status.answers(pipeline)
    assert set(unreachable(found)) == {"kafka", "connect", "postgres"}
    assert "no answer within" in unreachable(found)["postgres"]


@pytest.mark.slow
def test_status_does_not_report_a_high_latency_postgres_as_unreachable(pipeline: ConnectorPipeline) -> None:
    def delay(application: str, message: bytes) -> bool:
        time.sleep(0.15)
        return False

    server = (pipeline.variables["PGHOST"], int(pipeline.variables["PGPORT"]))
    with StrangersHost(server, silent_after=delay).listening() as distant:
        _, document, _ = asked(pipeline, *STATUS, PGPORT=str(distant.port))
    assert "postgres" not in unreachable(document)


@pytest.mark.slow
def test_status_reports_no_unreachable_server_after_its_own_process_was_suspended(
    pipeline: ConnectorPipeline,
) -> None:
    """The process is stopped in the middle of its first sample, for longer than that waits for a server."""
    started: Future[int] = Future()
    once = threading.Lock()

    def stop_the_process(application: str, message: bytes) -> bool:
        is_login = message.startswith(b"p")  # an abandoned login would delay every DROP DATABASE by a minute
        if application == APPLICATION_NAME and not is_login and once.acquire(blocking=False):
            os.kill(started.result(), signal.SIGSTOP)
            time.sleep(time_limits.KAFKA_OFFSETS + 1)
            os.kill(started.result(), signal.SIGCONT)
        return False

    server = (pipeline.variables["PGHOST"], int(pipeline.variables["PGPORT"]))
    command = [str(PROGRAM), "-f", str(pipeline.file), "--json", *STATUS]
    with StrangersHost(server, silent_after=stop_the_process).listening() as host:
        environ = {**pipeline.variables, "HOME": str(pipeline.file.parent), "PGPORT": str(host.port)}
        with subprocess.Popen(command, stdout=subprocess.PIPE, env=environ) as process:
            started.set_result(process.pid)
            document = json.loads(process.communicate(timeout=PATIENCE_SECONDS)[0])
    assert once.locked()
    assert unreachable(document) == {}


@pytest.mark.slow
def test_slots_command_times_out_when_postgres_never_responds(
    pipeline: ConnectorPipeline, black_hole: int
) -> None:
    slots = measured(pipeline, "slots")
    found, code = slots.answers(pipeline, PGPORT=str(black_hole))
    assert "no answer within" in str(found["error"])
    assert code == ExitCode.UNREACHABLE

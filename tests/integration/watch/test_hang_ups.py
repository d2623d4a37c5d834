"""Clients that hang up and readers that leave: `watch`, `consume` and `tail` go on, or end without a word."""

from __future__ import annotations

import json
import os
import resource
import signal
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import psutil
import pytest

from fixtures.consumer import Bench
from fixtures.stack import Database, Stack
from support.free_port import free_port
from support.waiting import PATIENCE_SECONDS, until

PROGRAM = Path(sys.executable).with_name("outboxctl")
HANG_UPS = 50
CONSUMERS = Path(__file__).parents[2] / "programs"


def hang_up(port: int, path: str, *, reset: bool, after_seconds: float = 0.0) -> None:
    """Ask for something and close, or reset, the connection instead of reading the answer.

    After a close the server's first write succeeds and its second meets a broken pipe; after a reset the
    first one fails, in another way.
    """
    with socket.create_connection(("127.0.0.1", port), timeout=PATIENCE_SECONDS) as client:
        if reset:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        client.sendall(f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        time.sleep(after_seconds)


def hang_up_often(port: int, *paths: str) -> None:
    """Hang up at once and while the answer is on its way."""
    for number in range(HANG_UPS):
        path = paths[number % len(paths)]
        hang_up(port, path, reset=number % 3 == 0, after_seconds=(number % 5) / 1000)


def answers(port: int) -> bool:
    try:
        with socket.create_connection(("127.0.0.1", port), timeout=PATIENCE_SECONDS) as client:
            client.sendall(b"GET / HTTP/1.0\r\n\r\n")
            return client.recv(4).startswith(b"HTTP")
    except OSError:
        return False


@pytest.fixture
def definition(postgres: Stack, database: Database, tmp_path: Path) -> Path:
    """PostgreSQL is there with an empty outbox and a slot; Kafka and Connect are not."""
    with database.connect() as conn:
        conn.execute("CREATE TABLE outbox (id uuid PRIMARY KEY, occurred_at timestamptz, payload jsonb)")
        conn.execute("CREATE PUBLICATION hung_outbox FOR TABLE outbox")
        conn.execute("SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", (f"hung_{database.name}",))
    connector = {"host": "db", "database": database.name, "user": "cdc", "password": "${env:X}"}
    document = {
        "pipeline": "hung",
        "postgres": {
            "admin": database.conninfo,
            "connector": connector,
            "slot": f"hung_{database.name}",
            "publication": "hung_outbox",
        },
        "kafka": {"client": {"bootstrap.servers": "127.0.0.1:1"}, "aggregates": {"order": {}}},
        "connect": {"url": "http://127.0.0.1:1"},
    }
    file = tmp_path / "outbox.yaml"
    file.write_text(json.dumps(document))
    return file


@contextmanager
def watching(definition: Path, *arguments: str, stdout: int | None = None) -> Iterator[subprocess.Popen[str]]:
    """Run `outboxctl watch` while the block runs; it must end with 0 and without a traceback."""
    log = definition.parent / "log"
    with log.open("w") as err:
        process = subprocess.Popen(
            [
                PROGRAM,
                "-f",
                definition,
                "watch",
                "--interval",
                "0.5",
                "--no-heartbeat",
                "--no-maintenance",
                *arguments,
            ],
            stdout=subprocess.DEVNULL if stdout is None else stdout,
            stderr=err,
            text=True,
            env={**os.environ, "HOME": str(definition.parent), "NO_COLOR": "1"},
        )
    try:
        yield process
        assert process.poll() is None, (process.returncode, log.read_text())
        process.send_signal(signal.SIGTERM)
        assert process.wait(PATIENCE_SECONDS) == 0
    finally:
        process.kill()
        process.wait()
    said = log.read_text()
    assert "Traceback" not in said
    assert "Exception" not in said


@pytest.mark.slow
def test_watch_keeps_serving_when_http_clients_disconnect_early(definition: Path) -> None:
    port = free_port()
    with watching(definition, "--serve", f"127.0.0.1:{port}") as process:
        until(lambda: answers(port), "the first answer")
        hang_up_often(port, "/", "/metrics", "/status.json", "/nowhere")
        assert answers(port)
        assert process.poll() is None


@pytest.mark.slow
def test_watch_keeps_running_and_logs_once_when_stdout_is_closed(definition: Path) -> None:
    port = free_port()
    read, write = os.pipe()
    os.close(read)
    with watching(definition, "--json", "--serve", f"127.0.0.1:{port}", stdout=write) as process:
        os.close(write)
        log = definition.parent / "log"
        until(lambda: "stdout was closed by its reader" in log.read_text(), "the line")
        until(lambda: answers(port), "an answer")
        assert process.poll() is None
    assert log.read_text().count("stdout was closed by its reader") == 1


@pytest.mark.slow
def test_tail_exits_quietly_when_its_output_pipe_is_closed(bench: Bench, definition: Path) -> None:
    bench.send_many(5000)
    document = json.loads(definition.read_text())
    document["kafka"]["client"] = {"bootstrap.servers": bench.server.kafka}
    definition.write_text(json.dumps(document))
    shell = '"$0" -f "$1" tail --from-beginning --topic "$2" | head -n 1; exit "${PIPESTATUS[0]}"'
    done = subprocess.run(
        ["bash", "-c", shell, PROGRAM, definition, bench.topic],
        capture_output=True,
        text=True,
        check=False,
        timeout=PATIENCE_SECONDS,
    )
    assert (done.returncode, len(done.stdout.splitlines())) == (0, 1), done
    assert [line for line in done.stderr.splitlines() if not line.startswith("reading ")] == []


@pytest.mark.slow
def test_a_command_keeps_its_exit_code_when_its_output_pipe_is_closed(definition: Path) -> None:
    shell = '"$0" -f "$1" plan | true; exit "${PIPESTATUS[0]}"'
    done = subprocess.run(
        ["bash", "-c", shell, PROGRAM, definition],
        capture_output=True,
        text=True,
        check=False,
        timeout=PATIENCE_SECONDS,
    )
    alone = subprocess.run([PROGRAM, "-f", definition, "plan"], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (alone.returncode, alone.stderr)


@pytest.mark.slow
@pytest.mark.linux
def test_a_consumer_keeps_running_when_health_check_clients_disconnect_early(
    bench: Bench, tmp_path: Path
) -> None:
    port = free_port(2)
    command = [str(PROGRAM), "consume", "effect_consumer:app", "--workers", "2"]
    command += ["--listen", f"127.0.0.1:{port}"]
    environ = bench.environ | {"EFFECT_SESSION_TIMEOUT_MS": "6000", "EFFECT_SECONDS": "0.01"}
    with (tmp_path / "log").open("w") as log:
        parent = subprocess.Popen(command, cwd=CONSUMERS, env=os.environ | environ, stderr=log)
    try:
        until(lambda: answers(port) and answers(port + 1), "both ports")
        for _ in range(3):
            bench.send_many(100, keys=6)
            for worker in (port, port + 1):
                hang_up_often(worker, "/health", "/metrics")
        until(lambda: len(bench.query("SELECT event_id FROM effect")) == len(bench.sent))
        assert parent.poll() is None
        parent.send_signal(signal.SIGTERM)
        assert parent.wait(PATIENCE_SECONDS) == 0
    finally:
        parent.kill()
        parent.wait()
    bench.applied_once()
    said = (tmp_path / "log").read_text()
    assert "Traceback" not in said
    assert "SIGPIPE" not in said
    assert "dead letter" not in said


def test_a_thousand_idle_http_clients_do_not_exhaust_consumer_file_descriptors(
    bench: Bench, tmp_path: Path
) -> None:
    port, log = free_port(), tmp_path / "log"
    command = ["sh", "-c", 'ulimit -n 100 && exec "$@"', "sh", str(PROGRAM), "consume", "effect_consumer:app"]
    environ = os.environ | bench.environ | {"EFFECT_SESSION_TIMEOUT_MS": "6000", "EFFECT_SECONDS": "0"}
    with ExitStack() as stack:
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(limits[0], 2048), limits[1]))
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        command += ["--listen", f"127.0.0.1:{port}"]
        stderr = stack.enter_context(log.open("w"))
        consumer = stack.enter_context(subprocess.Popen(command, cwd=CONSUMERS, env=environ, stderr=stderr))
        stack.callback(consumer.kill)
        bench.send_many(1)
        until(lambda: bench.query("SELECT event_id FROM effect"))
        for _ in range(1000):
            stack.enter_context(socket.create_connection(("127.0.0.1", port), PATIENCE_SECONDS))
            assert psutil.Process(consumer.pid).num_fds() < 90
        bench.run(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
            "WHERE datname = current_database() AND pid <> pg_backend_pid()"
        )
        bench.send_many(1)
        until(lambda: len(bench.query("SELECT event_id FROM effect")) == 2)
    assert "Too many open files" not in log.read_text()

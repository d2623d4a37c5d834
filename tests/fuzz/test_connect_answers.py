"""Whatever answers at the address of Kafka Connect, a command ends in time with a result or one line."""

from __future__ import annotations

import gzip
import itertools
import json
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache, partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from hypothesis import strategies as st

from fuzz.hostile_values import EDITS, Edit, edited
from fuzz.runner import fuzz, outboxctl
from outbox_connectors.connector.record_format import DEBEZIUM_POSTGRES
from outbox_connectors.definition import Connect, ConnectAuth
from outbox_connectors.errors import OutboxError
from outbox_pipeline.cli import connect_target
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.servers import time_limits

ANSWER_SECONDS = 0.3  # instead of the 3 to 100 s for which the commands wait
TASK = {"id": 0, "state": "FAILED", "worker_id": "w", "trace": "a.B: c\nCaused by: d.E: f"}
STATUS = {"name": "shop", "connector": {"state": "PAUSED", "worker_id": "w", "version": "3"}, "tasks": [TASK]}
OFFSET = {"lsn": 1, "lsn_proc": 1, "ts_usec": 1, "messageType": "COMMIT"}
ANSWERS: dict[str, Any] = {
    "connectors": ["shop", "crm"],
    "connectors?expand=status": {"shop": {"status": STATUS}},
    "connector-plugins?connectorsOnly=false": [{"class": DEBEZIUM_POSTGRES, "version": "3.7.0.Final"}],
    "status": STATUS,
    "config": {"connector.class": DEBEZIUM_POSTGRES, "topic.prefix": "shop"},
    "validate": {"configs": [{"value": {"name": "slot.name", "errors": ["is wrong"]}}]},
    "offsets": {"offsets": [{"partition": {"server": "shop"}, "offset": OFFSET}]},
}
ERROR = {"error_code": 500, "message": "failed"}
BODIES: dict[str, Callable[[], bytes]] = {
    "empty": lambda: b"",
    "html": lambda: b"<html>\x1b[2J",
    "deep": lambda: b"[" * 100_000,
    "long number": lambda: b"[%s]" % (b"9" * 5000),
    "10 MB": lambda: b"[%s[]]" % (b"[[]]," * 2_000_000),
    "long message": lambda: b'{"message": "%s"}' % (b"x " * 1_000_000),
    "compressed": cache(lambda: gzip.compress(b" " * 1_000_000) * 400),
}
FORMS = (*BODIES, "truncated", "slow head", "slow body", "not HTTP")
COMMANDS = (("list",), ("status", "shop"), ("validate", "shop"), ("pause", "shop"), ())


class Fault(NamedTuple):
    """What is wrong with the answers, and after how many good ones."""

    after: int
    status: int
    change: str | list[Edit]


class FaultyServer(HTTPServer):
    fault = Fault(0, 200, [])
    answered = 0

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Print nothing about a client that has left: stderr belongs to the command under test."""


class FaultyAnswer(BaseHTTPRequestHandler):
    server: FaultyServer

    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length") or 0))
        self.server.answered += 1
        fault = self.server.fault if self.server.answered > self.server.fault.after else Fault(0, 200, [])
        document = ANSWERS.get(self.path.rpartition("/")[2], {}) if fault.status < 400 else ERROR
        with suppress(OSError):
            for part in answer(fault, document):
                self.wfile.write(part)

    do_PUT = do_GET


def answer(fault: Fault, document: Any) -> Iterator[bytes]:
    form, edits = (fault.change, []) if isinstance(fault.change, str) else ("", fault.change)
    body = BODIES[form]() if form in BODIES else json.dumps(edited(document, edits)).encode()
    yield b"\xff\x1b\r\n" if form == "not HTTP" else b"HTTP/1.0 %d X\r\n" % fault.status
    if form.startswith("slow"):
        yield b"\r\n" if form == "slow body" else b"Server:"
        for _ in range(6000):
            time.sleep(0.05)
            yield b" "
    if form == "compressed":
        yield b"Content-Encoding: gzip\r\n"
    yield b"Location: http://[\r\nContent-Length: %d\r\n\r\n" % len(body)
    yield body[: len(body) // 2] if form == "truncated" else body


@pytest.fixture
def server() -> Iterator[FaultyServer]:
    with FaultyServer(("127.0.0.1", 0), FaultyAnswer) as listening:
        threading.Thread(target=listening.serve_forever, args=(0.05,), daemon=True).start()
        yield listening
        listening.shutdown()


def test_fuzzed_kafka_connect_responses_give_a_result_or_a_one_line_error(
    server: FaultyServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url, clock = f"http://127.0.0.1:{server.server_port}", itertools.count(step=20.0).__next__
    impatient = partial(ConnectClient, timeout=ANSWER_SECONDS, sleep=lambda _: None, clock=clock)
    monkeypatch.setattr(connect_target, "ConnectClient", impatient)
    monkeypatch.setattr(time_limits, "CONNECT_CHANGE", ANSWER_SECONDS)
    monkeypatch.setenv("OUTBOX_FILE", str(tmp_path / "absent.yaml"))

    def check(example: tuple[Fault, tuple[str, ...], bool]) -> None:
        server.fault, command, as_json = example
        server.answered = 0
        if command:
            outboxctl(*["--json"] * as_json, "connectors", "--url", url, *command)
            return
        connect = Connect(url=url, connector="", auth=ConnectAuth(), config={})
        with impatient(connect) as client, suppress(OutboxError):  # as commands do that need a database
            client.debezium_version()
            client.absent("shop")
            client.offsets("shop")

    statuses = st.just(200) | st.sampled_from((200, 204, 302, 400, 401, 404, 409, 500, 503))
    faults = st.builds(Fault, st.sampled_from((0, 0, 0, 1, 2, 3)), statuses, EDITS | st.sampled_from(FORMS))
    fuzz(st.tuples(faults, st.sampled_from(COMMANDS), st.booleans()), check, examples=150)

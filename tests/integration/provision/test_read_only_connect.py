"""An operator owns the connector, and a proxy in front of Connect lets only GET requests through."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
import requests

from fixtures.stack import Stack
from outbox_connectors.errors import ExitCode
from outbox_pipeline.connect import connector_files
from support.harness import Pipeline
from support.waiting import PATIENCE_SECONDS, until


@pytest.fixture
def read_only_url(stack: Stack) -> Iterator[str]:
    class Proxy(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            answer = requests.get(stack.connect_url + self.path, timeout=PATIENCE_SECONDS)
            self.send_response(answer.status_code)
            self.end_headers()
            self.wfile.write(answer.content)

        def do_PUT(self) -> None:
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            self.send_error(403)

        do_POST = do_PATCH = do_DELETE = do_PUT

        def log_message(self, format: str, *arguments: object) -> None:
            """Keep the output of the commands clean."""

    with ThreadingHTTPServer(("127.0.0.1", 0), Proxy) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.slow
def test_a_read_only_connect_api_allows_inspection_but_not_connector_changes(
    own_pipeline: Pipeline, read_only_url: str, tmp_path: Path
) -> None:
    managed = own_pipeline.changed(connect={"url": read_only_url, "managed_by": "operator"})
    assert managed.run("apply").code == ExitCode.DIFFERENT
    file = tmp_path / "resources.yaml"
    file.write_text(managed.run("render", "--format", "strimzi").out)
    name, config = connector_files.read_file(file, None)
    with own_pipeline.client() as operator:
        operator.put_config(name, config)
        until(lambda: managed.run("connectors", "status").code == 0, "the task runs", pause_seconds=0.5)
        for command in (
            "apply",
            "plan",
            "audit",
            "prune",
            "watch --heartbeat-only --once",
            "connectors validate",
        ):
            answer = managed.run(*command.split())
            assert answer.code == ExitCode.OK, (command, answer)
        assert managed.run("doctor", "--json").document()["unreachable"] == []
        status = ("status", "--json", "--no-history", "--interval", "0.2")
        until(lambda: managed.run(*status).document()["unreachable"] == [], "status sees all servers")
        for command in (
            "connectors pause",
            "connectors restart --force",
            "connectors register",
            "destroy --yes",
        ):
            answer = managed.run(*command.split())
            assert answer.code == ExitCode.REFUSED, (command, answer)
            assert "its KafkaConnector resource" in answer.err
        operator.delete(name)
    assert managed.run("destroy", "--yes", "--data").code == ExitCode.OK


@pytest.mark.slow
@pytest.mark.usefixtures("quick_apply")
def test_operator_managed_connectors_deliver_the_events_of_every_shard(
    own_pipeline: Pipeline, read_only_url: str
) -> None:
    sharded = own_pipeline.changed(postgres={"shards": 2})
    managed = sharded.changed(connect={"url": read_only_url, "managed_by": "operator"})
    try:
        assert managed.run("apply").code == ExitCode.DIFFERENT
        with own_pipeline.client() as operator:
            for connector in json.loads(managed.run("render").out):
                operator.put_config(connector["name"], connector["config"])
        until(lambda: managed.run("connectors", "status").code == 0, "the tasks run", pause_seconds=0.5)
        for key in "abcdef":
            assert managed.run("send", "order", key, "Placed", "{}").code == ExitCode.OK
        assert managed.run("apply").code == ExitCode.OK
        assert managed.run("--json", "audit", "--settle", "120").document()["delivered"] == 6
    finally:
        sharded.run("destroy", "--yes", "--data")

"""Every command sends the login for Kafka Connect to its scheme, host and port, and to no other."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread

import pytest

from outbox_connectors.definition import Connect, ConnectAuth
from outbox_connectors.definition_file import connect_login
from outbox_connectors.shared.text.masking import Secret
from support.harness import Answer, run_outboxctl

BASIC = "Basic " + base64.b64encode(b"ann:hunter@2").decode()
WITH_URL = [
    "--url {}",
    "--url {} watch",
    "--url {} doctor",
    "--url {} --connector shop status",
    "--url {} --connector shop connectors status",
    "connectors --url {} list",
    "adopt --url {} --dry-run",
]


class Handler(BaseHTTPRequestHandler):
    server: Listener

    def do_GET(self) -> None:
        self.server.logins.add(self.headers.get("Authorization"))
        self.server.paths.add(self.path)
        self.send_response(self.server.status)
        self.send_header("Location", "/elsewhere")
        self.end_headers()

    def log_message(self, format: str, *args: object) -> None:
        pass


class Listener(HTTPServer):
    """Notes the login of each request, and turns it away."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.status = 401
        self.logins: set[str | None] = set()
        self.paths: set[str] = set()


@pytest.fixture
def listener(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Listener]:
    monkeypatch.chdir(tmp_path)
    for name in ("OUTBOX_FILE", "OUTBOX_CONNECT_URL"):
        monkeypatch.delenv(name, raising=False)
    with Listener() as server:
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def run(command: str) -> Answer:
    return run_outboxctl(command.split(), ("hunter",))


def define(**connect: object) -> None:
    postgres = {"connector": {"host": "db", "database": "shop", "user": "cdc", "password": "${env:X}"}}
    kafka = {"client": {"bootstrap.servers": "127.0.0.1:1"}}
    document = {"pipeline": "shop", "postgres": postgres, "kafka": kafka, "connect": connect}
    Path("outbox.yaml").write_text(json.dumps(document))


def set_variable(monkeypatch: pytest.MonkeyPatch, url: str) -> None:
    monkeypatch.setenv("OUTBOX_CONNECT_URL", url.replace("//", "//ann:hunter%402@"))


@pytest.mark.parametrize("command", WITH_URL)
@pytest.mark.parametrize("source", ["definition", "variable"])
def test_connect_credentials_are_sent_only_to_their_configured_address(
    listener: Listener, monkeypatch: pytest.MonkeyPatch, command: str, source: str
) -> None:
    others = ("http://127.0.0.1:1", listener.url.replace("http", "https"), listener.url.replace(".1:", ".2:"))
    for url in (listener.url, *others):
        if source == "definition":
            define(url=url, auth={"user": "ann", "password": "hunter@2"})
        else:
            set_variable(monkeypatch, url)

        listener.logins.clear()
        assert run(command.format(listener.url)).code == 6
        assert listener.logins == {BASIC if url == listener.url else None}


@pytest.mark.parametrize("command", ["status", "doctor", "connectors list", "adopt", "adopt --url {}"])
def test_connect_url_environment_variable_works_without_a_definition_file(
    listener: Listener, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    set_variable(monkeypatch, listener.url)
    assert listener.url in run(command.format(listener.url)).err
    assert listener.logins == {BASIC}


def test_an_explicitly_given_definition_file_must_exist(
    listener: Listener, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_variable(monkeypatch, listener.url)
    assert "no such file" in run("-f outbox.yaml status").err


def test_connect_credentials_from_the_environment_are_not_sent_to_a_redirect_target(
    listener: Listener, monkeypatch: pytest.MonkeyPatch
) -> None:
    define(url=listener.url)
    set_variable(monkeypatch, listener.url)
    listener.status = 307

    assert "redirects" in run("render").err
    assert listener.logins == {BASIC}
    assert "/elsewhere" not in listener.paths


def test_connect_token_and_client_certificate_are_not_used_for_another_host() -> None:
    auth = ConnectAuth(bearer=Secret("token"), ca_file="ca", cert_file="certificate", key_file="key")
    defined = Connect(url="https://connect/api", auth=auth)
    assert connect_login.choose("https://CONNECT:443/", defined, {}).auth == auth
    assert connect_login.choose("https://other/api", defined, {}).auth == ConnectAuth()


def test_kafka_credentials_are_not_sent_to_a_guessed_broker_address(
    listener: Listener, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("kafka").write_text("sasl.mechanism=PLAIN\nsasl.username=ann\nsasl.password=hunter2\n")
    monkeypatch.setenv("OUTBOX_KAFKA_CONFIG", "kafka")
    monkeypatch.delenv("OUTBOX_KAFKA_BOOTSTRAP", raising=False)
    assert "set OUTBOX_KAFKA_BOOTSTRAP" in run(f"--url {listener.url}").err

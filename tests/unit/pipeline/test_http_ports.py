"""Idle, slow and misdirected clients on the ports of --serve and --listen."""

from __future__ import annotations

import select
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

import pytest

from outbox_connectors.shared.service import http_port
from outbox_connectors.shared.service.health_port import open_health_port
from outbox_consumers import Consumer
from outbox_pipeline.watch.output.serve import StatusPages, StatusServer
from support.waiting import PATIENCE_SECONDS, until
from support.watch_samples import HEALTHY
from support.watched_states import watching

pytestmark = pytest.mark.parametrize("option", ["--serve", "--listen"])


@contextmanager
def listening(option: str, host: str = "127.0.0.1") -> Iterator[tuple[str, int]]:
    if option == "--listen":
        app = Consumer("billing", kafka={"bootstrap.servers": "127.0.0.1:1"}, topics=["orders"])
        with open_health_port(app._monitored(), host, 0) as port:
            yield host, port
        return
    state = watching(lambda: HEALTHY)
    with StatusServer(StatusPages(state, lambda: state.counts, 10.0).reply, host, 0) as server:
        yield host, int(server.url.strip("/").rpartition(":")[2])


def ask(address: tuple[str, int], host: str = "localhost") -> str:
    """Return the answer to a request; empty if the connection is closed instead."""
    with socket.create_connection(address, PATIENCE_SECONDS) as client, suppress(ConnectionError):
        client.sendall(f"GET /metrics HTTP/1.0\r\nHost: {host}\r\n\r\n".encode())
        with client.makefile() as answer:
            return answer.read()
    return ""


def test_monitoring_http_server_refuses_more_than_32_connections_at_once(
    option: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_port, "REQUEST_SECONDS", PATIENCE_SECONDS)
    with listening(option) as address:
        with ExitStack() as idle:
            for _ in range(31):
                idle.enter_context(socket.create_connection(address))
            assert "200 OK" in ask(address)
            idle.enter_context(socket.create_connection(address))
            assert ask(address) == ""
        until(lambda: "200 OK" in ask(address))


def test_monitoring_http_server_disconnects_a_client_that_never_finishes_its_request(
    option: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_port, "REQUEST_SECONDS", 0.2)
    with listening(option) as address, socket.create_connection(address) as client, suppress(ConnectionError):
        until(
            lambda: client.send(b"G") and select.select([client], [], [], 0)[0], "the end of the connection"
        )


def test_monitoring_http_server_drops_a_request_with_huge_headers(option: str) -> None:
    with listening(option) as address:
        assert ask(address, "localhost" + f"\r\nFiller: {'x' * 50_000}" * 10) == ""


def test_http_server_rejects_host_headers_that_are_not_allowed(
    option: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OUTBOX_ALLOWED_HOSTS", "watch, Watch.Example")
    with listening(option) as address:
        for host in ("localhost:1", "10.0.0.7:9187", "[::1]:80", "[::1]", "watch:9187", "WATCH.example."):
            assert "200 OK" in ask(address, host), host
        for host in ("evil.example", "localhost.evil.example:80", "127.0.0.1.evil.example"):
            answer = ask(address, host)
            assert "421 Misdirected" in answer
            assert "outbox_" not in answer


def test_http_responses_include_csp_and_anti_framing_headers(option: str) -> None:
    with listening(option) as address:
        answer = ask(address)
    for words in ("Content-Security-Policy: default-src 'none'", "frame-ancestors 'none'", "Options: DENY"):
        assert words in answer


def test_http_server_can_listen_on_ipv6_loopback(option: str) -> None:
    with listening(option, "::1") as address:
        assert "200 OK" in ask(address, "[::1]")

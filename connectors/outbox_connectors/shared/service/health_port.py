"""Serve a process's health and metrics over HTTP: `/health` (or `/healthz`), `/livez` and `/metrics`."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from http import HTTPStatus
from typing import Any, Protocol

from prometheus_client.exposition import CONTENT_TYPE_LATEST

from outbox_connectors.errors import Unreachable
from outbox_connectors.shared.service.exposition import exposition
from outbox_connectors.shared.service.http_port import JSON, PLAIN, HttpPort, Reply
from outbox_connectors.shared.service.metrics import MetricReading


class Monitored(Protocol):
    """The interface of a process that reports health and metrics. HTTP server threads call its methods."""

    def health(self) -> Any:
        """Return a dataclass with the attributes `healthy`, for readiness, and `alive`, for liveness."""
        ...

    def readings(self) -> Iterator[MetricReading]:
        """Yield the current values of the metrics."""
        ...


@contextmanager
def open_health_port(shown: Monitored, host: str, port: int) -> Iterator[int]:
    """Serve /health and /metrics for the duration of a `with` block, and yield the bound port.

    If `port` is 0, the operating system picks a free port. Raises Unreachable if the port is in use.
    """

    def reply(path: str) -> Reply:
        if path == "/metrics":
            return Reply(HTTPStatus.OK, CONTENT_TYPE_LATEST, exposition(shown.readings()))
        if path not in ("/", "/health", "/healthz", "/livez"):
            return Reply(HTTPStatus.NOT_FOUND, PLAIN, b"try /health or /metrics\n")
        health = shown.health()
        passes = health.alive if path == "/livez" else health.healthy
        status = HTTPStatus.OK if passes else HTTPStatus.SERVICE_UNAVAILABLE
        return Reply(status, JSON, json.dumps(asdict(health)).encode())

    try:
        server = HttpPort(host, port, reply)
    except OSError as error:
        raise Unreachable(
            f"cannot listen on {host}:{port}: {error.strerror}", remedy="choose another address with --listen"
        ) from None
    with server:
        yield server.port

"""Serve the latest assessment over HTTP as metrics, health probes, JSON and an HTML page.

Requests are answered from memory and do not query the monitored servers.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from http import HTTPStatus
from typing import Protocol

from outbox_connectors.shared.service.http_port import JSON, PLAIN, HttpPort, Reply
from outbox_connectors.shared.text.escaping import json_text
from outbox_pipeline.errors import Failed
from outbox_pipeline.watch.assessment.long_running import AssessmentLog, WatchCounts
from outbox_pipeline.watch.output import document, metrics, page

HTML = "text/html; charset=utf-8"
METRICS = "text/plain; version=0.0.4; charset=utf-8"


@dataclass(frozen=True, slots=True)
class StatusPages:
    """The HTTP request handler for one pipeline's status endpoints.

    /healthz fails if the latest assessment is older than `stale_seconds`, which indicates a stuck watch.
    """

    state: AssessmentLog
    counts: Callable[[], WatchCounts]
    stale_seconds: float

    def reply(self, path: str) -> Reply:
        """Build the response for a path."""
        answer = self.state.answer
        match path:
            case "/metrics":
                return Reply(HTTPStatus.OK, METRICS, metrics.exposition(answer, self.counts()))
            case "/healthz":
                return health_reply(answer is None or self.state.age() <= self.stale_seconds, "sampling")
            case "/readyz":
                return health_reply(answer is not None and not answer.nothing_seen, "ready")
            case "/status.json" if answer is not None:
                found = document.status(answer.facts, answer.verdict)
                return Reply(HTTPStatus.OK, JSON, _json(found))
            case "/status.json":
                return Reply(HTTPStatus.SERVICE_UNAVAILABLE, JSON, _json({"verdict": None}))
            case "/" | "/recent":
                text = page.page(answer, self.state.changes, recent=path == "/recent")
                return Reply(HTTPStatus.OK, HTML, text.encode(), page.ALLOWS)
            case "/fragment" | "/recent-fragment":
                text = page.fragment(answer, self.state.changes, recent=path == "/recent-fragment")
                return Reply(HTTPStatus.OK, HTML, text.encode())
        return Reply(HTTPStatus.NOT_FOUND, PLAIN, b"try / /metrics /healthz /readyz /status.json\n")


def health_reply(good: bool, word: str) -> Reply:
    """Build the HTTP response to a health probe.

    If `good` is True, the status is 200 and the body is "<word>". Otherwise the status is 503 and the
    body is "not <word>".
    """
    status = HTTPStatus.OK if good else HTTPStatus.SERVICE_UNAVAILABLE
    return Reply(status, PLAIN, f"{word}\n".encode() if good else f"not {word}\n".encode())


def _json(content: object) -> bytes:
    return json_text(content).encode()


class ServedPaths(Protocol):
    """The request handler interface of StatusServer, implemented by StatusPages and CombinedPages."""

    def reply(self, path: str) -> Reply: ...


class StatusServer(HttpPort):
    """The HTTP server behind `outboxctl watch --serve`.

    The constructor raises Failed if it cannot listen on the address.
    """

    def __init__(self, site: ServedPaths, host: str, port: int) -> None:
        try:
            super().__init__(host, port, site.reply)
        except OSError as error:
            raise Failed(
                f"cannot listen on {host}:{port}: {error.strerror or error}",
                where="--serve",
                remedy="use another port, or stop the process that is listening on this one",
            ) from error

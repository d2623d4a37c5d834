"""Serve the last assessment over HTTP: metrics, health, JSON and a page. A request samples no server."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from http import HTTPStatus
from typing import Protocol

from outbox_connectors.service.http_port import JSON, PLAIN, HttpPort, Reply
from outbox_connectors.text.escaping import json_text
from outbox_pipeline.errors import Failed
from outbox_pipeline.watch.long_running import AssessmentLog, WatchCounts
from outbox_pipeline.watch.output import document, metrics, page

HTML = "text/html; charset=utf-8"
METRICS = "text/plain; version=0.0.4; charset=utf-8"


@dataclass(frozen=True, slots=True)
class StatusPages:
    """The paths that are served. An assessment older than `stale_seconds` means that the watch is stuck."""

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
    """Build the response to a probe: 200 and the word, or 503."""
    status = HTTPStatus.OK if good else HTTPStatus.SERVICE_UNAVAILABLE
    return Reply(status, PLAIN, f"{word}\n".encode() if good else f"not {word}\n".encode())


def _json(content: object) -> bytes:
    return json_text(content).encode()


class ServedPaths(Protocol):
    """The pages of one pipeline, or of several."""

    def reply(self, path: str) -> Reply: ...


class StatusServer(HttpPort):
    """The HTTP port of the watch. Raises Failed if it cannot listen."""

    def __init__(self, site: ServedPaths, host: str, port: int) -> None:
        try:
            super().__init__(host, port, site.reply)
        except OSError as error:
            raise Failed(
                f"cannot listen on {host}:{port}: {error.strerror or error}",
                where="--serve",
                remedy="take another port, or stop what listens there",
            ) from error

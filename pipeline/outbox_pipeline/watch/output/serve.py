"""Serve the latest assessment over HTTP as metrics, health probes, JSON and an HTML page.

Requests are answered from memory and do not query the monitored servers.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from http import HTTPStatus

from outbox_connectors.errors import Failed, OutboxError, error_documents
from outbox_connectors.shared.service.http_port import JSON, PLAIN, HttpPort, Reply
from outbox_connectors.shared.text.escaping import json_text
from outbox_pipeline.watch.assessment import AssessmentLog, WatchCounts
from outbox_pipeline.watch.output import metrics, overview_page, page
from outbox_pipeline.watch.output.snapshot import Snapshot
from outbox_pipeline.watch.sources.pending import SLOWEST_SECONDS

HTML = "text/html; charset=utf-8"
METRICS = "text/plain; version=0.0.4; charset=utf-8"
_OF_ONE = re.compile(r"/pipelines/([^/]+)(/.*)?")
_PATHS = b"try / /metrics /healthz /readyz /status.json /pipelines/NAME/\n"


@dataclass(frozen=True, slots=True)
class StatusPages:
    """The HTTP request handler for one pipeline's status endpoints.

    An assessment that is older than `stale_seconds` indicates a stuck watch, and is served as outdated.
    `folder` is the working directory, on which the suggested commands rely.
    """

    state: AssessmentLog
    counts: Callable[[], WatchCounts]
    stale_seconds: float
    folder: str = ""

    def snapshot(self) -> Snapshot:
        answer, age = self.state.answer, self.state.age()
        if answer is None:
            return Snapshot(self.counts().pipeline, None)

        # A sample may take a while, but a much longer one means that the process was suspended during it.
        is_outdated = age > self.stale_seconds + min(self.state.counts.sample_seconds, SLOWEST_SECONDS)
        return Snapshot(answer.facts.names.pipeline, answer, self.state.changes, age, is_outdated)

    def reply(self, path: str, *, has_overview: bool = False) -> Reply:
        shown = self.snapshot()
        options = page.PageOptions(path.startswith("/recent"), self.folder, has_overview)
        match path:
            case "/metrics":
                return Reply(HTTPStatus.OK, METRICS, metrics.exposition(shown.answer, self.counts()))
            case "/healthz":
                return _health_reply(not shown.is_outdated, "sampling")
            case "/readyz":
                return _health_reply(shown.answer is not None and not shown.answer.nothing_seen, "ready")
            case "/status.json":
                status = HTTPStatus.OK if shown.current else HTTPStatus.SERVICE_UNAVAILABLE
                return Reply(status, JSON, _json(shown.document()))
            case "/" | "/recent":
                return Reply(HTTPStatus.OK, HTML, page.page(shown, options).encode(), page.ALLOWS)
            case "/fragment" | "/recent-fragment":
                return Reply(HTTPStatus.OK, HTML, page.fragment(shown, options).encode())
        return Reply(HTTPStatus.NOT_FOUND, PLAIN, b"try / /metrics /healthz /readyz /status.json\n")


def _health_reply(good: bool, word: str) -> Reply:
    status = HTTPStatus.OK if good else HTTPStatus.SERVICE_UNAVAILABLE
    return Reply(status, PLAIN, f"{word}\n".encode() if good else f"not {word}\n".encode())


def _json(content: object) -> bytes:
    return json_text(content).encode()


class StatusServer(HttpPort):
    """The HTTP server behind `outboxctl watch --serve`.

    The constructor raises Failed if it cannot listen on the address.
    """

    def __init__(self, reply: Callable[[str], Reply], host: str, port: int) -> None:
        try:
            super().__init__(host, port, reply)
        except OSError as error:
            raise Failed(
                f"cannot listen on {host}:{port}: {error.strerror or error}",
                where="--serve",
                remedy="use another port, or stop the process that is listening on this one",
            ) from error


@dataclass(frozen=True, slots=True)
class CombinedPages:
    """The HTTP request handler for a watch that monitors several pipelines.

    `starting` names the pipelines that have neither a site nor an error yet.
    """

    sites: Mapping[str, StatusPages]
    errors: Mapping[str, OutboxError]
    starting: Sequence[str] = ()

    def reply(self, path: str) -> Reply:
        """Build the response for a path.

        /healthz and /readyz succeed if they succeed for at least one pipeline.
        """
        if (found := _OF_ONE.fullmatch(path)) and found[1] in self.sites:
            if found[2] is None:  # the page's links are relative
                return Reply(HTTPStatus.FOUND, PLAIN, b"", location=f"{found[1]}/")
            return self.sites[found[1]].reply(found[2], has_overview=True)

        match path:
            case "/metrics":
                watches = [(site.state.answer, site.counts()) for site in self.sites.values()]
                return Reply(HTTPStatus.OK, METRICS, metrics.combined_exposition(watches))
            case "/healthz":
                return _health_reply(any(self._passed(path)), "sampling")
            case "/readyz":
                return _health_reply(any(self._passed(path)), "ready")
            case "/status.json":
                content = {"pipelines": list(self._documents()), "errors": error_documents(self.errors)}
                return Reply(HTTPStatus.OK, JSON, _json(content))
            case "/" | "/fragment":
                render = overview_page.page if path == "/" else overview_page.fragment
                return Reply(
                    HTTPStatus.OK, HTML, render(self._snapshots(), self.errors).encode(), page.ALLOWS
                )
        return Reply(HTTPStatus.NOT_FOUND, PLAIN, _PATHS)

    def _snapshots(self) -> list[Snapshot]:
        started = (site.snapshot() for site in self.sites.values())
        return overview_page.worst_first([*started, *(Snapshot(name, None) for name in self.starting)])

    def _documents(self) -> Iterator[dict[str, object]]:
        for shown in self._snapshots():
            yield shown.document() | {"nothing_seen": shown.current is None or shown.current.nothing_seen}

    def _passed(self, path: str) -> Iterator[bool]:
        return (site.reply(path).status is HTTPStatus.OK for site in self.sites.values())

"""Serve the status of several pipelines on one HTTP port.

The index page and /metrics cover all pipelines. Each pipeline's own pages are under /pipelines/NAME/.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from http import HTTPStatus

from outbox_connectors.shared.service.http_port import JSON, PLAIN, Reply
from outbox_connectors.shared.text.escaping import json_text
from outbox_pipeline.errors import OutboxError
from outbox_pipeline.watch.output import index_page, metrics, overview, page
from outbox_pipeline.watch.output.serve import HTML, METRICS, StatusPages, health_reply

_OF_ONE = re.compile(r"/pipelines/([^/]+)(/.*)")
_PATHS = b"try / /metrics /healthz /readyz /status.json /pipelines/NAME/\n"


@dataclass(frozen=True, slots=True)
class CombinedPages:
    """The HTTP request handler for a watch that monitors several pipelines.

    `sites` maps pipeline names to their pages. `errors` maps each unwatched definition file to its error.
    """

    sites: Mapping[str, StatusPages]
    errors: Mapping[str, OutboxError]

    def reply(self, path: str) -> Reply:
        """Build the response for a path.

        /healthz and /readyz succeed if they succeed for at least one pipeline.
        """
        if (found := _OF_ONE.fullmatch(path)) and found[1] in self.sites:
            return self.sites[found[1]].reply(found[2])
        match path:
            case "/metrics":
                watches = [(site.state.answer, site.counts()) for site in self.sites.values()]
                return Reply(HTTPStatus.OK, METRICS, metrics.combined_exposition(watches))
            case "/healthz":
                return health_reply(any(self._passed(path)), "sampling")
            case "/readyz":
                return health_reply(any(self._passed(path)), "ready")
            case "/status.json":
                content = overview.statuses(self._answers(), self.errors)
                return Reply(HTTPStatus.OK, JSON, json_text(content).encode())
            case "/" | "/fragment":
                write = index_page.page if path == "/" else index_page.fragment
                return Reply(HTTPStatus.OK, HTML, write(self._answers(), self.errors).encode(), page.ALLOWS)
        return Reply(HTTPStatus.NOT_FOUND, PLAIN, _PATHS)

    def _answers(self) -> list[overview.PipelineStatus]:
        answers = (site.state.answer for site in self.sites.values())
        return [overview.PipelineStatus.of(answer) for answer in answers if answer is not None]

    def _passed(self, path: str) -> Iterator[bool]:
        return (site.reply(path).status is HTTPStatus.OK for site in self.sites.values())

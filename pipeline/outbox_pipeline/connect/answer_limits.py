"""Limit the total duration and size of an HTTP response.

The `requests` library limits only the time between two reads.
"""

from __future__ import annotations

import io
import socket
from http.client import HTTPResponse
from typing import Any, Final

import requests
from requests.adapters import HTTPAdapter

from outbox_connectors.shared.service.deadline_reader import DeadlineReader
from outbox_pipeline.servers import time_limits

MAX_ANSWER_BYTES: Final = 8_000_000
# A parsed array or object takes about 100 bytes of memory, even if its JSON text is only two bytes long.
_MAX_CONTAINERS: Final = 500_000


class _TimedResponse(HTTPResponse):
    def __init__(self, sock: socket.socket, *arguments: Any, **options: Any) -> None:
        super().__init__(sock, *arguments, **options)
        self.fp.close()
        seconds = sock.gettimeout() or time_limits.CONNECT_ANSWER
        self.fp = io.BufferedReader(DeadlineReader(sock, seconds, 2 * MAX_ANSWER_BYTES))


class _TimedAdapter(HTTPAdapter):
    def get_connection_with_tls_context(self, *arguments: Any, **options: Any) -> Any:
        pool: Any = super().get_connection_with_tls_context(*arguments, **options)
        usual = pool.ConnectionCls  # depends on the scheme and the proxy
        if usual.response_class is not _TimedResponse:
            pool.ConnectionCls = type(usual.__name__, (usual,), {"response_class": _TimedResponse})
        return pool


class TimedSession(requests.Session):
    """A session that applies its read timeout to the whole response and does not follow redirects."""

    def __init__(self) -> None:
        super().__init__()
        for scheme in ("http://", "https://"):
            self.mount(scheme, _TimedAdapter())

    def get_redirect_target(self, resp: requests.Response) -> None:
        """Return None, so that requests never processes a redirect.

        With only allow_redirects=False, requests would still parse the target and read the body.
        """


def limited_content(response: requests.Response) -> bytes | None:
    """Read and close a streamed response. Return its body, or None if it is too large to parse safely."""
    content = bytearray()
    with response:
        for part in response.iter_content(65_536):
            content += part
            if len(content) > MAX_ANSWER_BYTES:
                return None
    return None if content.count(b"[") + content.count(b"{") > _MAX_CONTAINERS else bytes(content)

"""The HTTP server for `--serve` and `--listen`, with limits so that clients cannot stall the process."""

from __future__ import annotations

import io
import ipaddress
import logging
import os
import re
import socket
import sys
import threading
from collections.abc import Callable, Collection
from dataclasses import dataclass
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from typing import Any, Final, Self

from outbox_connectors.errors import UsageError
from outbox_connectors.shared.service.deadline_reader import DeadlineReader
from outbox_connectors.shared.text.escaping import excerpt

log = logging.getLogger("outbox_connectors")

REQUEST_SECONDS: Final = 10.0  # for a whole request, however slowly it is sent
MAX_REQUEST_BYTES: Final = 65_536
MAX_CONNECTIONS: Final = 32  # each takes a thread, and a file descriptor that the process may need itself
ALLOWED_HOSTS: Final = "OUTBOX_ALLOWED_HOSTS"
JSON: Final = "application/json"
PLAIN: Final = "text/plain; charset=utf-8"

_POLICY: Final = ("default-src 'none'", "base-uri 'none'", "form-action 'none'", "frame-ancestors 'none'")
_ADDRESS = re.compile(r"(\[[\w:.%]{2,60}\]|[\w.:-]{0,253}):(\d{1,5})", re.ASCII)


@dataclass(frozen=True, slots=True)
class Reply:
    """An HTTP response.

    `kind` is the content type. `allows` lists extra directives for the Content-Security-Policy header.
    """

    status: HTTPStatus
    kind: str
    body: bytes
    allows: tuple[str, ...] = ()
    location: str = ""  # of a redirect


def listen_address(text: str, option: str = "--listen") -> tuple[str, int]:
    """Parse HOST:PORT into a (host, port) pair, or raise UsageError.

    IPv6 addresses are written in brackets. An empty host means 127.0.0.1.
    """
    match = _ADDRESS.fullmatch(text)
    if match is None or int(match[2]) > 65535:
        raise UsageError(f"{text!r} is not HOST:PORT", where=option, remedy="for example 127.0.0.1:9187")
    return match[1].strip("[]") or "127.0.0.1", int(match[2])


def base_url(host: str, port: int) -> str:
    """Return `http://host:port/`, with brackets around an IPv6 address."""
    return f"http://[{host}]:{port}/" if ":" in host else f"http://{host}:{port}/"


def is_allowed_host(header: str, names: Collection[str]) -> bool:
    """Return whether a request with this Host header may be answered.

    An empty header, an IP address and any name in `names` are allowed. A `*` in `names` allows every host.

    The check prevents DNS rebinding. In that attack, a web page points its own domain name at the visitor's
    machine in order to read a local port. Such requests carry the attacker's domain in the Host header.
    """
    host = re.sub(r":\d+$", "", header.strip().lower()).removesuffix(".")
    try:
        ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        return not host or host in names or "*" in names
    return True


class HttpPort(ThreadingTCPServer):
    """An HTTP server that answers GET and HEAD with `reply(path)` while used as a context manager.

    Each connection serves one request in its own thread. Connections beyond MAX_CONNECTIONS are closed
    immediately. The constructor raises OSError if it cannot listen on the port.
    """

    daemon_threads = True
    allow_reuse_address = True
    request_queue_size = 1024  # connections that wait in the kernel take no file descriptor

    def __init__(self, host: str, port: int, reply: Callable[[str], Reply]) -> None:
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self.reply = reply
        names = ("localhost", host, *os.environ.get(ALLOWED_HOSTS, "").split(","))
        self.host_names = frozenset(name.strip().lower() for name in names)
        self._connections: set[object] = set()
        super().__init__((host, port), _Request)
        self.port = int(self.server_address[1])
        self.url = base_url(host, self.port)

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, args=(0.1,), name="http", daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    def verify_request(self, request: Any, client_address: Any) -> bool:
        self._connections.add(request)
        return len(self._connections) <= MAX_CONNECTIONS

    def shutdown_request(self, request: Any) -> None:
        self._connections.discard(request)
        super().shutdown_request(request)

    def handle_error(self, request: Any, client_address: Any) -> None:
        error = sys.exc_info()[1]
        if not isinstance(error, ConnectionError | TimeoutError):
            log.error("an HTTP request failed: %s: %s", type(error).__name__, excerpt(str(error)))


class _Request(BaseHTTPRequestHandler):
    server: HttpPort
    server_version = "outboxctl"
    sys_version = ""
    error_content_type = PLAIN
    error_message_format = "%(explain)s\n"

    def setup(self) -> None:
        super().setup()
        self.rfile.close()
        # The socket keeps the timeout that the last read has set, so sending the answer is limited too.
        self.rfile = io.BufferedReader(DeadlineReader(self.connection, REQUEST_SECONDS, MAX_REQUEST_BYTES))

    def do_GET(self) -> None:
        reply = self._reply()
        self.send_response(reply.status)
        self.send_header("Content-Type", reply.kind)
        self.send_header("Content-Length", str(len(reply.body)))
        self.send_header("Cache-Control", "no-store")
        self.send_header("Content-Security-Policy", "; ".join((*_POLICY, *reply.allows)))
        self.send_header("X-Content-Type-Options", "nosniff")
        self.send_header("X-Frame-Options", "DENY")
        if reply.location:
            self.send_header("Location", reply.location)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(reply.body)

    do_HEAD = do_GET

    def _reply(self) -> Reply:
        if not is_allowed_host(self.headers.get("Host", ""), self.server.host_names):
            text = f"this host name is not allowed; use the IP address, or add the name to {ALLOWED_HOSTS}\n"
            return Reply(HTTPStatus.MISDIRECTED_REQUEST, PLAIN, text.encode())
        return self.server.reply(self.path.partition("?")[0])

    def log_message(self, format: str, *arguments: Any) -> None:
        """Suppress the access log, which frequent health probes and metric scrapes would flood."""

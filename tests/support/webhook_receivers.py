"""An HTTP server on a loopback address that records webhooks and answers as a test tells it to."""

from __future__ import annotations

import json
import ssl
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, TypeAlias

Response: TypeAlias = int | Iterable[bytes]  # a status, or the bytes to send before closing the connection


@dataclass(frozen=True, slots=True)
class Received:
    endpoint: str
    headers: dict[str, str]
    body: bytes

    @property
    def id(self) -> str:
        return self.headers["webhook-id"]

    @property
    def event(self) -> Any:
        return json.loads(self.body)


def response(status: int, *headers: str, body: bytes = b"") -> list[bytes]:
    return ["\r\n".join([f"HTTP/1.1 {status} X", "Connection: close", *headers, "", ""]).encode() + body]


class Receiver(ThreadingHTTPServer):
    request_queue_size = 1024

    def __init__(self, host: str, port: int) -> None:
        super().__init__((host, port), _Handler)
        self.url = f"http://{host}:{self.server_port}"
        self.answer: Callable[[Received], Response] = lambda request: 200
        self.requests: list[Received] = []
        self.connections = 0
        self.released = threading.Event()

    def server_bind(self) -> None:
        """Bind without the reverse lookup of HTTPServer."""
        self.socket.bind(self.server_address)
        self.server_port = self.socket.getsockname()[1]

    def hang(self, request: Received) -> Response:
        self.released.wait()
        return 200

    def data(self, endpoint: str = "acme") -> list[Any]:
        return [request.event["data"] for request in self.requests if request.endpoint == endpoint]


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Receiver

    def handle(self) -> None:
        self.server.connections += 1
        with suppress(OSError):
            super().handle()

    def do_POST(self) -> None:
        length = int(self.headers["Content-Length"])
        request = Received(self.path[1:], dict(self.headers), self.rfile.read(length))
        if len(request.body) < length:  # the sender was killed
            return
        self.server.requests.append(request)
        answer = self.server.answer(request)
        if isinstance(answer, int):
            self.wfile.write(b"HTTP/1.1 %d X\r\nContent-Length: 0\r\n\r\n" % answer)
        else:
            self.close_connection = True
            self.wfile.writelines(answer)


@contextmanager
def receiving(
    host: str = "127.0.0.1", port: int = 0, tls: ssl.SSLContext | None = None
) -> Iterator[Receiver]:
    with Receiver(host, port) as receiver:
        if tls is not None:
            receiver.socket = tls.wrap_socket(receiver.socket, server_side=True)
        threading.Thread(target=receiver.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield receiver
        finally:
            receiver.released.set()
            receiver.shutdown()

"""A TCP proxy for a local server, which can delay its responses, go silent, or lead to another server."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from queue import SimpleQueue
from threading import Thread

HOST = "127.0.0.1"


@dataclass(slots=True)
class NetworkProxy:
    port: int
    target: int  # the server's port, for new connections
    advertised: int  # replaces the server's port in Kafka's metadata
    advertised_host: str = HOST  # replaces the server's host, and must have the same length
    delay_seconds: float = 0.0
    silent_before: float = 0.0  # connections from before this monotonic time lose their requests
    is_cut: bool = False  # a connection that has lost data stays silent, and is closed after the cut
    receive_response: Callable[[socket.socket], bytes] = lambda server: server.recv(65536)

    @property
    def address(self) -> str:
        return f"{HOST}:{self.port}"


@contextmanager
def network_proxy(target: int) -> Iterator[NetworkProxy]:
    def accept() -> None:
        with suppress(OSError):
            while True:
                Thread(target=_serve, args=(proxy, listener.accept()[0]), daemon=True).start()

    with socket.create_server((HOST, 0)) as listener:
        port = listener.getsockname()[1]
        proxy = NetworkProxy(port, target, port)
        Thread(target=accept, daemon=True).start()
        try:
            yield proxy
        finally:
            proxy.is_cut = False
            with suppress(OSError):
                listener.shutdown(socket.SHUT_RDWR)


def _serve(proxy: NetworkProxy, client: socket.socket) -> None:
    real = HOST.encode() + proxy.target.to_bytes(4, "big")
    shown = proxy.advertised_host.encode() + proxy.advertised.to_bytes(4, "big")
    responses: SimpleQueue[tuple[float, bytes]] = SimpleQueue()
    opened_at = time.monotonic()

    def forward_requests() -> None:
        with suppress(OSError):
            while (data := client.recv(65536)) and not proxy.is_cut:
                if opened_at > proxy.silent_before:
                    server.sendall(data)
        responses.put((0.0, b""))

    def receive_responses() -> None:
        with suppress(OSError):
            while data := proxy.receive_response(server):
                responses.put((time.monotonic() + proxy.delay_seconds, data.replace(real, shown)))
        responses.put((0.0, b""))

    with suppress(OSError), client, socket.create_connection((HOST, proxy.target)) as server:
        for work in (forward_requests, receive_responses):
            Thread(target=work, daemon=True).start()
        for due, data in iter(responses.get, (0.0, b"")):
            time.sleep(max(0.0, due - time.monotonic()))
            if proxy.is_cut:
                break
            client.sendall(data)

        while proxy.is_cut:
            time.sleep(0.1)
        for end in (client, server):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)

"""A proxy in front of a single broker, which can answer that the cluster has no brokers.

A real broker does that only for a moment while it shuts down, so a restart rarely shows how clients react.
"""

from __future__ import annotations

import re
import selectors
import socket
import struct
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Final

from support.waiting import until

# After such a response, a client returns to its bootstrap address unless it loses a race (librdkafka#5301).
# With these properties, it gets the response soon and always ends up as if it had lost the race.
FORGETFUL_CLIENT: Final = {
    "metadata.recovery.strategy": "none",
    "topic.metadata.refresh.interval.ms": "500",
    "metadata.max.age.ms": "900000",
}


@dataclass(slots=True)
class KafkaProxy:
    host: str
    port: int
    broker_port: int
    _hides_broker: bool = False
    _misled: set[socket.socket] = field(default_factory=set)

    @property
    def address(self) -> str:
        return f"{self.host}:{self.port}"

    def hide_broker(self, *, clients: int) -> None:
        """Leave the broker out of Metadata responses, until that many clients have got such a response."""
        self._hides_broker = True
        until(lambda: len(self._misled) >= clients, "responses without a broker")
        self._hides_broker = False

    def rewrite(self, response: bytes, client: socket.socket) -> bytes:
        """Advertise the proxy instead of the broker, or remove the broker from a Metadata response."""
        advertised = self.host.encode() + struct.pack("!i", self.broker_port)
        if self._hides_broker:
            # A compact array of one broker: its id, the length of its host, its address, no rack and no tags.
            brokers = rb"\x02.{5}" + re.escape(advertised) + rb"\x00\x00"
            response, removed = re.subn(brokers, b"\x01", response, count=1, flags=re.DOTALL)
            if removed:
                self._misled.add(client)
        return response.replace(advertised, self.host.encode() + struct.pack("!i", self.port))


def _wait_for_data(*sources: socket.socket) -> list[socket.socket]:
    """Return the readable sockets. select.select() fails in a process with more than 1,024 open files."""
    with selectors.PollSelector() as selector:
        for source in sources:
            selector.register(source, selectors.EVENT_READ, source)
        return [key.data for key, _ in selector.select(0.1)]


def _receive(source: socket.socket, size: int) -> bytes:
    data = source.recv(size, socket.MSG_WAITALL)
    if len(data) < size:
        raise ConnectionResetError
    return data


@contextmanager
def kafka_proxy(bootstrap: str) -> Iterator[KafkaProxy]:
    host, port = bootstrap.split(":")
    ended = threading.Event()

    def forward(client: socket.socket) -> None:
        with suppress(OSError), client, socket.create_connection((host, int(port))) as broker:
            while not ended.is_set():
                for source in _wait_for_data(client, broker):
                    message = _receive(source, *struct.unpack("!i", _receive(source, 4)))
                    target = broker
                    if source is broker:
                        target, message = client, proxy.rewrite(message, client)
                    target.sendall(struct.pack("!i", len(message)) + message)

    def accept() -> None:
        while not ended.is_set():
            if _wait_for_data(listener):
                threading.Thread(target=forward, args=(listener.accept()[0],)).start()

    with socket.create_server((host, 0)) as listener:
        proxy = KafkaProxy(host, listener.getsockname()[1], int(port))
        accepting = threading.Thread(target=accept)
        accepting.start()
        try:
            yield proxy
        finally:
            ended.set()
            accepting.join()

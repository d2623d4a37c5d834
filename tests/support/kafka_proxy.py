"""A proxy in front of a single broker, which can answer that the cluster has no brokers.

A real broker does that only for a moment while it shuts down, so a restart rarely shows how clients react.
"""

from __future__ import annotations

import re
import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final

from support.network_proxy import HOST, network_proxy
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
    address: str
    broker_port: int
    _hides_broker: bool = False
    _misled: set[socket.socket] = field(default_factory=set)

    def hide_broker(self, *, clients: int) -> None:
        """Leave the broker out of Metadata responses, until that many clients have got such a response."""
        self._hides_broker = True
        until(lambda: len(self._misled) >= clients, "responses without a broker")
        self._hides_broker = False

    def receive_response(self, broker: socket.socket) -> bytes:
        """Read one complete response, and remove the broker from it while the broker is hidden."""
        response = _receive(broker, *struct.unpack("!i", _receive(broker, 4)))
        if self._hides_broker:
            # A compact array of one broker: its id, the length of its host, its address, no rack and no tags.
            advertised = HOST.encode() + struct.pack("!i", self.broker_port)
            brokers = rb"\x02.{5}" + re.escape(advertised) + rb"\x00\x00"
            response, removed = re.subn(brokers, b"\x01", response, count=1, flags=re.DOTALL)
            if removed:
                self._misled.add(broker)
        return struct.pack("!i", len(response)) + response


def _receive(source: socket.socket, size: int) -> bytes:
    data = source.recv(size, socket.MSG_WAITALL)
    if len(data) < size:
        raise ConnectionResetError
    return data


@contextmanager
def kafka_proxy(bootstrap: str) -> Iterator[KafkaProxy]:
    with network_proxy(int(bootstrap.rpartition(":")[2])) as network:
        proxy = KafkaProxy(network.address, network.target)
        network.receive_response = proxy.receive_response
        yield proxy

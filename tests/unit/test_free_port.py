"""A port that a test has chosen stays free until its server listens on it."""

from __future__ import annotations

import socket

from local_stack import ports
from support.free_port import free_port


def test_the_port_is_below_those_of_stacks_and_of_outgoing_connections() -> None:
    with socket.create_server((ports.HOST, 0)) as server:
        from_the_kernel = server.getsockname()[1]
    assert free_port(3) + 2 < min(from_the_kernel, ports.FIRST)

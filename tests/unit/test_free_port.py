"""A port that a test has chosen stays free until its server listens on it."""

from __future__ import annotations

import socket

from local_stack import ports
from support.free_port import free_port


def test_free_port_helper_avoids_the_ports_of_test_servers_and_the_ephemeral_range() -> None:
    with socket.create_server((ports.HOST, 0)) as server:
        from_the_kernel = server.getsockname()[1]
    assert free_port(3) + 2 < min(from_the_kernel, ports.FIRST)

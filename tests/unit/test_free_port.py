"""A port that a test has chosen stays free until its server listens on it."""

from __future__ import annotations

import socket

from local_stack import ports
from support.free_port import free_port


def test_free_port_is_below_the_test_stack_and_ephemeral_port_ranges() -> None:
    with socket.create_server((ports.HOST, 0)) as server:
        from_the_kernel = server.getsockname()[1]
    assert free_port(3) + 2 < min(from_the_kernel, ports.FIRST)

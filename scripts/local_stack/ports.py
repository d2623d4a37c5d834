"""The ports of a stack. It gets free ones and keeps them, so that several clones can run side by side."""

from __future__ import annotations

import errno
import socket
import zlib
from collections.abc import Iterator

from local_stack.cluster import BROKERS, WORKERS, controller_of
from local_stack.errors import StackError
from local_stack.instance import Instance, file_lock, load

HOST = "127.0.0.1"
RABBITMQ_PORTS = ("rabbitmq", "rabbitmq_tls", "rabbitmq_management", "rabbitmq_node", "epmd")
# Below the range that kernels hand out to outgoing connections (32768 and up on Linux, 49152 on macOS).
FIRST, LAST = 20000, 32000


def is_free(port: int) -> bool:
    """Return whether a server could listen on `port` now."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((HOST, port))
        except OSError as error:
            if error.errno in (errno.EADDRINUSE, errno.EACCES):
                return False
            raise
    return True


def is_open(port: int) -> bool:
    """Return whether something accepts connections on `port`."""
    with socket.socket() as probe:
        probe.settimeout(1)
        return probe.connect_ex((HOST, port)) == 0


def assign(instance: Instance, *, idle: bool) -> list[str]:
    """Assign the ports that the stack does not have yet, and save it. Return the services whose port changed.

    When nothing of the stack runs (`idle`), a port that was taken meanwhile is replaced.
    """
    with file_lock(instance.layout.stacks / ".ports.lock"):
        taken = _ports_of_other_stacks(instance)
        moved = [
            name
            for name in _port_names(instance)
            if name not in instance.ports or (idle and not is_free(instance.ports[name]))
        ]
        candidates = _candidates(instance)
        for name in moved:
            used = taken | set(instance.ports.values())
            port = next((port for port in candidates if port not in used and is_free(port)), None)
            if port is None:
                raise StackError(f"no free port between {FIRST} and {LAST}", "stop other stacks")
            instance.ports[name] = port
        instance.save()
    return moved


def _port_names(instance: Instance) -> list[str]:
    brokers = BROKERS[: instance.brokers]
    names = ["postgres", *brokers, *map(controller_of, brokers), *WORKERS[: instance.workers]]
    if instance.secured:
        names.append("oidc")
    if "rabbitmq" in (*instance.wanted, *instance.ports):
        names += RABBITMQ_PORTS
    return names


def bootstrap_servers(instance: Instance) -> str:
    """Return the addresses of all brokers, so that a client can start while one is down."""
    return ",".join(f"{HOST}:{instance.ports[name]}" for name in BROKERS[: instance.brokers])


def _ports_of_other_stacks(instance: Instance) -> set[int]:
    """Return the ports of the other stacks of this clone, running or not."""
    others = (
        load(instance.layout, name, damaged=True) for name in instance.layout.names() if name != instance.name
    )
    return {port for other in others for port in other.ports.values()}


def _candidates(instance: Instance) -> Iterator[int]:
    """Yield all ports of the range. Clone and name determine the first one, so two clones rarely collide."""
    size = LAST - FIRST
    start = zlib.crc32(f"{instance.layout.repository}/{instance.name}".encode()) % size
    return (FIRST + (start + step) % size for step in range(size))


def require_free(service: str, port: int, instance: Instance) -> None:
    """Raise StackError if another process listens on the port of a service."""
    if is_free(port):
        return
    remedy = f"stop what listens there, or move the stack: scripts/stack --name {instance.name} down, then up"
    raise StackError(f"{service}: port {port} is taken by another process", remedy)

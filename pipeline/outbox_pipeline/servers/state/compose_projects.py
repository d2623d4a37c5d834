"""Remember the projects of `init --compose`, so that a new one gets other ports even if they are stopped."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from outbox_connectors.definition_file import starting_servers
from outbox_connectors.errors import Failed
from outbox_pipeline.servers.state import local_state

_PREFIX: Final = "compose-project"
_SHIFTS: Final = range(0, 10_000, 100)


def choose_ports(environ: Mapping[str, str]) -> dict[str, int]:
    """Return ports that no running program and no other project of this user has. May raise Failed."""
    taken = set(_read_ports_of_projects(environ))
    for shift in _SHIFTS:
        ports = {service: port + shift for service, port in starting_servers.USUAL_PORTS.items()}
        if taken.isdisjoint(ports.values()) and all(map(_is_free, ports.values())):
            return ports
    raise Failed("no ports are free for another project", remedy="delete the compose.yaml of an old one")


def remember(environ: Mapping[str, str], folder: Path) -> None:
    """Store a project's folder. If that fails, its ports are still avoided while its servers run."""
    name = os.path.abspath(folder)
    with suppress(OSError, UnicodeError):
        local_state.write(local_state.path_of(environ, _PREFIX, name), name)


def _read_ports_of_projects(environ: Mapping[str, str]) -> Iterator[int]:
    for file in local_state.path_of(environ, _PREFIX, "").parent.glob(f"{_PREFIX}-*"):
        with suppress(OSError, ValueError):
            if project := starting_servers.read_project(Path(file.read_text("utf-8"))):
                yield from project[1].values()


def _is_free(port: int) -> bool:
    try:
        socket.create_server(("127.0.0.1", port)).close()
    except OSError:
        return False
    return True

"""The global option --disk-size, which overrides `watch.disk.size`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from outbox_connectors import value_types
from outbox_connectors.definition import Definition, Disk
from outbox_connectors.errors import UsageError

_ANY_SERVER: Final = ""


def with_disk_sizes(definitions: Sequence[Definition], options: Sequence[str]) -> tuple[Definition, ...]:
    """Apply --disk-size values (SIZE or HOST:PORT=SIZE) to the definitions. Raises UsageError if invalid."""
    if not options:
        return tuple(definitions)

    servers: list[str] = []
    for server in sorted({_server(definition) for definition in definitions}):
        if _spelling_in(servers, server) not in servers:
            servers.append(server)
    sizes = {_spelling_in(servers, server): size for server, size in map(_parse_option, options)}

    if _ANY_SERVER in sizes and len(servers) > 1:
        raise UsageError(
            f"--disk-size must specify a server, because there are several: {', '.join(servers)}",
            remedy="pass --disk-size HOST:PORT=SIZE for each server",
        )
    if unknown := sorted(sizes.keys() - {_ANY_SERVER, *servers}):
        raise UsageError(
            f"--disk-size: no connector reads {unknown[0]}",
            remedy=f"use an address from the connectors ({', '.join(servers)}), or pass only the size",
        )

    return tuple(_with_size(definition, sizes) for definition in definitions)


def _parse_option(option: str) -> tuple[str, int]:
    """Parse a value of --disk-size into a server and a size in bytes. The default server is _ANY_SERVER."""
    server, _, size = option.rpartition("=")
    try:
        return server, value_types.disk_size(size)
    except ValueError:
        raise UsageError(
            f"--disk-size {option}: not a valid disk size",
            remedy="use a value such as 200GB, 1.5TiB or db:5432=200GB",
        ) from None


def _server(definition: Definition) -> str:
    config, login = definition.connect.config, definition.postgres.login
    if "database.hostname" in config:
        return f"{config['database.hostname']}:{config.get('database.port', '5432')}"
    return f"{login.host}:{login.port}" if login else f"that of {definition.pipeline}"


def _spelling_in(servers: Iterable[str], server: str) -> str:
    """Return the entry in `servers` with the same HOST:PORT as `server`, or else `server` itself."""
    from outbox_pipeline.connect.source_server import is_same_server  # slow, and rarely needed

    def properties(address: str) -> dict[str, str]:
        host, _, port = address.rpartition(":")
        return {"database.hostname": host, "database.port": port}

    return next((known for known in servers if is_same_server(properties(known), properties(server))), server)


def _with_size(definition: Definition, sizes: Mapping[str, int]) -> Definition:
    size = sizes.get(_spelling_in(sizes, _server(definition))) or sizes.get(_ANY_SERVER)
    if size is None:
        return definition
    return replace(definition, watch=replace(definition.watch, disk=Disk(size=size)))

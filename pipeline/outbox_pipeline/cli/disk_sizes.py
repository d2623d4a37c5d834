"""The global option --disk-size, which takes the place of `watch.disk.size`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from outbox_connectors import value_types
from outbox_connectors.definition import Definition, Disk
from outbox_connectors.errors import UsageError

_ANY_SERVER: Final = ""


def with_disk_sizes(definitions: Sequence[Definition], options: Sequence[str]) -> tuple[Definition, ...]:
    """Return the definitions with the sizes of `options`, each SIZE or HOST:PORT=SIZE. Raises UsageError."""
    sizes = dict(map(_parse_option, options))
    servers = sorted({_server(definition) for definition in definitions})

    if _ANY_SERVER in sizes and len(servers) > 1:
        raise UsageError(
            f"--disk-size needs a server, since there are several: {', '.join(servers)}",
            remedy="give --disk-size HOST:PORT=SIZE for each",
        )
    if unknown := sorted(sizes.keys() - {_ANY_SERVER, *servers}):
        raise UsageError(
            f"--disk-size: no connector reads {unknown[0]}",
            remedy=f"name a server as its connectors do ({', '.join(servers)}), or give the size alone",
        )

    return tuple(_with_size(definition, sizes) for definition in definitions)


def _parse_option(option: str) -> tuple[str, int]:
    """Parse a value of --disk-size into a server and a size in bytes. The default server is _ANY_SERVER."""
    server, _, size = option.rpartition("=")
    try:
        return server, value_types.disk_size(size)
    except ValueError:
        raise UsageError(
            f"--disk-size {option}: not the size of a disk", remedy="write 200GB, 1.5TiB or db:5432=200GB"
        ) from None


def _server(definition: Definition) -> str:
    """Return the pipeline's database server as HOST:PORT, or a description of it if that is not known."""
    config, login = definition.connect.config, definition.postgres.login
    if "database.hostname" in config:
        return f"{config['database.hostname']}:{config.get('database.port', '5432')}"
    return f"{login.host}:{login.port}" if login else f"that of {definition.pipeline}"


def _with_size(definition: Definition, sizes: Mapping[str, int]) -> Definition:
    size = sizes.get(_server(definition)) or sizes.get(_ANY_SERVER)
    if size is None:
        return definition
    return replace(definition, watch=replace(definition.watch, disk=Disk(size=size)))

"""Check that a session and a connector use the same server, for connectors not created by outboxctl.

The slot's name proves nothing, because most slots are called `debezium`. The server matches if it has the
address in the connector's configuration. That address often does not resolve on this machine, for example
`postgres:5432` in a container. In that case, the slot must be consistent with the connector's stored offset,
and there must be no sign of a different server.
"""

from __future__ import annotations

import socket
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from ipaddress import ip_address
from typing import Final
from urllib.parse import urlsplit

from outbox_connectors.connector.changes import server_of
from outbox_connectors.connector.config_view import View
from outbox_connectors.definition import Connect
from outbox_connectors.errors import OutboxError, Unreachable
from outbox_connectors.shared.service import background_thread
from outbox_connectors.shared.text.masking import holds_reference
from outbox_pipeline import sql
from outbox_pipeline.connect import offsets
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.connect.offsets import Positions
from outbox_pipeline.servers import Connection, time_limits
from outbox_pipeline.servers.postgres import logins
from outbox_pipeline.servers.state import local_state

_LOOPBACK: Final = frozenset({"127.0.0.1", "::1"})
_DEFAULTS: Final = {"database.port": "5432", "slot.name": "debezium"}


class UnknownServer(Unreachable):
    """A server responded, but could not be verified as the one that the connector reads."""


@dataclass(frozen=True, slots=True)
class Address:
    """A host's IP addresses and a port. `ips` is empty if the name does not resolve on this machine."""

    ips: frozenset[str]
    port: int | None

    def matches(self, other: Address) -> bool:
        return self.port == other.port and not self.ips.isdisjoint(other.ips)


def verify(conn: Connection, connect: Connect, environ: Mapping[str, str]) -> None:
    """Raise UnknownServer unless `conn` is connected to the server specified in `connect.config`.

    A server that was recognized by its slot is cached in a local file, because the slot no longer matches the
    offset once it is dropped or recreated. Writes nothing to any server. Errors from psycopg are propagated.
    """
    view = View({**_DEFAULTS, **connect.config})
    ((own_ip, own_port, system_identifier, in_recovery),) = conn.execute(sql.get("read_server_address"))
    named = _resolve_named_address(view, connect.url)
    if _is_at(named, conn, own_ip, own_port):
        return

    doubt = address_doubt(named, own_port)
    if doubt is None:
        memory = local_state.path_of(environ, "server", f"{connect.url} {server_of(view.config)}")
        identity = f"{system_identifier} {'standby' if in_recovery else 'primary'}"
        with suppress(OSError, UnicodeError):
            if memory.read_text("utf-8") == identity:
                return

        doubt = _ask_connect_for_doubt(conn, connect, view)
        if doubt is None:
            with suppress(OSError):
                local_state.write(memory, identity)
            return

    raise UnknownServer(
        f"the server at {conn.info.host}:{conn.info.port} is not known to be {server_of(view.config)}, "
        f"which connector {connect.connector} reads: {doubt}",
        remedy=logins.remedy(view),
    )


def has_address(conn: Connection, view: View, connect_url: str) -> bool:
    """Return whether the session's server has the connector's address. Propagates errors from psycopg."""
    ((own_ip, own_port, _, _),) = conn.execute(sql.get("read_server_address"))
    return _is_at(_resolve_named_address(view, connect_url), conn, own_ip, own_port)


def _is_at(named: Address, conn: Connection, own_ip: str | None, own_port: int) -> bool:
    dialled = Address(frozenset({conn.info.hostaddr}) if conn.info.hostaddr else _LOOPBACK, conn.info.port)
    own = Address(frozenset({own_ip} if own_ip and not ip_address(own_ip).is_loopback else ()), own_port)
    return named.matches(dialled) or named.matches(own)


def address_doubt(named: Address, own_port: int) -> str | None:
    """Return why the connector's address cannot be an alias of this server, or None if it could be."""
    if named.port is not None and named.port != own_port:
        return "it listens on another port"
    return "that host has another address" if named.ips else None


def rival_of(name: str, configs: Mapping[str, Mapping[str, str]]) -> str | None:
    """Return another connector that uses the same slot and database names on a different server, if any."""
    ours = {**_DEFAULTS, **configs.get(name, {})}
    for other, stored in configs.items():
        config = {**_DEFAULTS, **stored}
        same_names = all(config.get(key) == ours.get(key) for key in ("slot.name", "database.dbname"))
        if same_names and not is_same_server(config, ours):
            return other
    return None


def on_same_slot(name: str, configs: Mapping[str, Mapping[str, str]]) -> list[str]:
    """Return the other connectors that use the same server, database and slot as connector `name`."""

    def source(stored: Mapping[str, str]) -> tuple[bool, str | None, str]:
        config = {**_DEFAULTS, **stored}
        return View(config).reads_postgres, config.get("database.dbname"), config["slot.name"]

    ours = configs.get(name, {})
    namesakes = [other for other in configs if other != name and source(configs[other]) == source(ours)]
    return [other for other in namesakes if is_same_server(configs[other], ours)]


def is_same_server(first: Mapping[str, str], second: Mapping[str, str]) -> bool:
    """Return whether two connectors are known to use the same server. May perform DNS lookups.

    A name matches its IP address. A short name matches its qualified form if both resolve to the same
    address. Unrelated names are treated as different servers even if they share an address, because a hosted
    service's proxy routes by name.
    """
    (host, port), (other_host, other_port) = _host_and_port(first), _host_and_port(second)
    if port != other_port:
        return False
    if host == other_host:
        return True

    is_abbreviated = host.startswith(f"{other_host}.") or other_host.startswith(f"{host}.")
    if not (is_abbreviated or _is_ip_address(host) or _is_ip_address(other_host)):
        return False
    return not _resolve(host).isdisjoint(_resolve(other_host))


def _host_and_port(config: Mapping[str, str]) -> tuple[str, str]:
    """Return a connector's host and port in normalized form."""
    host = config.get("database.hostname", "").strip()
    if not holds_reference(host):
        host = host.strip("[]").rstrip(".").lower()
    if host == "localhost" or host in _LOOPBACK:
        host = "127.0.0.1"
    return host, config.get("database.port", "").strip() or "5432"


def _is_ip_address(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


def slot_doubt(positions: Positions) -> str | None:
    """Return why the slot cannot be confirmed as the connector's, or None if it is confirmed."""
    slot, offset = positions.slot, positions.offset
    if slot is None or positions.database not in (slot.database, ""):
        return (
            f"it has no slot {positions.slot_name} in that database; "
            "if it is the right server, the slot is gone"
        )

    if offset is None or offset.resume_at is None:
        is_read = slot.sender is not None and slot.sender.debezium
        return None if is_read else "its slot has no Debezium reader, and there is no stored offset"

    oldest = slot.restart_lsn or slot.confirmed_lsn or 0
    newest_stored = max(offset.resume_at, offset.lsn_commit or 0)
    if oldest <= newest_stored <= positions.log_end:
        return None
    return f"its slot {slot.name} does not hold the connector's stored offset"


def _ask_connect_for_doubt(conn: Connection, connect: Connect, view: View) -> str | None:
    """Use Kafka Connect to confirm that the slot is the connector's. On failure, return the reason."""
    with ConnectClient(
        connect, timeout=time_limits.SAMPLE_ANSWER, patience=time_limits.SAMPLE_REBALANCE
    ) as client:
        try:
            if rival := rival_of(connect.connector, client.stored_configs()):
                return f"connector {rival} uses the same slot and database names on another server"
            return slot_doubt(
                offsets.read(conn, view.config, partial(client.offsets, connect.connector), diverged=())
            )
        except OutboxError as error:
            return f"the stored offset cannot be compared with its slot ({error.problem})"


def _resolve_named_address(view: View, connect_url: str) -> Address:
    """Resolve the connector's database address, interpreting `localhost` as the worker's machine."""
    ips = _resolve(view.get("database.hostname").strip("[]"))
    if _is_this_machine(ips):
        worker = _resolve(urlsplit(connect_url).hostname or "")
        ips = ips if _is_this_machine(worker) else worker
    port = view.get("database.port")
    return Address(ips, int(port) if port.isdecimal() and len(port) <= 5 else None)


def _is_this_machine(ips: frozenset[str]) -> bool:
    return any(ip_address(ip).is_loopback for ip in ips)


def _resolve(host: str) -> frozenset[str]:
    lookup = background_thread.start(lambda: socket.getaddrinfo(host, None) if host else [])
    try:
        return frozenset(str(answer[4][0]) for answer in lookup.result(time_limits.NAME_LOOKUP))
    except (OSError, ValueError):  # includes timeouts and invalid names
        return frozenset()

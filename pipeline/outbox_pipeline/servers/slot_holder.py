"""Determine whether the process that holds a replication slot belongs to the connector. Pure.

The process's user is compared with the role in the live connector's configuration, not the role in the
definition. The two can differ if the connector was registered with another tool.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from ipaddress import ip_address

from outbox_connectors.shared.text.masking import holds_reference

DEBEZIUM = "Debezium"  # application_name of its sessions: "Debezium Streaming" and the like
_LOOK = "SELECT usename, application_name, client_addr, backend_start FROM pg_stat_activity WHERE pid = $1"
_APPLICATION = "driver.ApplicationName"  # passed on to the JDBC driver


class HolderKind(StrEnum):
    """The kind of process that holds a slot."""

    CONNECTOR = "connector"
    OTHER = "other"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Process:
    """The process that holds a slot, as shown in pg_stat_activity.

    A field is None or empty if the current role is not allowed to see it.
    """

    pid: int | None
    user: str | None
    application: str | None
    client: str | None = None

    def __str__(self) -> str:
        parts = [f"process {self.pid}" + (f" of user {self.user}" if self.user else "")]
        parts += [f"application {self.application!r}"] if self.application else []
        parts += [f"from {self.client}"] if self.client else []
        return ", ".join(parts)

    @property
    def look(self) -> str:
        """A SQL query that shows the process's details from pg_stat_activity."""
        return _LOOK.replace("$1", str(self.pid))


def holder_kind(
    process: Process,
    config: Mapping[str, str] | None,
    *,
    expected_user: str = "",
    worker: str = "",
    running: bool = True,
) -> HolderKind:
    """Classify the process that holds a slot as the connector, another client, or unknown.

    `config` is the live connector's configuration. The first rule that applies decides:

    1. The process's application name is not visible: assume CONNECTOR.
    2. `config` is None: CONNECTOR if the application is Debezium and the process's user is `expected_user` or
       not visible, otherwise UNKNOWN.
    3. The process's user is known to differ from the user in `config`: OTHER.
    4. The application name is neither Debezium's nor the one in `config`: UNKNOWN.
    5. The process's user is not visible: CONNECTOR if the connector's task is `running`, otherwise UNKNOWN.
    6. The user in `config` is unset or a `${provider:...}` reference: UNKNOWN.
    7. The task is not `running`, and the process connects from another machine than `worker`, the host:port
       of the task's Connect worker: UNKNOWN.
    8. In all other cases: CONNECTOR.

    Only rule 7 compares addresses, because NAT and proxies can change them.
    """
    if not process.application:
        return HolderKind.CONNECTOR
    if config is None:
        debezium = process.application.startswith(DEBEZIUM)
        return (
            HolderKind.CONNECTOR if debezium and process.user in (None, expected_user) else HolderKind.UNKNOWN
        )
    user = config.get("database.user", "")
    known = bool(user) and not holds_reference(user)
    if process.user is not None and known and process.user != user:
        return HolderKind.OTHER
    if process.application != config.get(_APPLICATION) and not process.application.startswith(DEBEZIUM):
        return HolderKind.UNKNOWN
    if process.user is None or not known:
        return HolderKind.CONNECTOR if running and process.user is None else HolderKind.UNKNOWN
    return HolderKind.UNKNOWN if not running and _elsewhere(process.client, worker) else HolderKind.CONNECTOR


def _elsewhere(client: str | None, worker: str) -> bool:
    """Return whether two addresses definitely belong to different machines, without resolving host names."""
    try:
        here, there = ip_address(client or ""), ip_address(worker.rpartition(":")[0].strip("[]"))
    except ValueError:
        return False
    return here != there and not here.is_loopback and not there.is_loopback

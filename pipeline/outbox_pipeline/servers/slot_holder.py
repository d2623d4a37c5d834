"""Classify the process that holds a slot: the connector's, another one, or unknown. Pure.

The process is compared with the role that the live connector logs in as, not with the definition's role: a
connector that was registered by other means may use another role.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from ipaddress import ip_address

from outbox_connectors.text.masking import holds_reference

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
    """A process that holds a slot, as in pg_stat_activity. None or empty: not visible to this role."""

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
        """A statement that shows details of the process."""
        return _LOOK.replace("$1", str(self.pid))


def holder_kind(
    process: Process,
    config: Mapping[str, str] | None,
    *,
    expected_user: str = "",
    worker: str = "",
    running: bool = True,
) -> HolderKind:
    """Classify a process. `config` is the live connector's configuration; None if it is not known.

    `expected_user` is used only if `config` is None. `worker` is the address (host:port) of the connector's
    task. It is compared only if the task does not run, because addresses also differ behind NAT and proxies.
    A process whose application name is not visible counts as the connector's.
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
    """Tell whether two addresses certainly belong to different machines. Host names are not resolved."""
    try:
        here, there = ip_address(client or ""), ip_address(worker.rpartition(":")[0].strip("[]"))
    except ValueError:
        return False
    return here != there and not here.is_loopback and not there.is_loopback

"""What each managed PostgreSQL service allows, and where its settings are changed.

docs/reference/managed-postgres.md cites the source of each entry.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from outbox_pipeline import sql
from outbox_pipeline.servers import Connection

WAL_LIMIT: Final = "max_slot_wal_keep_size"
_IDLE_SLOTS: Final = "idle_replication_slot_timeout"
_IDLE_TRANSACTIONS: Final = "idle_in_transaction_session_timeout"
PLUGINS: Final = "output_plugin_libraries"
_IN_BASE_UNITS: Final = {"s": (1000, "ms"), "min": (60_000, "ms"), "MB": (1, "MB"), "GB": (1024, "MB")}


@dataclass(frozen=True, slots=True)
class Provider:
    """A service or tool that runs PostgreSQL. The defaults describe a server of the user's own."""

    name: str = ""
    mark: str = ""  # a result of the statement `read_provider_marks`
    admin_role: str = ""  # its members may publish all tables
    place: str = ""  # where a setting is changed; empty: with ALTER SYSTEM
    logical: str = ""  # how logical decoding is enabled, if not by setting wal_level
    fixed: Collection[str] = ()  # settings that customers cannot change
    by_database: Collection[str] = ()  # settings that are changed with ALTER DATABASE instead of in `place`
    takes_units: bool = True
    lowest_wal_limit_bytes: int = 0
    has_disk: bool = True  # retained WAL can fill it
    takes_hashed_passwords: bool = True
    has_superuser: bool = True

    @property
    def administrator(self) -> str:
        """Who has the most privileges that a user can get."""
        return "a superuser" if self.has_superuser else f"a member of {self.admin_role}"

    def how_to_set(self, setting: str, value: str, *, restart: bool = False) -> str:
        """Say how the user changes a setting. `value` is a word, or a number with an optional unit."""
        if setting in self.fixed:
            return f"ask the support of {self.name}, which does not let you change {setting}"

        literal = value if value.isdigit() else f"'{value}'"
        if setting in self.by_database:
            return f"on {self.name}, run ALTER DATABASE <its name> SET {setting} = {literal} as the owner"
        if not self.place:
            then = "restart" if restart else "reload"
            return f"run ALTER SYSTEM SET {setting} = {literal}, then {then} PostgreSQL"

        place = self.place.format(setting=setting, value=value)
        then = ", and restart the instance" if restart else ""
        return f"on {self.name}, set {setting} = {self._spelled(value)} {place}{then}"

    def how_to_enable_decoding(self) -> str:
        """Say how the user gets wal_level=logical."""
        if self.logical:
            return f"on {self.name}, {self.logical}"
        return self.how_to_set("wal_level", "logical", restart=True)

    def _spelled(self, value: str) -> str:
        quantity = re.fullmatch("([0-9]+)([a-zA-Z]+)", value)
        if self.takes_units or quantity is None:
            return value
        factor, unit = _IN_BASE_UNITS[quantity[2]]
        return f"{int(quantity[1]) * factor} ({unit})"


_CLUSTER_GROUP: Final = "in the DB cluster parameter group"
_INSTANCE_GROUP: Final = "in the DB parameter group (of a cluster, the DB cluster parameter group)"
_FLAGS: Final = "under Edit > Flags of the instance"  # gcloud would reset the flags that it is not given

OWN_SERVER: Final = Provider()
AURORA: Final = Provider(
    "Amazon Aurora",
    mark="aurora_version",
    admin_role="rds_superuser",
    place=_CLUSTER_GROUP,
    logical=f"set rds.logical_replication = 1 {_CLUSTER_GROUP}, and restart the writer instance",
    takes_units=False,
    has_superuser=False,
)
RDS: Final = Provider(
    "Amazon RDS",
    mark="rds_superuser",
    admin_role="rds_superuser",
    place=_INSTANCE_GROUP,
    logical=f"set rds.logical_replication = 1 {_INSTANCE_GROUP}, and restart the instance",
    takes_units=False,
    has_superuser=False,
)
CLOUD_SQL: Final = Provider(
    "Cloud SQL",
    mark="cloudsqlsuperuser",
    admin_role="cloudsqlsuperuser",
    place=_FLAGS,
    logical=f"set cloudsql.logical_decoding = on {_FLAGS}, which restarts it",
    fixed=(_IDLE_SLOTS, PLUGINS),
    takes_units=False,
    lowest_wal_limit_bytes=100 * 1024**3,
    has_superuser=False,
)
AZURE: Final = Provider(
    "Azure",
    mark="azure_pg_admin",
    admin_role="azure_pg_admin",
    place="under Settings > Parameters of the server",
    fixed=(WAL_LIMIT, _IDLE_SLOTS),
    takes_units=False,
    has_superuser=False,
)
NEON: Final = Provider(
    "Neon",
    mark="neon_superuser",
    admin_role="neon_superuser",
    logical="enable logical replication in the project's settings, which restarts it and cannot be undone",
    fixed=(
        WAL_LIMIT,
        _IDLE_SLOTS,
        PLUGINS,
        "wal_sender_timeout",
        "max_replication_slots",
        "max_wal_senders",
    ),
    by_database=(_IDLE_TRANSACTIONS,),
    has_disk=False,
    takes_hashed_passwords=False,
    has_superuser=False,
)
SUPABASE: Final = Provider(
    "Supabase",
    mark="supabase_admin",
    admin_role="postgres",
    place="with supabase postgres-config update --experimental --config {setting}={value}",
    fixed=("wal_level", _IDLE_SLOTS, PLUGINS),
    by_database=(_IDLE_TRANSACTIONS,),
    has_superuser=False,
)
PATRONI: Final = Provider(
    "Patroni", mark="patroni", place="under postgresql.parameters, with patronictl edit-config"
)
PROVIDERS: Final = (AURORA, RDS, CLOUD_SQL, AZURE, NEON, SUPABASE, PATRONI)  # Aurora has RDS's mark too


def read(conn: Connection) -> Provider:
    """Find out who runs the server. One query, which any role may run."""
    ((found,),) = conn.execute(sql.get("read_provider_marks"), {"marks": [one.mark for one in PROVIDERS]})
    return next((provider for provider in PROVIDERS if provider.mark in found), OWN_SERVER)

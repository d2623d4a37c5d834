"""Read the privileges of the administrator role, so that `apply` can check them before making changes."""

from __future__ import annotations

from dataclasses import dataclass, replace

from psycopg.rows import class_row

from outbox_pipeline import sql as statements
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.postgres import server_major


@dataclass(frozen=True, slots=True)
class Rights:
    """The attributes and rights of the role that creates the pipeline's objects."""

    role: str
    superuser: bool
    createrole: bool
    replication: bool
    create_in_database: bool
    owns_database: bool
    schema_exists: bool
    create_in_schema: bool
    owns_schema: bool
    rds_replication: bool | None = None  # whether the role is a member; None outside Amazon RDS
    server_major: int = 0

    @property
    def on_rds(self) -> bool:
        """Whether replication is granted through membership in rds_replication, as on Amazon RDS."""
        return self.rds_replication is not None and not self.superuser

    @property
    def may_replicate(self) -> bool:
        """Whether the role is allowed to create and drop replication slots."""
        return self.superuser or self.replication or self.rds_replication is True

    @property
    def may_create_replication_role(self) -> bool:
        """Whether the role is allowed to create a role with REPLICATION.

        Since PostgreSQL 16, a role with CREATEROLE can grant the attributes that it has itself. Earlier
        versions require a superuser.
        """
        if self.on_rds:
            return self.createrole
        return self.superuser or (self.server_major >= 16 and self.createrole and self.replication)


def read(conn: Connection, schema: str) -> Rights:
    """Read the rights of the current role. One query, no lock."""
    with conn.cursor(row_factory=class_row(Rights)) as cursor:
        found = cursor.execute(statements.get("read_rights"), {"schema": schema}).fetchone()
    assert found is not None
    return replace(found, server_major=server_major(conn))

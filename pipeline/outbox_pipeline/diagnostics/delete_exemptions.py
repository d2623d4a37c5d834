"""Report the roles and databases for which `outbox.allow_delete` is always on.

The setting is meant to be enabled for a single transaction. With `outbox.rows: kept`, `status` relies on a
trigger to prevent deletes. If the setting is on by default, rows can be deleted unnoticed.
"""

from __future__ import annotations

from collections.abc import Iterator

from outbox_connectors.definition import TableName
from outbox_connectors.findings import Finding, FindingKind, NextStep, Severity
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.plan import quoted
from outbox_pipeline.servers.postgres import delete_trigger
from outbox_pipeline.servers.postgres.delete_trigger import Exemption
from outbox_pipeline.servers.postgres.shell_commands import psql


def check(conn: Connection, table: TableName) -> Iterator[Finding]:
    """Yield a warning for each default setting that lets sessions bypass the table's delete trigger.

    A default can apply to a role, a database or the whole server. Nothing is reported unless the trigger is
    enabled.
    """
    if not delete_trigger.is_enabled(conn, table):
        return

    for exemption in delete_trigger.read_exemptions(conn):
        scope, target = _scope_and_target(exemption)
        advice = (
            "reset the setting as a superuser, and use SET LOCAL in each transaction that is meant to "
            "delete rows"
        )
        statements = [f"ALTER {target} RESET outbox.allow_delete"]
        if exemption.of_server:
            advice += (
                ". If this warning persists, remove the setting from postgresql.conf or your connection's "
                "options"
            )
            statements.append("SELECT pg_reload_conf()")
        else:
            advice += ". Open sessions keep the setting until they reconnect"

        yield Finding(
            f"outbox.allow_delete is always on for {scope}, so the trigger on {table} does not prevent a "
            "DELETE",
            NextStep(advice, (psql(*statements, writes=not exemption.of_server),)),
            explanation=("If an undelivered event is deleted, the loss cannot be detected or repaired",),
            code="delete_always_allowed",
            severity=Severity.WARNING,
            source="PostgreSQL docs, ALTER ROLE",
            kind=FindingKind.LOSES_EVENTS,
        )


def _scope_and_target(exemption: Exemption) -> tuple[str, str]:
    """Return the scope of the default, both as a description and as the SQL that follows ALTER."""
    role, database = exemption.role, exemption.database
    if role and database:
        return f"role {role} in database {database}", f"ROLE {quoted(role)} IN DATABASE {quoted(database)}"
    if role:
        return f"role {role}", f"ROLE {quoted(role)}"
    if database:
        return f"database {database}", f"DATABASE {quoted(database)}"
    if exemption.of_server:
        return "the whole server", "SYSTEM"
    return "all roles", "ROLE ALL"

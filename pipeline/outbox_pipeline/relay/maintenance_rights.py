"""Check that the relay's role has the privileges to verify and prune the history table."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Final, LiteralString

from psycopg import sql

from outbox_connectors.definition import Definition
from outbox_connectors.findings import Finding, NextStep, Severity
from outbox_pipeline import sql as statements
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.postgres import auxiliary_tables, outbox_shape
from outbox_pipeline.servers.postgres.shell_commands import psql
from outbox_pipeline.servers.state.relay_names import relay_names

# By the suffix of the table. Pruning deletes from the history's partition directly.
_NEEDED: Final[dict[str, tuple[LiteralString, ...]]] = {
    "history": ("SELECT", "DELETE"),
    "history_default": ("SELECT", "DELETE"),
    "checkpoint": ("SELECT", "INSERT", "UPDATE"),
    "write_off": ("SELECT",),
    "dedup": ("SELECT", "DELETE"),
}


def check(conn: Connection, definition: Definition, *, only_current_role: bool = False) -> Iterator[Finding]:
    """Yield a warning with the GRANT statements for each role that lacks a privilege. Reads only catalogs.

    Checks every role that was directly granted INSERT on the relay's batch table, or only this session's role
    if `only_current_role` is set.
    """
    outbox, names = definition.outbox, relay_names(definition)
    suffixes = _NEEDED if definition.keeps_history else ["dedup"]
    pairs = [(suffix, privilege) for suffix in suffixes for privilege in _NEEDED[suffix]]
    position = outbox_shape.read_planned(conn, outbox).columns.get("position", "")
    values = {
        "schema": names.schema,
        "outbox": names.outbox,
        "position": position if definition.keeps_history else "",
        "batch": names.batch,
        "tables": [auxiliary_tables.name(outbox.table, suffix).name for suffix, _ in pairs],
        "privileges": [privilege for _, privilege in pairs],
        "only_current_role": only_current_role,
    }

    grants: defaultdict[str, list[str]] = defaultdict(list)
    for role, schema, name, lacking in conn.execute(statements.get("relay_read_missing_rights"), values):
        privileges = sql.SQL(", ").join(map(sql.SQL, lacking))
        grant = sql.SQL("GRANT {} ON {} TO {}").format(
            privileges, sql.Identifier(schema, name), sql.Identifier(role)
        )
        grants[role].append(grant.as_string(conn))

    for role, of_role in grants.items():
        cause = (
            f"role {role} lacks privileges that the relay needs to notice lost events and to prune old rows"
        )
        step = NextStep(f"run this as the owner of {outbox.table}", (psql("; ".join(of_role), writes=True),))
        yield Finding(cause, step, code="relay_lacks_privileges", severity=Severity.WARNING)

"""Report that every role may write logical messages, and optionally revoke that privilege.

By default, PostgreSQL lets every role call `pg_logical_emit_message`. The connector does not publish these
messages, but it still receives them. A 200 MB message exhausts the memory of the Connect worker (measured on
Debezium 3.7.0.Final). The function belongs to the whole database, so `apply` leaves it alone unless
`postgres.restrict_messages` is set.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from psycopg import sql

from outbox_connectors.checks import Finding, Severity
from outbox_connectors.definition import Definition
from outbox_connectors.findings import FindingKind, NextStep
from outbox_connectors.shared.text.shell import outboxctl, sentence
from outbox_pipeline import sql as statements
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.plan import FieldChange, ObjectPlan, State, on_one_line, text_of
from outbox_pipeline.servers.postgres import catalog, read_rows
from outbox_pipeline.servers.postgres.providers import OWN_SERVER, Provider

KIND = "function"
NAME = "pg_logical_emit_message"
REASON = "allows any role that can connect to stop the connector permanently with one large logical message"
AFFECTED = (
    "other tools in this database that call the function will then need their own grant. Before a "
    "pg_upgrade from PostgreSQL 16 or earlier, the privilege must be restored"
)


@dataclass(frozen=True, slots=True)
class LiveMessageRights:
    """The EXECUTE privilege on `pg_logical_emit_message`."""

    public: bool
    ours: bool  # the connected role may revoke it


def read(conn: Connection) -> LiveMessageRights:
    """Read the EXECUTE privileges on `pg_logical_emit_message`. One query, no lock."""
    return read_rows(conn, LiveMessageRights, "read_message_rights")[0]


def plan(conn: Connection, definition: Definition) -> ObjectPlan:
    """Plan to revoke EXECUTE on `pg_logical_emit_message` from PUBLIC.

    On some servers, such as Amazon RDS, the current role cannot change the function's grants. The plan
    then contains only a warning, and `apply` continues.
    """
    live, rights = read(conn), catalog.read_rights(conn, definition.outbox.table.schema)
    if not live.public:
        return ObjectPlan(KIND, NAME, State.PRESENT)

    revoke = (sql.SQL(statements.get("revoke_messages", rights.server_major)).format(),)
    if not live.ours:
        warning = (
            f"PUBLIC may execute {NAME}; {rights.role} cannot change this function's grants, "
            f"but its owner can: {on_one_line(revoke)}"
        )
        return ObjectPlan(KIND, NAME, State.PRESENT, warnings=(warning,))

    changes = (FieldChange("EXECUTE for PUBLIC", "granted", "revoked"),)
    shown = f"-- {NAME} {REASON};\n-- {AFFECTED}\n{text_of(revoke)}"
    return ObjectPlan(KIND, NAME, State.DIFFERENT, changes=changes, statement=shown, sql=revoke, why=REASON)


def findings(live: LiveMessageRights, provider: Provider = OWN_SERVER) -> Iterator[Finding]:
    """Yield a finding for `doctor` if PUBLIC is allowed to execute `pg_logical_emit_message`. No I/O.

    It is only a note where no user can revoke that privilege.
    """
    if not live.public:
        return

    cause = f"PUBLIC may execute {NAME}, which {REASON}"
    if not (provider.has_superuser or live.ours):
        step = NextStep(f"only {provider.name} can revoke that, so give logins only to those you trust")
        yield Finding(cause, step, code="messages_public", severity=Severity.OK)
        return

    owner = "the owner of the function" + " (a superuser)" * provider.has_superuser
    step = NextStep(
        sentence(
            "as {}, set postgres.restrict_messages: true and run {}; {}", owner, outboxctl("apply"), AFFECTED
        )
    )
    source = "measured on Debezium 3.7.0.Final"
    yield Finding(
        cause,
        step,
        code="messages_public",
        severity=Severity.WARNING,
        source=source,
        kind=FindingKind.EXPOSES,
    )

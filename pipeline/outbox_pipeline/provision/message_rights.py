"""Allow only the roles that need logical messages to write them.

By default, PostgreSQL lets every role call `pg_logical_emit_message`, and the connector receives
every message written that way. Any role can therefore stop the connector, in two ways (measured on
Debezium 3.7.0.Final):

- A 200 MB message exhausts the memory of the Connect worker.
- A 1.6 MB message with the pipeline's heartbeat prefix is too large for Kafka. The connector's task
  then fails with RecordTooLargeException at every restart. This happens only if the outbox's
  payload column is bytea. With other column types, the message's content is not sent to Kafka.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import psycopg
from psycopg import sql
from psycopg.rows import TupleRow, class_row

from outbox_connectors.checks import Finding, Severity
from outbox_connectors.definition import Definition
from outbox_connectors.findings import NextStep
from outbox_pipeline import sql as statements
from outbox_pipeline.servers import slots
from outbox_pipeline.servers.admin_rights import Rights
from outbox_pipeline.servers.plan import FieldChange, ObjectPlan, State, on_one_line, text_of

KIND = "function"
NAME = "pg_logical_emit_message"
REASON = "allows any role that can connect to stop the connector permanently with one large logical message"
AFFECTED = "other tools in this database that call the function will then need their own grant"


@dataclass(frozen=True, slots=True)
class LiveMessageRights:
    """Describes who may currently execute the PostgreSQL function `pg_logical_emit_message`.

    `public` is True if PUBLIC has the EXECUTE privilege. `ours` is True if the connected role may
    grant and revoke that privilege.
    """

    public: bool
    ours: bool
    lacking: list[str]  # roles that need the right but have it only through PUBLIC or not at all
    ticking: list[str]  # roles that send ticks now and have the right only through PUBLIC


def needed_roles(definition: Definition, admin: str) -> tuple[str, ...]:
    """List the PostgreSQL roles that need the right to write logical messages to the WAL.

    - The administrator, `admin`.
    - The roles that send periodic messages to keep an idle replication slot advancing.
    - The connector's role, if the connector sends its own heartbeat messages.
    """
    tickers = definition.watch.roles or definition.outbox.writers
    own = () if definition.watch.ticker is not None else (definition.postgres.connector.user,)
    return tuple(dict.fromkeys((admin, *tickers, *own)))


def read(conn: psycopg.Connection[TupleRow], definition: Definition) -> LiveMessageRights:
    """Read the EXECUTE privileges on `pg_logical_emit_message`. One query, no lock."""
    values = {"roles": list(needed_roles(definition, conn.info.user)), "ticker": slots.TICKER_APPLICATION}
    with conn.cursor(row_factory=class_row(LiveMessageRights)) as cursor:
        found = cursor.execute(statements.get("read_message_rights"), values).fetchone()
    assert found is not None  # a SELECT without FROM
    return found


def plan(live: LiveMessageRights, definition: Definition, rights: Rights) -> ObjectPlan:
    """Plan the grants and revocations of EXECUTE on `pg_logical_emit_message`. Performs no I/O.

    PUBLIC keeps the privilege if revoking it would cut off a role that is currently sending ticks (the
    messages that advance an idle slot).

    On some servers, such as Amazon RDS, the current role cannot change the function's grants. The plan
    then contains only a warning, and `apply` continues.
    """
    public = live.public and definition.postgres.restrict_messages
    unnamed = sorted(set(live.ticking) - set(needed_roles(definition, rights.role)))
    if not public and (live.public or not live.lacking):
        return ObjectPlan(KIND, NAME, State.PRESENT)
    if public and unnamed:
        warning = (
            f"PUBLIC may execute {NAME}, and {', '.join(unnamed)} uses that right to send ticks: add the "
            "role to watch.roles, so that apply can revoke the right from PUBLIC"
        )
        return ObjectPlan(KIND, NAME, State.PRESENT, warnings=(warning,))
    grants = [
        sql.SQL(statements.get("grant_messages", rights.server_major)).format(role=sql.Identifier(role))
        for role in live.lacking
    ]
    revoke = [sql.SQL(statements.get("revoke_messages", rights.server_major)).format()] if public else []
    found = (*grants, *revoke)
    if not live.ours:
        wrong = [f"PUBLIC may execute {NAME}"] if public else []
        wrong += [f"role {role} lacks the right to execute {NAME}" for role in live.lacking]
        warning = (
            f"{', and '.join(wrong)}; {rights.role} cannot change this function's grants, "
            f"but its owner can: {on_one_line(found)}"
        )
        return ObjectPlan(KIND, NAME, State.PRESENT, warnings=(warning,))
    changes = [FieldChange(f"EXECUTE for {role}", "missing", "granted") for role in live.lacking]
    if public:
        changes.append(FieldChange("EXECUTE for PUBLIC", "granted", "revoked"))
    shown = text_of(found)
    if public:
        opt_out = "with postgres.restrict_messages: false, PUBLIC keeps the right"
        shown = f"-- {NAME} {REASON};\n-- {AFFECTED} ({opt_out})\n{shown}"
    return ObjectPlan(
        KIND, NAME, State.DIFFERENT, changes=tuple(changes), statement=shown, sql=found, why=REASON * public
    )


def findings(live: LiveMessageRights) -> Iterator[Finding]:
    """Yield a warning for `doctor` if PUBLIC is allowed to execute `pg_logical_emit_message`. Pure."""
    if live.public:
        yield Finding(
            "messages-public",
            Severity.WARNING,
            f"PUBLIC may execute {NAME}, which {REASON}",
            NextStep(
                "remove postgres.restrict_messages: false if it is set, and run outboxctl apply as the "
                f"owner of the function (a superuser); {AFFECTED}"
            ),
            "measured on Debezium 3.7.0.Final",
        )

"""Plan the connector's role and privileges, and the INSERT grants for roles that write to the outbox.

The connector's role needs LOGIN and REPLICATION, CONNECT on the database, USAGE on the schema and SELECT on
the outbox. Any additional privileges are not revoked; `role_reach` reports them.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import secrets
import stringprep
import unicodedata
from collections.abc import Iterator
from dataclasses import dataclass

from psycopg import sql

from outbox_connectors.definition import Definition
from outbox_connectors.shared.text.masking import Secret
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline import sql as statements
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.plan import (
    ChangeKind,
    FieldChange,
    ObjectPlan,
    State,
    blocked,
    not_permitted,
    on_one_line,
    quoted,
    text_of,
)
from outbox_pipeline.servers.postgres import catalog, read_rows
from outbox_pipeline.servers.postgres.catalog import Rights

KIND = "role"
GRANTS = "grants"
SCRAM_ITERATIONS = 4096  # PostgreSQL's own default
SALT_BYTES = 16

_PROHIBITED = (
    stringprep.in_table_c12,
    stringprep.in_table_c21_c22,
    stringprep.in_table_c3,
    stringprep.in_table_c4,
    stringprep.in_table_c5,
    stringprep.in_table_c6,
    stringprep.in_table_c7,
    stringprep.in_table_c8,
    stringprep.in_table_c9,
    stringprep.in_table_a1,
)


@dataclass(frozen=True, slots=True)
class LiveRole:
    """The attributes of an existing role."""

    login: bool
    replication: bool
    superuser: bool
    createrole: bool
    createdb: bool
    bypassrls: bool
    rds_replication: bool
    ours: bool  # this session's role holds its ADMIN OPTION, as its creator does from PostgreSQL 16 on
    expired: bool | None  # None: its password has no expiry


@dataclass(frozen=True, slots=True)
class LiveGrants:
    """A role's privileges on the outbox table, its schema and its database.

    A privilege is None if the object does not exist yet. The `owns_` fields refer to the current role, which
    issues the grants. A missing schema or table is treated as owned, because the current role will create it.
    """

    connect: bool | None
    usage: bool | None
    select: bool | None
    insert: bool | None
    owns_database: bool
    owns_schema: bool
    owns_table: bool


def read_role(conn: Connection, name: str) -> LiveRole | None:
    """Read a role's attributes; None if it does not exist. One query."""
    return next(iter(read_rows(conn, LiveRole, "read_role", name=name)), None)


def read_verifier(conn: Connection, name: str) -> str | None:
    """Return a role's stored password hash, "" if it has no password, or None if it does not exist.

    Requires a superuser connection.
    """
    row = conn.execute(statements.get("read_password_verifier"), {"name": name}).fetchone()
    return None if row is None else row[0] or ""


def read_grants(conn: Connection, role: str, definition: Definition) -> LiveGrants | None:
    """Read the privileges of a role on the outbox; None if the role does not exist. One query."""
    table = definition.outbox.table
    rows = read_rows(conn, LiveGrants, "read_grants", role=role, schema=table.schema, table=table.name)
    return rows[0] if rows else None


def read_and_plan_role(conn: Connection, definition: Definition) -> ObjectPlan:
    """Read the connector's role, and plan the changes that it needs."""
    rights = catalog.read_rights(conn, definition.outbox.table.schema)
    user = definition.postgres.connector.user
    stored = read_verifier(conn, user) if rights.superuser else None
    return plan_role(read_role(conn, user), stored, definition, rights)


def plan_role(
    live: LiveRole | None, stored: str | None, definition: Definition, rights: Rights
) -> ObjectPlan:
    """Compare the connector's role with the definition and return the plan for it.

    `stored` is the role's password hash on the server, or None if it could not be read. The function is pure,
    except that hashing a new password uses a random salt.
    """
    login = definition.postgres.connector
    role = sql.Identifier(login.user)
    if live is None:
        return _plan_missing_role(definition, rights)

    changes: list[FieldChange] = []
    to_execute: list[sql.Composed] = []
    if not live.login or not (live.replication or live.rds_replication or live.superuser):
        have = [name for name, on in (("LOGIN", live.login), ("REPLICATION", live.replication)) if on]
        changes.append(FieldChange("attributes", " ".join(have) or "none", "LOGIN REPLICATION"))
        text = "grant_rds_replication" if rights.on_rds and live.login else "alter_role_login"
        to_execute.append(statements.compose(text, role=role))

    # The plan's text is made first, so that it does not contain the password's verifier.
    shown = text_of(to_execute)
    if stored is not None and login.role_password and scram_matches(login.role_password, stored) is not True:
        changes.append(
            FieldChange("password", "another" if stored else "none", "role_password", ChangeKind.PASSWORD)
        )
        statement, note = new_password(role, login.role_password, rights)
        to_execute.append(statement)
        shown += note

    warnings = tuple(_warnings(live, login.user))
    if not to_execute:
        return ObjectPlan(KIND, login.user, State.PRESENT, warnings=warnings)

    planned = ObjectPlan(
        KIND,
        login.user,
        State.DIFFERENT,
        changes=tuple(changes),
        statement=shown.strip(),
        sql=tuple(to_execute),
        warnings=warnings,
    )
    if not (rights.superuser or (rights.may_create_replication_role and live.ours)):
        why = f"lacks {changes[0].want}, and {rights.role} may not alter it"
        allow = f"ALTER ROLE {quoted(login.user)} LOGIN REPLICATION"
        if rights.on_rds:
            allow = f"ALTER ROLE {quoted(login.user)} LOGIN; GRANT rds_replication TO {quoted(login.user)}"
        return not_permitted(planned, why, f"{allow}, as {rights.provider.administrator}")
    return planned


def replaces_password(planned: ObjectPlan) -> bool:
    """Return whether the plan for a role replaces its password."""
    return any(change.kind is ChangeKind.PASSWORD for change in planned.changes)


def new_password(role: sql.Identifier, password: Secret, rights: Rights) -> tuple[sql.Composed, str]:
    """Return the statement that sets a role's password, and the line that a plan shows in its place."""
    statement = statements.compose("alter_role_password", role=role, password=_as_sent(password, rights))
    form = "in plain text, over TLS" if _sends_plain_text(rights) else "as a SCRAM-SHA-256 verifier"
    return statement, f"\n-- apply sets the password of {role.as_string(None)}, {form}"


def refuse_unencrypted(name: str, rights: Rights) -> ObjectPlan | None:
    """Return a blocked plan for a missing role if its password can be sent neither hashed nor encrypted."""
    if rights.provider.takes_hashed_passwords or rights.uses_tls:
        return None
    why = f"does not exist. {rights.provider.name} takes only a plain password, and this session has no TLS"
    return blocked(KIND, name, why, "add sslmode=verify-full to postgres.admin")


def _sends_plain_text(rights: Rights) -> bool:
    return rights.uses_tls and not rights.provider.takes_hashed_passwords


def _as_sent(password: Secret, rights: Rights) -> str:
    return password.value if _sends_plain_text(rights) else scram_verifier(password)


def _plan_missing_role(definition: Definition, rights: Rights) -> ObjectPlan:
    login = definition.postgres.connector
    role = sql.Identifier(login.user)
    if not login.role_password:
        return blocked(
            KIND,
            login.user,
            "does not exist, and postgres.connector.role_password is empty",
            f"set role_password, or CREATE ROLE {quoted(login.user)} LOGIN REPLICATION with a password",
        )
    if not rights.may_create_replication_role:
        why = f"does not exist, and {rights.role} may not create a role with REPLICATION"
        remedy = (
            f"run as a superuser: CREATE ROLE {quoted(login.user)} LOGIN REPLICATION, and give it a password"
        )
        if not rights.provider.has_superuser:
            remedy = f"run apply as {rights.provider.administrator} that has CREATEROLE"
        elif rights.server_major >= 16 and not rights.only_monitors:
            remedy += f"; or ALTER ROLE {quoted(rights.role)} CREATEROLE REPLICATION"
        return not_permitted(ObjectPlan(KIND, login.user, State.MISSING), why, remedy)

    if refusal := refuse_unencrypted(login.user, rights):
        return refusal

    create = "create_role_on_rds" if rights.on_rds else "create_role"
    without_password = (
        "create_role_on_rds_without_password" if rights.on_rds else "create_role_without_password"
    )
    grants = [statements.compose("grant_rds_replication", role=role)] if rights.on_rds else []
    shown = text_of([statements.compose(without_password, role=role), *grants])
    to_execute = (
        statements.compose(create, role=role, password=_as_sent(login.role_password, rights)),
        *grants,
    )
    return ObjectPlan(KIND, login.user, State.MISSING, statement=shown, sql=to_execute)


def _warnings(live: LiveRole, user: str) -> Iterator[str]:
    more = {
        "SUPERUSER": live.superuser,
        "CREATEROLE": live.createrole,
        "CREATEDB": live.createdb,
        "BYPASSRLS": live.bypassrls,
    }
    names = [name for name, on in more.items() if on]
    if names:
        yield f"{user} has {', '.join(names)}, which the connector does not need"
    if live.expired:
        yield f"the password of {user} has expired (VALID UNTIL): the connector cannot log in"


def plan_connector_grants(conn: Connection, definition: Definition) -> ObjectPlan:
    """Plan the grants that the connector needs to read the outbox."""
    user = definition.postgres.connector.user
    return _plan_grants(conn, definition, user, read_grants(conn, user, definition), "SELECT")


def plan_writer_grants(writer: str, conn: Connection, definition: Definition) -> ObjectPlan:
    """Plan the grants that `writer` needs to insert into the outbox."""
    live = read_grants(conn, writer, definition)
    if live is None:
        return blocked(
            GRANTS,
            writer,
            f"does not exist, and {outboxctl('apply')} does not create application roles",
            f"run CREATE ROLE {quoted(writer)} LOGIN, or remove the role from outbox.writers",
        )
    return _plan_grants(conn, definition, writer, live, "INSERT")


def grant_places(definition: Definition, role: str) -> dict[str, object]:
    """Return the placeholders of the statements that grant or revoke a role's access to the outbox."""
    names = {"role": role, "database": definition.postgres.database, "schema": definition.outbox.table.schema}
    return {place: sql.Identifier(name) for place, name in names.items()} | {"table": definition.outbox.table}


def _plan_grants(
    conn: Connection, definition: Definition, role: str, live: LiveGrants | None, privilege: str
) -> ObjectPlan:
    """Plan the grants that a role needs to use the outbox. `privilege` is SELECT or INSERT.

    If `live` is None, the role does not exist yet. All three grants are then planned, without checking that
    the current role may make them.
    """
    table, database = definition.outbox.table, definition.postgres.database
    rights = catalog.read_rights(conn, table.schema)
    names = grant_places(definition, role)
    on_table = {"SELECT": "grant_select", "INSERT": "grant_insert"}[privilege]

    # (description, field of LiveGrants, statement, field that permits granting)
    wanted = (
        (f"CONNECT on {database}", "connect", "grant_connect", "owns_database"),
        (f"USAGE on schema {table.schema}", "usage", "grant_usage", "owns_schema"),
        (f"{privilege} on {table}", privilege.lower(), on_table, "owns_table"),
    )
    missing = [
        (field, statements.compose(name, **names), owner)
        for field, right, name, owner in wanted
        if live is None or getattr(live, right) is not True
    ]
    if not missing:
        return ObjectPlan(GRANTS, role, State.PRESENT)

    changes = tuple(FieldChange(field, "missing", "granted") for field, _, _ in missing)
    to_execute = tuple(statement for _, statement, _ in missing)
    planned = ObjectPlan(GRANTS, role, State.MISSING, changes, text_of(to_execute), sql=to_execute)

    refused = [
        (field, statement)
        for field, statement, owner in missing
        if live is not None and not rights.superuser and not getattr(live, owner)
    ]
    if refused:
        return not_permitted(
            planned,
            f"lacks {', '.join(field for field, _ in refused)}, and {rights.role} may not grant that",
            on_one_line(statement for _, statement in refused),
        )
    return planned


def scram_verifier(password: Secret, *, iterations: int = SCRAM_ITERATIONS, salt: bytes | None = None) -> str:
    """Compute the verifier that PostgreSQL stores for a password.

    A password in `CREATE ROLE … PASSWORD '…'` appears in server logs and in `pg_stat_statements`; a verifier
    does not reveal it. Format: `SCRAM-SHA-256$<iterations>:<salt>$<StoredKey>:<ServerKey>`
    (RFC 5803, RFC 7677; PostgreSQL docs, "Password Authentication").
    """
    salt = secrets.token_bytes(SALT_BYTES) if salt is None else salt
    salted = hashlib.pbkdf2_hmac("sha256", saslprep(password.value).encode(), salt, iterations)
    stored_key = hashlib.sha256(hmac.digest(salted, b"Client Key", "sha256")).digest()
    server_key = hmac.digest(salted, b"Server Key", "sha256")
    parts = (base64.b64encode(raw).decode("ascii") for raw in (salt, stored_key, server_key))
    return "SCRAM-SHA-256${}:{}${}:{}".format(iterations, *parts)


def scram_matches(password: Secret, stored: str) -> bool | None:
    """Return whether a stored verifier belongs to this password; None if it is not a SCRAM verifier."""
    try:
        scheme, parameters, _ = stored.split("$")
        iterations, salt = parameters.split(":")
        if scheme != "SCRAM-SHA-256":
            return None
        expected = scram_verifier(
            password, iterations=int(iterations), salt=base64.b64decode(salt, validate=True)
        )
    except ValueError:
        return None
    return hmac.compare_digest(expected, stored)


def saslprep(text: str) -> str:
    """Normalise a password as SASLprep (RFC 4013) does.

    A password that SASLprep prohibits is returned unchanged, matching PostgreSQL and libpq.
    """
    if text.isascii():
        return text
    mapped = "".join(
        " " if stringprep.in_table_c12(character) else character
        for character in text
        if not stringprep.in_table_b1(character)
    )
    normal = unicodedata.ucd_3_2_0.normalize("NFKC", mapped)
    return normal if normal and _permitted(normal) else text


def _permitted(text: str) -> bool:
    if any(prohibited(character) for character in text for prohibited in _PROHIBITED):
        return False
    right_to_left = [stringprep.in_table_d1(character) for character in text]
    if any(right_to_left):
        return right_to_left[0] and right_to_left[-1] and not any(map(stringprep.in_table_d2, text))
    return True

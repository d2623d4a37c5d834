"""Plan the roles of `watch.roles` and their grants.

A monitoring role can read events and write the watch's state. It cannot write or delete events, and does not
have REPLICATION. Unless `watch.heartbeat_interval` is off, the module `auxiliary` grants it the privileges
to write heartbeats. It can count the dead letters of the watched groups, but cannot read them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, LiteralString

from psycopg import sql

from outbox_connectors.definition import Definition, TableName
from outbox_pipeline import sql as statements
from outbox_pipeline.provision import roles, tables
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.plan import (
    ChangeKind,
    FieldChange,
    ObjectPlan,
    State,
    not_permitted,
    on_one_line,
    text_of,
)
from outbox_pipeline.servers.postgres import auxiliary_tables, catalog, inboxes, live_table, read_rows
from outbox_pipeline.servers.postgres.catalog import Rights

COMMENT: Final = "created by outboxctl apply to run outboxctl watch"  # `destroy` drops only such a role
# The auxiliary tables, by suffix.
_WRITTEN: Final = ("checkpoint", "gap")
_OF_RELAY: Final = ("publisher", "relay", "relay_batch", "dead_letter")
_READ: Final = ("write_off", *_OF_RELAY, "history")
# monitoring_read_role in sql/roles.sql must ask for each of these privileges, or it seems missing.
_TO_WRITE: Final = "SELECT, INSERT, UPDATE"


@dataclass(frozen=True, slots=True)
class LiveWatcher:
    """A monitoring role, which need not exist, and its privileges."""

    exists: bool
    created: bool  # by `apply`
    monitors: bool  # it is a member of pg_monitor
    may_grant_monitor: bool  # the current role has the ADMIN option on pg_monitor
    connects: bool
    uses_schema: bool
    privileges: Mapping[str, Sequence[str]]  # on each table that exists, and on the outbox's sequences
    of_others: Sequence[str]  # the tables and sequences on which the current role cannot grant


def read(conn: Connection, definition: Definition, role: str) -> LiveWatcher:
    """Read a role and its privileges. One query on catalogs.

    For a role that does not exist, the privileges are those of PUBLIC.
    """
    outbox = definition.outbox.table
    names = [outbox.name, *_tables(definition, (*_READ, *_WRITTEN))]
    values = {"role": role, "schema": outbox.schema, "outbox": outbox.name, "tables": names}
    return read_rows(conn, LiveWatcher, "monitoring_read_role", comment=COMMENT, **values)[0]


def plan_role(name: str, conn: Connection, definition: Definition) -> ObjectPlan:
    """Plan to create a missing role. The password of a role that `apply` did not create is left alone."""
    live, rights = read(conn, definition, name), catalog.read_rights(conn, definition.outbox.table.schema)
    role, password = sql.Identifier(name), definition.watch.role_password

    ddl: list[sql.Composed] = []
    if not live.exists:
        ddl.append(sql.SQL("CREATE ROLE {} LOGIN").format(role))
        if not (rights.superuser or rights.createrole):
            why = f"does not exist, and {rights.role} may not create roles"
            missing = ObjectPlan(roles.KIND, name, State.MISSING)
            return not_permitted(missing, why, f"{on_one_line(ddl)}, or remove it from watch.roles")
        if password and (refusal := roles.refuse_unencrypted(name, rights)):
            return refusal
        ddl.append(sql.SQL("COMMENT ON ROLE {} IS {}").format(role, COMMENT))
    shown = text_of(ddl)

    stored = roles.read_verifier(conn, name) if live.created and rights.superuser else None
    if password and (ddl or (stored is not None and roles.scram_matches(password, stored) is not True)):
        statement, note = roles.new_password(role, password, rights)
        ddl.append(statement)
        shown += note

    if not ddl:
        return ObjectPlan(roles.KIND, name, State.PRESENT)
    changes = (
        FieldChange("password", "another" if stored else "none", "watch.role_password", ChangeKind.PASSWORD),
    )
    planned = ObjectPlan(roles.KIND, name, State.MISSING, statement=shown.strip(), sql=tuple(ddl))
    return replace(planned, state=State.DIFFERENT, changes=changes) if live.exists else planned


def plan_grants(name: str, conn: Connection, definition: Definition, *, relayed: bool = False) -> ObjectPlan:
    """Plan a role's grants. A grant that the current role cannot make only causes a warning.

    `relayed` means that earlier steps create the relay's tables.
    """
    rights = catalog.read_rights(conn, definition.outbox.table.schema)
    live = read(conn, definition, name)
    needed = [
        *_lacking(live, _planned(conn, live, definition, relayed), definition, rights),
        *_lacking_on_inboxes(inboxes.find(conn, name) if definition.watch.groups else [], definition),
    ]
    lacking = [
        (what, sql.SQL("GRANT {} TO {}").format(grant, sql.Identifier(name)), allowed or rights.superuser)
        for what, grant, allowed in needed
    ]

    warnings = tuple(
        f"{name} lacks {what}, and {rights.role} may not grant that: {on_one_line([grant])}"
        for what, grant, allowed in lacking
        if not allowed
    )

    grants = tuple(grant for _, grant, allowed in lacking if allowed)
    changes = tuple(FieldChange(what, "missing", "granted") for what, _, allowed in lacking if allowed)
    state = State.MISSING if grants else State.PRESENT
    return ObjectPlan(roles.GRANTS, name, state, changes, text_of(grants), warnings=warnings, sql=grants)


def grants_on_new_tables(
    outbox: TableName, suffixes: Sequence[str], role_names: Sequence[str]
) -> Iterator[sql.Composed]:
    """Yield the grants on auxiliary tables that are created after the step of `plan_grants`."""
    for suffix in suffixes:
        privileges = sql.SQL(_TO_WRITE if suffix in _WRITTEN else "SELECT")
        table = sql.Identifier(outbox.schema, auxiliary_tables.name(outbox, suffix).name)
        for role in role_names:
            yield sql.SQL("GRANT {} ON {} TO {}").format(privileges, table, sql.Identifier(role))


def _lacking(
    live: LiveWatcher, planned: Sequence[str], definition: Definition, rights: Rights
) -> Iterator[tuple[str, sql.Composable, bool]]:
    """Yield (description, SQL, whether the current role may grant it) for each missing privilege."""
    schema, database = definition.outbox.table.schema, definition.postgres.database
    if not live.monitors:
        allowed = live.may_grant_monitor or (rights.createrole and rights.server_major < 16)
        yield "pg_monitor", sql.SQL("pg_monitor"), allowed
    if not live.connects:
        grant = sql.SQL("CONNECT ON DATABASE {}").format(sql.Identifier(database))
        yield f"CONNECT on {database}", grant, rights.owns_database
    if not live.uses_schema:
        grant = sql.SQL("USAGE ON SCHEMA {}").format(sql.Identifier(schema))
        yield f"USAGE on schema {schema}", grant, rights.owns_schema or not rights.schema_exists

    written = _tables(definition, _WRITTEN)
    for table, have in (dict.fromkeys(planned, ()) | dict(live.privileges)).items():
        wanted: LiteralString = _TO_WRITE if table in written else "SELECT"
        if not set(wanted.split(", ")) <= set(have):
            grant = sql.SQL(wanted + " ON {}").format(sql.Identifier(schema, table))
            yield f"{wanted} on {schema}.{table}", grant, table not in live.of_others


def _lacking_on_inboxes(
    found: Sequence[inboxes.InboxAccess], definition: Definition
) -> Iterator[tuple[str, sql.Composable, bool]]:
    """Like `_lacking`, but for the privileges that are needed to count dead letters and read positions."""
    schemas = {inbox.schema: inbox.owns_schema for inbox in found if not inbox.uses_schema}
    schemas.pop(definition.outbox.table.schema, None)
    for schema, is_owned in schemas.items():
        grant = sql.SQL("USAGE ON SCHEMA {}").format(sql.Identifier(schema))
        yield f"USAGE on schema {schema}", grant, is_owned

    for inbox in found:
        lacking = {} if inbox.may_count else inbox.counted_columns
        lacking |= {} if inbox.may_read_progress else inbox.progress_columns
        for table, columns in lacking.items():
            names = sql.SQL(", ").join(map(sql.Identifier, columns))
            grant = sql.SQL("SELECT ({}) ON {}").format(names, sql.Identifier(table.schema, table.name))
            yield f"SELECT ({', '.join(columns)}) on {table}", grant, inbox.owns_tables


def _planned(conn: Connection, live: LiveWatcher, definition: Definition, relayed: bool) -> list[str]:
    """List the objects that earlier steps create, so that `plan --sql` includes their grants too."""
    outbox = definition.outbox.table.name
    new = [] if outbox in live.privileges else [outbox, f"{outbox}_position_seq"]
    if tables.adds_position(live_table.read(conn, definition.outbox.table), definition.outbox):
        new.append(f"{outbox}_position_seq")
    if definition.ownership.our_connector:
        new += _tables(definition, ("checkpoint", "write_off"))
    if relayed and f"{outbox}_relay" not in live.privileges:
        new += _tables(definition, _OF_RELAY)
    if relayed and definition.keeps_history:
        new += _tables(definition, ("history",))
    return new


def _tables(definition: Definition, suffixes: Sequence[str]) -> list[str]:
    return [auxiliary_tables.name(definition.outbox.table, suffix).name for suffix in suffixes]


def drop_role(conn: Connection, definition: Definition, name: str) -> None:
    """Revoke the privileges that `apply` granted, and drop the role.

    If the role is in use elsewhere, raises psycopg's DependentObjectsStillExist and changes nothing.
    """
    live, schema, role = read(conn, definition, name), definition.outbox.table.schema, sql.Identifier(name)
    objects = [sql.Composed([sql.Identifier(schema, table)]) for table in live.privileges]
    if live.uses_schema:
        objects.append(sql.SQL("SCHEMA {}").format(sql.Identifier(schema)))
    for inbox in inboxes.find(conn, name):
        if inbox.owns_tables:
            read_tables = inbox.counted_columns | inbox.progress_columns
            objects += [sql.Composed([sql.Identifier(one.schema, one.name)]) for one in read_tables]
        if inbox.owns_schema:
            objects.append(sql.SQL("SCHEMA {}").format(sql.Identifier(inbox.schema)))
    objects.append(sql.SQL("DATABASE {}").format(sql.Identifier(definition.postgres.database)))

    with conn.transaction():
        for target in objects:
            conn.execute(statements.compose("monitoring_revoke", object=target, role=role))
        conn.execute(statements.compose("drop_role", role=role))

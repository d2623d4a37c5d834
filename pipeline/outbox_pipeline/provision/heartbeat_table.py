"""Read and plan the heartbeat table: the table itself, its grants and its place in the publications.

The table holds one row for each shard, and no events. It is therefore added to a publication that is already
in use without any risk of loss, and `destroy` always drops it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from psycopg import sql

from outbox_connectors.definition import Definition
from outbox_pipeline import sql as statements
from outbox_pipeline.provision import publications, tables
from outbox_pipeline.provision.publications import LivePublication
from outbox_pipeline.provision.tables import LiveTable
from outbox_pipeline.servers import Connection, admin_rights, auxiliary_tables, wide_publications
from outbox_pipeline.servers.admin_rights import Rights
from outbox_pipeline.servers.plan import FieldChange, ObjectPlan, State, blocked, on_one_line, text_of
from outbox_pipeline.servers.wide_publications import WidePublications

KIND = "heartbeat"
_NAME_BYTES = 63
_COLUMNS = ["id", "shard", "written_at"]
_TO_WRITE = frozenset({"SELECT", "INSERT", "DELETE"})


@dataclass(frozen=True, slots=True)
class LiveHeartbeat:
    """The heartbeat table (None if it does not exist), and who uses it or would receive its rows."""

    table: LiveTable | None
    publications: Mapping[str, LivePublication | None]  # those of the pipeline, by name
    privileges: Mapping[str, Sequence[str]]  # of the roles that need some and exist
    named_by: Sequence[str]  # the publications that list the table
    wide: WidePublications

    @property
    def is_foreign(self) -> bool:
        """Whether somebody else's table has the name."""
        return self.table is not None and [column["name"] for column in self.table.columns] != _COLUMNS


def read(conn: Connection, definition: Definition) -> LiveHeartbeat:
    """Read the heartbeat table and the publications around it. Reads only catalogs."""
    name = definition.heartbeat_table
    roles = [definition.postgres.connector.user, *_tickers(definition)]
    values = {"schema": name.schema, "table": name.name, "roles": roles}
    row = conn.execute(statements.get("heartbeat_read"), values).fetchone()
    assert row is not None  # the statement does not depend on the table
    own = [shard.postgres.publication for shard in definition.shards]
    published = {one: publications.read(conn, one) for one in own}
    wide = wide_publications.read(conn, definition.outbox.table, "heartbeat")
    return LiveHeartbeat(tables.read(conn, name), published, row[0], row[1], wide)


def plan(conn: Connection, definition: Definition) -> ObjectPlan:
    """Plan the table, its grants and its entry in each shard's publication.

    The plan is blocked if the new table would stop another reader of the database, such as a subscription.
    """
    live, rights = read(conn, definition), admin_rights.read(conn, definition.outbox.table.schema)
    name = str(definition.heartbeat_table)
    if len(definition.heartbeat_table.name.encode()) > _NAME_BYTES:
        return blocked(KIND, name, f"is longer than {_NAME_BYTES} bytes", "give the outbox a shorter name")
    if live.is_foreign:
        return blocked(KIND, name, "is a table that apply did not create", "give that table another name")
    create = () if live.table else auxiliary_tables.ddl(definition.outbox.table, "heartbeat")
    needed = [*_grants(live, definition), *_entries(live, definition)]
    found = (*create, *(statement for _, statement in needed))
    if not found:
        return ObjectPlan(KIND, name, State.PRESENT)
    changes = () if create else tuple(change for change, _ in needed)
    if live.wide.harm:
        return replace(blocked(KIND, name, live.wide.harm, wide_publications.REMEDY), guarded=True)
    for own in (shard.postgres.publication for shard in _unpublished(live, definition)):
        if live.wide.is_subscribed(own):
            why = f"would be added to publication {own}, which a subscriber reads too and would stop at"
            return blocked(KIND, name, why, "give the subscriber a publication of its own")
    others = [one for one in live.wide.publications if one not in live.publications] if create else []
    if obstacle := _missing_right(live, definition, rights):
        return blocked(KIND, name, obstacle, on_one_line(found), changes=changes)
    warnings = tuple(
        f"publication {one} will publish {name} too: its readers must ignore that table, or accept its rows"
        for one in others
    )
    state = State.MISSING if create else State.DIFFERENT
    return ObjectPlan(KIND, name, state, changes, text_of(found), warnings=warnings, sql=found)


def drop(conn: Connection, definition: Definition) -> None:
    """Drop the heartbeat table."""
    table = tables.identifier(definition.heartbeat_table)
    conn.execute(sql.SQL(statements.get("heartbeat_drop")).format(table=table))


def _tickers(definition: Definition) -> tuple[str, ...]:
    """List the roles that write to the table, besides its owner."""
    if definition.watch.ticker is not None:
        return definition.watch.roles or definition.outbox.writers
    return (definition.postgres.connector.user,) if definition.ownership.our_connector else ()


def _grants(live: LiveHeartbeat, definition: Definition) -> Iterator[tuple[FieldChange, sql.Composed]]:
    connector, name, tickers = (
        definition.postgres.connector.user,
        definition.heartbeat_table,
        _tickers(definition),
    )
    for role in dict.fromkeys((connector, *tickers)):
        if role not in (connector, *definition.watch.roles, *live.privileges):
            continue  # apply does not create it
        have = set(live.privileges.get(role, ()))
        names = {
            "role": sql.Identifier(role),
            "table": tables.identifier(name),
        }
        want, text = (_TO_WRITE, "heartbeat_grant") if role in tickers else ({"SELECT"}, "grant_select")
        if lacking := sorted(want - have):
            change = FieldChange(f"{', '.join(lacking)} for {role}", "missing", "granted")
            yield change, sql.SQL(statements.get(text)).format(**names)


def _entries(live: LiveHeartbeat, definition: Definition) -> Iterator[tuple[FieldChange, sql.Composed]]:
    for shard in _unpublished(live, definition):
        name, entry = shard.postgres.publication, sql.Composed([tables.identifier(shard.heartbeat_table)])
        if shard.shard is not None:  # a canary then proves that this shard delivers
            entry += sql.SQL(" WHERE (shard = {})").format(sql.Literal(shard.heartbeat_shard))
        add = sql.SQL(statements.get("add_table_to_publication"))
        yield (
            FieldChange(f"entry in publication {name}", "missing", "added"),
            add.format(publication=sql.Identifier(name), table=entry),
        )


def _unpublished(live: LiveHeartbeat, definition: Definition) -> list[Definition]:
    published = {*live.named_by, *live.wide.publications}
    return [shard for shard in definition.shards if shard.postgres.publication not in published]


def _missing_right(live: LiveHeartbeat, definition: Definition, rights: Rights) -> str:
    if live.table is None and rights.schema_exists and not rights.create_in_schema:
        return f"{rights.role} may not create tables in schema {definition.heartbeat_table.schema}"
    if live.table is not None and not live.table.ours:
        return f"belongs to {live.table.owner}, so {rights.role} cannot change it"
    for name in (shard.postgres.publication for shard in _unpublished(live, definition)):
        publication = live.publications[name]
        if publication is not None and not publication.ours:
            return f"{rights.role} cannot add it to publication {name}, which belongs to {publication.owner}"
    return ""

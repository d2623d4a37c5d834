"""Plan the tables beside the outbox: heartbeats, dedup keys, and the reconciliation's checkpoint.

The heartbeat table holds one row for each shard, and no events. It is therefore added to a publication that
is already in use without any risk of loss, and `destroy` always drops it.

The outbox itself cannot remember dedup keys: its daily partitions have no common unique index, and the relay
deletes its rows. Writers get INSERT only, so none can read or remove the keys of another.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Final

from psycopg import sql

from outbox_connectors.definition import Definition, Outbox, TableName
from outbox_pipeline import sql as statements
from outbox_pipeline.handle import Pipeline
from outbox_pipeline.provision import indexes, tables
from outbox_pipeline.provision.tables import LiveTable
from outbox_pipeline.servers import Connection, Say, auxiliary_tables, catalog, wide_publications
from outbox_pipeline.servers.catalog import Publication, Rights
from outbox_pipeline.servers.plan import FieldChange, ObjectPlan, State, blocked, on_one_line, text_of
from outbox_pipeline.servers.wide_publications import WidePublications

HEARTBEAT = "heartbeat"
_NAME_BYTES = 63
_COLUMNS = ["id", "shard", "written_at"]
_TO_WRITE = frozenset({"SELECT", "INSERT", "DELETE"})
DEDUP: Final = "dedup"
KEPT_AT_LEAST: Final = timedelta(days=1)
_DEDUP_COLUMNS: Final = ["key_hash", "written_at"]
_NAME_BYTES2: Final = 63
_PRUNED_AT_ONCE: Final = 5000
CHECKPOINT: Final = "checkpoint"
_TABLES: Final = {
    CHECKPOINT: "only_row",
    "expired": "accounted",
}  # suffix -> a column by which it is recognised


@dataclass(frozen=True, slots=True)
class LiveHeartbeat:
    """The heartbeat table (None if it does not exist), and who uses it or would receive its rows."""

    table: LiveTable | None
    publications: Mapping[str, Publication | None]  # those of the pipeline, by name
    privileges: Mapping[str, Sequence[str]]  # of the roles that need some and exist
    named_by: Sequence[str]  # the publications that list the table
    wide: WidePublications

    @property
    def is_foreign(self) -> bool:
        """Whether somebody else's table has the name."""
        return self.table is not None and [column["name"] for column in self.table.columns] != _COLUMNS


def read_heartbeat(conn: Connection, definition: Definition) -> LiveHeartbeat:
    """Read the heartbeat table and the publications around it. Reads only catalogs."""
    name = definition.heartbeat_table
    roles = [definition.postgres.connector.user, *_tickers(definition)]
    values = {"schema": name.schema, "table": name.name, "roles": roles}
    row = conn.execute(statements.get("heartbeat_read"), values).fetchone()
    assert row is not None  # the statement does not depend on the table
    own = [shard.postgres.publication for shard in definition.shards]
    published = {one: catalog.read_publication(conn, one) for one in own}
    wide = wide_publications.read(conn, definition.outbox.table, "heartbeat")
    return LiveHeartbeat(tables.read(conn, name), published, row[0], row[1], wide)


def plan_heartbeat(conn: Connection, definition: Definition) -> ObjectPlan:
    """Plan the table, its grants and its entry in each shard's publication.

    The plan is blocked if the new table would stop another reader of the database, such as a subscription.
    """
    live, rights = read_heartbeat(conn, definition), catalog.read_rights(conn, definition.outbox.table.schema)
    name = str(definition.heartbeat_table)
    if len(definition.heartbeat_table.name.encode()) > _NAME_BYTES:
        return blocked(
            HEARTBEAT, name, f"is longer than {_NAME_BYTES} bytes", "give the outbox a shorter name"
        )
    if live.is_foreign:
        return blocked(
            HEARTBEAT, name, "is a table that apply did not create", "give that table another name"
        )
    create = () if live.table else auxiliary_tables.ddl(definition.outbox.table, "heartbeat")
    needed = [*_grants(live, definition), *_entries(live, definition)]
    found = (*create, *(statement for _, statement in needed))
    if not found:
        return ObjectPlan(HEARTBEAT, name, State.PRESENT)
    changes = () if create else tuple(change for change, _ in needed)
    if live.wide.harm:
        return replace(blocked(HEARTBEAT, name, live.wide.harm, wide_publications.REMEDY), guarded=True)
    for own in (shard.postgres.publication for shard in _unpublished(live, definition)):
        if live.wide.is_subscribed(own):
            why = f"would be added to publication {own}, which a subscriber reads too and would stop at"
            return blocked(HEARTBEAT, name, why, "give the subscriber a publication of its own")
    others = [one for one in live.wide.publications if one not in live.publications] if create else []
    if obstacle := _missing_right(live, definition, rights):
        return blocked(HEARTBEAT, name, obstacle, on_one_line(found), changes=changes)
    warnings = tuple(
        f"publication {one} will publish {name} too: its readers must ignore that table, or accept its rows"
        for one in others
    )
    state = State.MISSING if create else State.DIFFERENT
    return ObjectPlan(HEARTBEAT, name, state, changes, text_of(found), warnings=warnings, sql=found)


def drop_heartbeat(conn: Connection, definition: Definition) -> None:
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


@dataclass(frozen=True, slots=True)
class LiveDedup:
    """The table of dedup keys (None if it does not exist), and who may use it."""

    table: LiveTable | None
    lacking: Sequence[str]  # the writers without INSERT; the outbox's owner counts as a writer
    may_prune: bool
    harm: str  # what creating the table would do to a subscriber

    @property
    def is_foreign(self) -> bool:
        """Whether somebody else's table has the name."""
        return self.table is not None and [column["name"] for column in self.table.columns] != _DEDUP_COLUMNS


def wants_dedup(definition: Definition) -> bool:
    """Return whether the pipeline has the table. An adopted one gets it once it names its writers."""
    ownership = definition.ownership
    return bool(definition.outbox.writers) or (ownership.our_table and ownership.our_connector)


def _read_dedup(conn: Connection, outbox: Outbox) -> LiveDedup:
    """Read the table and its privileges. Reads only catalogs."""
    name, events = auxiliary_tables.name(outbox.table, DEDUP), tables.read(conn, outbox.table)
    roles = [*outbox.writers, *([events.owner] if events else [])]
    values = {"schema": name.schema, "table": name.name, "roles": roles}
    row = conn.execute(statements.get("dedup_read"), values).fetchone()
    assert row is not None  # the statement does not depend on the table
    harm = wide_publications.read(conn, outbox.table, DEDUP).harm
    return LiveDedup(tables.read(conn, name), row[0], bool(row[1]), harm)


def plan_dedup(conn: Connection, definition: Definition) -> ObjectPlan:
    """Plan the table and the writers' grants."""
    outbox = definition.outbox
    live, rights = _read_dedup(conn, outbox), catalog.read_rights(conn, outbox.table.schema)
    table = auxiliary_tables.name(outbox.table, DEDUP)
    name = str(table)
    if len(table.name.encode()) > _NAME_BYTES2:
        return blocked(DEDUP, name, f"is longer than {_NAME_BYTES2} bytes", "give the outbox a shorter name")
    if live.is_foreign:
        return blocked(DEDUP, name, "is a table that apply did not create", "give that table another name")
    if live.harm:
        return replace(blocked(DEDUP, name, live.harm, wide_publications.REMEDY), guarded=True)
    create = () if live.table else auxiliary_tables.ddl(outbox.table, DEDUP)
    grant = sql.SQL(statements.get("grant_insert"))
    grants = (grant.format(table=tables.identifier(table), role=sql.Identifier(one)) for one in live.lacking)
    found = (*create, *grants)
    if not found:
        return ObjectPlan(DEDUP, name, State.PRESENT)
    changes = (
        () if create else tuple(FieldChange(f"INSERT for {x}", "missing", "granted") for x in live.lacking)
    )
    if live.table is None and rights.schema_exists and not rights.create_in_schema:
        why = f"{rights.role} may not create tables in schema {table.schema}"
        return blocked(DEDUP, name, why, on_one_line(found))
    if live.table is not None and not live.table.ours:
        why = f"belongs to {live.table.owner}, so {rights.role} cannot change it"
        return blocked(DEDUP, name, why, on_one_line(found), changes=changes)
    state = State.MISSING if create else State.DIFFERENT
    return ObjectPlan(DEDUP, name, state, changes, text_of(found), sql=found)


def prune_dedup(conn: Connection, outbox: Outbox, now: datetime, say: Say) -> None:
    """Delete the keys that are older than `outbox.keep` and KEPT_AT_LEAST, in batches that commit alone.

    Keys are no events, so this asks for no proof of delivery.
    """
    live, name = _read_dedup(conn, outbox), auxiliary_tables.name(outbox.table, DEDUP)
    if live.table is None or live.is_foreign:
        return
    if not live.may_prune:
        say(f"old dedup keys are kept: role {conn.info.user} lacks SELECT or DELETE on {name}")
        return
    delete = sql.SQL(statements.get("dedup_prune")).format(table=tables.identifier(name))
    values = {"before": now - max(outbox.keep, KEPT_AT_LEAST), "rows": _PRUNED_AT_ONCE}
    while conn.execute(delete, values).rowcount == _PRUNED_AT_ONCE:
        pass


@dataclass(frozen=True, slots=True)
class WantedIndex:
    """An index on one column, named like its table with a suffix."""

    table: TableName
    suffix: str
    column: str
    brin: bool

    @property
    def name(self) -> str:
        """The index's name, without the schema."""
        return f"{self.table.name}_{self.suffix}"

    def plan(self, parts: list[indexes.IndexPart]) -> ObjectPlan:
        """Plan the index from what `indexes.read` has found. Pure."""
        return indexes.plan(parts, sql.Identifier(self.column), brin=self.brin)

    def on_new_table(self) -> tuple[sql.Composed, ...]:
        """Return the statements that create the index on an empty table."""
        return self.plan([indexes.of_new_table(self.table, self.name)]).sql


def name(definition: Definition) -> TableName:
    """Return the name of the checkpoint's table."""
    return auxiliary_tables.name(definition.outbox.table, CHECKPOINT)


def plan_checkpoint(conn: Connection, definition: Definition) -> ObjectPlan:
    """Plan the table, and the one in which the watch counts expired records. Reads only catalogs."""
    outbox, table = definition.outbox.table, name(definition)
    missing = []
    for suffix, column in _TABLES.items():
        live = tables.read(conn, found := auxiliary_tables.name(outbox, suffix))
        if live is None:
            missing.append(suffix)
        elif all(one["name"] != column for one in live.columns):
            why = "is a table that apply did not create"
            return blocked(CHECKPOINT, str(found), why, "give that table another name")
    if not missing:
        return ObjectPlan(CHECKPOINT, str(table), State.PRESENT)
    create = tuple(statement for suffix in missing for statement in auxiliary_tables.ddl(outbox, suffix))
    rights = catalog.read_rights(conn, outbox.schema)
    if harm := wide_publications.read(conn, outbox, *missing).harm:
        return ObjectPlan(
            CHECKPOINT, str(table), State.BLOCKED, why=harm, remedy=wide_publications.REMEDY, guarded=True
        )
    if rights.schema_exists and not rights.create_in_schema:
        why = f"{rights.role} may not create tables in schema {outbox.schema}"
        return blocked(CHECKPOINT, str(table), why, on_one_line(create))
    return ObjectPlan(CHECKPOINT, str(table), State.MISSING, statement=text_of(create), sql=create)


def add_checkpoint(pipeline: Pipeline) -> None:
    """Create the table for an adopted connector, whose plan does not list it, or warn if it cannot be."""
    if pipeline.definition.ownership.our_connector:
        return
    planned = plan_checkpoint(pipeline.conn, pipeline.definition)
    if planned.state is State.BLOCKED:
        pipeline.say(f"warning: no checkpoint can be stored in table {planned.name}: {planned.why}")
    for statement in planned.sql:
        pipeline.conn.execute(statement)
    if planned.sql:
        pipeline.say(f"{CHECKPOINT} {planned.name}: created")


def outbox_indexes(outbox: Outbox) -> Iterator[WantedIndex]:
    """Yield the index by which new rows are found, unless the column `position` is somebody else's."""
    if outbox.columns is None or outbox.add_position:
        yield WantedIndex(outbox.table, "position", "position", brin=True)


def history_indexes(outbox: Outbox) -> Iterator[WantedIndex]:
    """Yield the indexes by which the relay's archived rows are found: by position, and by id."""
    history = auxiliary_tables.name(outbox.table, "history")
    for index in outbox_indexes(outbox):
        yield WantedIndex(history, index.suffix, index.column, index.brin)
    yield WantedIndex(history, "id", outbox.column("id"), brin=False)

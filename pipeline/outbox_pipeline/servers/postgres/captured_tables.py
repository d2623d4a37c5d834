"""Determine which ordinary tables a connector captures, based on its filters and its publication."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from itertools import islice
from typing import Any, Final

import psycopg

from outbox_connectors.checks.finding_kinds import EMITS_MESSAGE
from outbox_connectors.connector.config_view import View, passes_filters
from outbox_connectors.connector.heartbeat_query import TableWrite, writes_of
from outbox_connectors.findings import Finding
from outbox_pipeline.servers.postgres import catalog, providers, read_rows
from outbox_pipeline.servers.postgres.positions import publication_of

OF_POSTGIS: Final = ".spatial_ref_sys"  # Debezium never captures it (PostgresConnectorConfig)
HEARTBEAT_QUERY: Final = "heartbeat.action.query"
_SESSION_SETTINGS: Final = ("database.initial.statements", "database.options", "driver.options")
_MOST_WRITES: Final = 10  # each takes a query
_CHOOSE_COLUMNS: Final = ("column.include.list", "column.exclude.list", "snapshot.select.statement.overrides")


@dataclass(frozen=True, slots=True)
class SourceTable:
    """A table in the source database.

    `name` and `root` have the form schema.table. For a partition, `root` is the top-level partitioned table.
    Otherwise it equals `name`.
    """

    oid: int
    name: str
    quoted: str
    root: str
    holds_rows: bool  # False for a partitioned table
    full_identity: bool
    has_identity: bool  # FULL or a usable index; a publication may still reject it
    has_toasted_values: bool
    may_have_rows: bool  # False: by the statistics, no row was ever written
    published: bool
    logged: bool = True
    parent: int | None = None  # the oid of the table of which it is a partition, or from which it inherits
    identity_columns: Sequence[str] = ()  # those of the index that is its replica identity, if any
    primary_key: Sequence[str] = ()  # empty if it is deferrable, and so cannot be a replica identity
    stored_columns: Sequence[str] = ()  # generated columns, from PostgreSQL 18 on
    virtual_columns: Sequence[str] = ()
    # From the statistics, which do not count rejected statements and count nothing on a standby.
    was_updated: bool = False
    was_deleted_from: bool = False
    was_inserted_into: bool = False


@dataclass(frozen=True, slots=True)
class PublicationRules:
    """The properties of a publication that determine which replica identities are valid for its tables.

    `tables` holds the oids of the tables that are included by name, by schema or through FOR ALL TABLES. The
    keys of `column_lists` and `filter_columns` are oids too, written as text.
    """

    name: str
    operations: Sequence[str] = ()  # "update", "delete" or both
    via_root: bool = False
    publishes_stored: bool = False  # publish_generated_columns = stored
    tables: Sequence[int] = ()
    column_lists: Mapping[str, Sequence[str]] = field(default_factory=dict)
    filter_columns: Mapping[str, Sequence[str]] = field(default_factory=dict)  # those that a row filter uses


@dataclass(frozen=True, slots=True)
class CapturedTables:
    """All logged tables of a database, and the connector's publication.

    `publication` is the configured name, whether or not it exists (see `publication_exists`). It is None if
    the plug-in does not use publications. Such a plug-in sends all changes of all tables.
    """

    config: Mapping[str, str]
    tables: tuple[SourceTable, ...]
    publication: str | None
    publication_exists: bool = False
    all_tables: bool = False
    via_root: bool = False
    sends_old_rows: bool = True  # updates or deletes are published
    sends_inserts: bool = True
    unlogged: tuple[SourceTable, ...] = ()  # these write no WAL, so no slot sends their changes
    operations: tuple[str, ...] = ("insert", "update", "delete")  # those that are published
    row_filters: frozenset[str] = frozenset()  # the tables that have one in the publication
    defined_as: catalog.Publication | None = None
    required: frozenset[str] = frozenset()  # tables that are not left out on purpose, see `is_left_out`
    rules: tuple[PublicationRules, ...] = ()  # of every publication that publishes updates or deletes
    on_standby: bool = False

    def is_sent(self, table: SourceTable) -> bool:
        """Return whether the slot sends the table's changes."""
        return table.published or self.publication is None

    def is_wanted(self, table: SourceTable) -> bool:
        """Return whether the table, or its root if `via_root` is set, passes the connector's filters."""
        return passes_filters(self.config, table.root if self.via_root else table.name)

    def is_named(self, table: SourceTable) -> bool:
        """Return whether table.include.list has a literal entry, not a pattern, for the table or its root."""
        names = _without_patterns(self.config.get("table.include.list", ""))
        by_name = {"table.include.list": names}
        return bool(names) and (passes_filters(by_name, table.name) or passes_filters(by_name, table.root))

    def is_left_out(self, table: SourceTable) -> bool:
        """Return whether the table appears to be deliberately omitted from a manually created publication.

        This is a common way to select some tables of a schema. It is an error if the connector lists the
        table by name or the table is in `required`. See `overlooked` for the doubtful cases.
        """
        if self.is_sent(table) or not self.publication_exists:
            return False
        is_hand_made = self.config.get("publication.autocreate.mode", "").strip().lower() != "filtered"
        return is_hand_made and not self.is_named(table) and table.name not in self.required

    @property
    def captured(self) -> list[SourceTable]:
        """The tables whose changes become records. A partitioned table is represented by its partitions."""
        return [
            table
            for table in self.tables
            if table.holds_rows and self.is_sent(table) and self.is_wanted(table)
        ]

    @property
    def left_out(self) -> list[SourceTable]:
        """The tables that an include list matches by pattern or by schema, but the publication leaves out."""
        if not View(self.config).has_include_list:
            return []
        return [
            table
            for table in (*self.tables, *self.unlogged)
            if table.holds_rows and self.is_left_out(table) and not table.name.endswith(OF_POSTGIS)
            if passes_filters(self.config, table.name) or passes_filters(self.config, table.root)
        ]

    @property
    def overlooked(self) -> list[SourceTable]:
        """The tables of `left_out` that have had changes which consumers may be expecting.

        A standby has no statistics, so any table may have had changes. If the connector lists only schemas,
        the publication selects among the tables of each schema that it covers.
        """
        changed = [
            table
            for table in self.left_out
            if self.on_standby or table.was_inserted_into or table.was_updated or table.was_deleted_from
        ]
        if View(self.config).lists_tables:
            return changed
        covered = {table.name.partition(".")[0] for table in self.tables if table.published}
        return [table for table in changed if table.name.partition(".")[0] not in covered]

    @property
    def heartbeat_tables(self) -> list[SourceTable]:
        """The connector's heartbeat tables. Once published, they advance the slot even if filtered out."""
        view = View(self.config)
        return [table for table in self.tables if view.is_heartbeat_table(table.name)]

    @property
    def hides_heartbeat_table(self) -> bool:
        """Whether the heartbeat query may write to an unknown table, such as through a function or a view."""
        view, query = View(self.config), self.config.get(HEARTBEAT_QUERY, "").strip()
        if not query or EMITS_MESSAGE.search(query):
            return False
        return not any(view.is_heartbeat_target(table.name) for table in self.tables)


@lru_cache(maxsize=16)  # a list may have thousands of entries, and is needed for each table
def _without_patterns(include_list: str) -> str:
    entries = View({"table.include.list": include_list}).names("table.include.list")
    return ",".join(entry for entry in entries if "*" not in entry and "+" not in entry)


@dataclass(frozen=True, slots=True)
class SkippedTables:
    """A `doctor` finding about changes that never become records, such as those of an unpublished table.

    `written` lists the affected tables that may have rows. It is empty unless the finding is critical.
    """

    finding: Finding
    written: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class TableAccess:
    """A role's privileges on a table. `privileges` also includes USAGE and CREATE on the table's schema."""

    quoted: str
    schema: str
    privileges: Sequence[str]
    unusable_sequences: Mapping[str, str]  # serial column -> the sequence that supplies its default


@dataclass(frozen=True, slots=True)
class FeatureWrite:
    """A write that the connector performs because of the property `feature`.

    `access` is None if the table does not exist.
    """

    feature: str
    write: TableWrite
    access: TableAccess | None


@dataclass(frozen=True, slots=True)
class ConnectorPrivileges:
    """The privileges of a connector's role. Names are quoted where SQL requires it."""

    role: str
    may_replicate: bool
    unreadable_tables: list[str]
    unusable_schemas: list[str]
    # The tables on which row-level security restricts the role -> whether a policy may let it see some rows.
    row_security: Mapping[str, bool] = field(default_factory=dict)
    denied_message_function: str | None = None  # the signature of pg_logical_emit_message, without EXECUTE
    writes: Sequence[FeatureWrite] = ()
    database: str = ""
    # The time-outs with which the role's sessions start, as written in ALTER ROLE; None: not visible.
    timeouts: Mapping[str, str | None] = field(default_factory=dict)


def read_privileges(
    conn: psycopg.Connection[Any], view: View, tables: list[int]
) -> ConnectorPrivileges | None:
    """Read the privileges of database.user on the tables with these oids. Return None for an unknown role.

    A table is readable if the role has SELECT on every column. If the connector reads only some columns,
    SELECT on any column is enough.
    """
    role = view.get("database.user")
    every_column = not any(view.config.get(key) for key in _CHOOSE_COLUMNS)
    rows = read_rows(
        conn,
        ConnectorPrivileges,
        "read_connector_privileges",
        role=role,
        tables=tables,
        every_column=every_column,
    )
    if not rows:
        return None

    writes = []
    for feature, write in islice(_configured_writes(view), _MOST_WRITES):
        access = read_rows(
            conn, TableAccess, "read_table_access", role=role, schema=write.schema, table=write.table
        )
        writes.append(FeatureWrite(feature, write, access[0] if access else None))

    # The connector can set a time-out for its own sessions.
    own = " ".join(view.config.get(key, "") for key in _SESSION_SETTINGS).lower()
    timeouts = {name: value for name, value in rows[0].timeouts.items() if name not in own}
    return replace(rows[0], writes=tuple(writes), timeouts=timeouts)


def _configured_writes(view: View) -> Iterator[tuple[str, TableWrite]]:
    """Yield the connector's writes to its database, each with the property that enables it."""
    if view.heartbeats:
        yield from ((HEARTBEAT_QUERY, write) for write in writes_of(view.get(HEARTBEAT_QUERY)))

    # An incremental snapshot marks the start and the end of each chunk in the signal table.
    schema, _, table = view.get("signal.data.collection").rpartition(".")
    if table and "read.only" not in view.references and not view.true("read.only"):
        deletes = view.get("incremental.snapshot.watermarking.strategy").lower() == "insert_delete"
        privileges = ("INSERT", "DELETE", "SELECT") if deletes else ("INSERT",)
        yield "signal.data.collection", TableWrite(schema.rpartition(".")[2], table, privileges)


@dataclass(frozen=True, slots=True)
class PublishingRights:
    """The privileges of a connector's role on its publication. `owned_tables` holds oids."""

    may_publish_all: bool
    may_create: bool
    owns_publication: bool
    owned_tables: list[int]


def read_publishing_rights(
    conn: psycopg.Connection[Any], role: str, publication: str | None
) -> PublishingRights | None:
    """Read a role's privileges on a publication, which need not exist. Return None for an unknown role."""
    names = {"role": role, "publication": publication, "admin_role": providers.read(conn).admin_role}
    rows = read_rows(conn, PublishingRights, "read_publishing_rights", **names)
    return rows[0] if rows else None


def read(conn: psycopg.Connection[Any], config: Mapping[str, str]) -> CapturedTables:
    """Read the tables and the publication for a connector's `config`. An empty config matches all tables."""
    name = publication_of(config)
    publication = catalog.read_publication(conn, name)
    all_tables = catalog.read_publication_rows(conn, SourceTable, "read_captured_tables", publication=name)
    tables = tuple(table for table in all_tables if table.logged)
    unlogged = tuple(table for table in all_tables if not table.logged)
    rules = tuple(catalog.read_publication_rows(conn, PublicationRules, "read_publication_rules"))
    on_standby = conn.info.parameter_status("in_hot_standby") == "on"
    if publication is None:
        return CapturedTables(config, tables, name, unlogged=unlogged, rules=rules, on_standby=on_standby)

    old_rows = "update" in publication.operations or "delete" in publication.operations
    inserts = "insert" in publication.operations
    return CapturedTables(
        config,
        tables,
        name,
        publication_exists=True,
        all_tables=publication.all_tables,
        via_root=publication.via_root,
        sends_old_rows=old_rows,
        sends_inserts=inserts,
        unlogged=unlogged,
        defined_as=publication,
        rules=rules,
        on_standby=on_standby,
        operations=tuple(publication.operations),
        row_filters=frozenset(
            f"{entry['schema']}.{entry['name']}" for entry in publication.tables if entry["filter"]
        ),
    )

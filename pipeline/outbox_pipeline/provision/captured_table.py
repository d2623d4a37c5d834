"""Find and describe the tables that a connector is configured to capture, heartbeat tables aside."""

from __future__ import annotations

from collections.abc import Mapping

from outbox_connectors.connector.config_view import CapturedTable, TableColumn, passes_filters
from outbox_connectors.definition import HEARTBEAT_SUFFIX, TableName
from outbox_connectors.shared.text.masking import holds_reference
from outbox_pipeline import sql as statements
from outbox_pipeline.provision import tables
from outbox_pipeline.servers import Connection, catalog
from outbox_pipeline.servers.positions import publication_of


def read(conn: Connection, config: Mapping[str, str]) -> CapturedTable | None:
    """Describe the single table that matches the connector's table.include.list.

    Also returns None if the setting is a ConfigProvider reference, which only the Connect worker can resolve.
    """
    include = config.get("table.include.list", "")
    found = _passing_filters(conn, config) if include.strip() and not holds_reference(include) else []
    return describe(conn, found[0], config) if len(found) == 1 else None


def describe(conn: Connection, table: TableName, config: Mapping[str, str]) -> CapturedTable | None:
    """Return a table's columns, trigger and partitioning details, or None if the table does not exist."""
    live = tables.read(conn, table)
    if live is None:
        return None
    publication = catalog.read_publication(conn, config.get("publication.name") or "dbz_publication")
    return CapturedTable(
        columns=tuple(
            TableColumn(column["name"], column["type"], not column["not_null"], column["default"] or "")
            for column in live.columns
        ),
        has_row_trigger=any(live.row_triggers.values()),
        partitioned=live.kind == "p",
        publishes_via_root=publication is None or publication.via_root,
        partitions=tuple(
            str(name) for name, root, holds_rows in _tables(conn) if holds_rows and name != root == table
        ),
    )


def captured_by(conn: Connection, config: Mapping[str, str]) -> list[TableName]:
    """List the tables that match a connector's filters and belong to its publication.

    A partitioned table is listed instead of its partitions. If the publication does not exist, only the
    filters apply.
    """
    found = _passing_filters(conn, config)
    publication = catalog.read_publication(conn, config.get("publication.name") or "dbz_publication")
    if publication is None or publication.all_tables or publication_of(config) is None:
        return found
    named = {TableName(entry["schema"], entry["name"]) for entry in publication.tables}
    named |= {root for name, root, _ in _tables(conn) if name in named}
    return [table for table in found if table in named or table.schema in publication.schemas]


def _passing_filters(conn: Connection, config: Mapping[str, str]) -> list[TableName]:
    """List the tables that pass the filters, by their own name or that of a published partition."""
    publication = catalog.read_publication(conn, config.get("publication.name") or "dbz_publication")
    via_root = publication is not None and publication.via_root
    published = [(name, root) for name, root, _ in _tables(conn) if name == root or not via_root]
    heartbeats = {TableName(name.schema, name.name + HEARTBEAT_SUFFIX) for name, _ in published}
    found = (root for name, root in published if name not in heartbeats and passes_filters(config, str(name)))
    return list(dict.fromkeys(found))


def _tables(conn: Connection) -> list[tuple[TableName, TableName, bool]]:
    """List each table with its partition root or itself, and whether it holds rows of its own."""
    found = conn.execute(statements.get("list_tables"))
    return [(TableName(*row[:2]), TableName(*row[2:4]), row[4]) for row in found]

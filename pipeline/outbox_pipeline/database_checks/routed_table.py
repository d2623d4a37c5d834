"""Find and describe the outbox table whose rows a connector's Event Router receives."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice
from typing import Final

from outbox_connectors.checks.table_rules import router_columns
from outbox_connectors.connector.config_view import (
    CapturedTable,
    TableColumn,
    View,
    passes_filters,
    understands_filters,
)
from outbox_connectors.connector.table_topics import router_of
from outbox_connectors.definition import HEARTBEAT_SUFFIX, TableName
from outbox_pipeline import sql as statements
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.postgres import captured_tables, catalog, live_table, outbox_shape

_MOST_TABLES: Final = 20  # the most tables to compare with an Event Router


def read(conn: Connection, config: Mapping[str, str]) -> CapturedTable | None:
    """Describe the connector's outbox table.

    The outbox is the only captured table, or else a table that the connector's Event Router applies to.

    Returns None if there is no such table, or if only the worker can identify it. Reads only the catalogs.
    """
    if not understands_filters(config):
        return None

    view = View(config)
    is_listed = bool(view.names("table.include.list"))
    names = _list_passing_filters(conn, config) if is_listed else list_captured_by(conn, config)
    if len(names) == 1:
        return describe(conn, names[0], config)

    names.sort(key=lambda name: "outbox" not in name.name.lower())
    routed = islice((name for name in names if router_of(view, str(name))), _MOST_TABLES)
    mistakes = {}
    for name in routed:
        table = CapturedTable(tuple(outbox_shape.read_columns(conn, name).values()), name=str(name))
        mistakes[name] = len(list(router_columns(view, table)))
    if not mistakes:
        return None

    # The best match is the outbox. Other tables that reach the router are reported separately.
    return describe(conn, min(mistakes, key=mistakes.__getitem__), config)


def describe(conn: Connection, table: TableName, config: Mapping[str, str]) -> CapturedTable | None:
    """Return a table's columns, trigger and partitioning details, or None if the table does not exist."""
    live = live_table.read(conn, table)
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
            str(name) for name, root, holds_rows in _list_tables(conn) if holds_rows and name != root == table
        ),
        name=str(table),
    )


def list_captured_by(conn: Connection, config: Mapping[str, str]) -> list[TableName]:
    """List the tables that match a connector's filters and belong to its publication.

    A partitioned table is listed instead of its partitions. If the publication does not exist, or the plug-in
    does not use publications, only the filters apply.
    """
    wanted = _list_passing_filters(conn, config)
    live = captured_tables.read(conn, config)
    if not live.publication_exists:
        return wanted

    roots = {table.root for table in (*live.tables, *live.unlogged) if table.published}
    return [table for table in wanted if str(table) in roots]


def _list_passing_filters(conn: Connection, config: Mapping[str, str]) -> list[TableName]:
    """List the tables whose name, or the name of a published partition, matches the connector's filters."""
    publication = catalog.read_publication(conn, config.get("publication.name") or "dbz_publication")
    via_root = publication is not None and publication.via_root
    published = [(name, root) for name, root, _ in _list_tables(conn) if name == root or not via_root]
    heartbeats = {TableName(name.schema, name.name + HEARTBEAT_SUFFIX) for name, _ in published}
    roots = (root for name, root in published if name not in heartbeats and passes_filters(config, str(name)))
    return list(dict.fromkeys(roots))


def _list_tables(conn: Connection) -> list[tuple[TableName, TableName, bool]]:
    """Return (table, partition root, holds_rows) tuples. An ordinary table is its own root."""
    rows = conn.execute(statements.get("list_tables"))
    return [(TableName(*row[:2]), TableName(*row[2:4]), row[4]) for row in rows]

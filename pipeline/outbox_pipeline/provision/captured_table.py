"""The live table that a connector captures, according to the connector's configuration."""

from __future__ import annotations

from collections.abc import Mapping

import psycopg
from psycopg.rows import TupleRow

from outbox_connectors.config_view import CapturedTable, TableColumn
from outbox_connectors.definition import TableName
from outbox_connectors.java_patterns import matches
from outbox_connectors.masking import holds_reference
from outbox_pipeline import sql as statements
from outbox_pipeline.provision import publications, tables


def read(conn: psycopg.Connection[TupleRow], config: Mapping[str, str]) -> CapturedTable | None:
    """Read the one table that the configuration's table.include.list matches.

    None if the list matches no table or several, or if it is a reference, whose value only the Connect worker
    can read. Reads catalogs only.
    """
    found = _matching_tables(conn, config.get("table.include.list", ""))
    live = tables.read(conn, found[0]) if len(found) == 1 else None
    if live is None:
        return None
    publication = publications.read(conn, config.get("publication.name") or "dbz_publication")
    return CapturedTable(
        columns=tuple(
            TableColumn(column["name"], column["type"], not column["not_null"], column["default"] or "")
            for column in live.columns
        ),
        has_row_trigger=any(live.row_triggers.values()),
        partitioned=live.kind == "p",
        publishes_via_root=publication is None or publication.via_root,
    )


def _matching_tables(conn: psycopg.Connection[TupleRow], include: str) -> list[TableName]:
    """Find the tables that match; each entry has to match the whole name, in any case (Debezium docs)."""
    patterns = [entry.strip() for entry in include.split(",") if entry.strip()]
    if holds_reference(include) or not patterns:
        return []
    names = [TableName(schema, name) for schema, name in conn.execute(statements.get("list_tables"))]
    return [name for name in names if any(matches(f"(?i){entry}", str(name)) for entry in patterns)]

"""Connectors and their databases, as the checks see them. No server is needed."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from outbox_connectors.connector.config_view import View
from outbox_pipeline.database_checks import connector_checks
from outbox_pipeline.database_checks.database_checks import ConnectorState, SourceDatabase
from outbox_pipeline.database_checks.server import LiveServer
from outbox_pipeline.servers.postgres.captured_tables import (
    CapturedTables,
    ConnectorPrivileges,
    PublishingRights,
    SourceTable,
)
from outbox_pipeline.servers.postgres.catalog import Slot
from support.watch_samples import NAMES, SLOT

MODE = "publication.autocreate.mode"
CONFIG = {
    "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
    "plugin.name": "pgoutput",
    "database.user": "cdc",
    "slot.name": SLOT.name,
    "topic.prefix": "shop",
    "table.include.list": "public.orders",
}
NEW = ConnectorState(is_new=True, has_offset=False)
LIVE = ConnectorState(has_offset=True)
UNUSED_SLOT = replace(SLOT, sender=None)
PRIVILEGED = ConnectorPrivileges("cdc", True, [], [])
OWNER = PublishingRights(may_publish_all=True, may_create=True, owns_publication=True, owned_tables=[1, 2])

ORDERS = SourceTable(
    oid=1,
    name="public.orders",
    quoted="public.orders",
    root="public.orders",
    holds_rows=True,
    full_identity=False,
    has_identity=True,
    has_toasted_values=False,
    may_have_rows=True,
    published=True,
)
KEYLESS = replace(
    ORDERS, oid=2, name="public.tags", quoted="public.tags", root="public.tags", has_identity=False
)


def database(
    *tables: SourceTable,
    properties: dict[str, str] | None = None,
    slot: Slot | None = None,
    publication_exists: bool = True,
    settings: dict[str, str] | None = None,
    **fields: Any,
) -> SourceDatabase:
    """Return a database with the table `orders`, in which a new connector works unless something is given."""
    config = CONFIG | (properties or {})
    values = {"wal_level": "logical", "max_replication_slots": "10", "max_wal_senders": "10"} | (
        settings or {}
    )
    server = LiveServer(
        in_recovery=False,
        settings={name: {"value": value} for name, value in values.items()},
        senders=0,
        major=18,
        slots=[slot] if slot else [],
    )

    members = tuple(
        replace(table, published=table.published and publication_exists) for table in tables or [ORDERS]
    )
    publication = config.get("publication.name", "dbz_publication")
    captured = CapturedTables(config, members, publication, publication_exists=publication_exists)
    return replace(
        SourceDatabase(NAMES.database, View(config), server, captured, PRIVILEGED, OWNER), **fields
    )


def check(source: SourceDatabase, state: ConnectorState) -> connector_checks.ConnectorFindings:
    return connector_checks.run(source.view.config, source, state)

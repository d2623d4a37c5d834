"""Alembic operations for the outbox and inbox tables, and a filter that hides the tables from autogenerate.

The operations create and upgrade the tables. They work with every PostgreSQL driver and in offline mode
(`alembic upgrade --sql`). There is no `downgrade`, because dropping the tables would lose undelivered events
and the ids of handled events.

On SQLite the operations do nothing, so that tests can still run the application's migrations.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import sqlalchemy
from alembic import op

from outbox_connectors.definition_file import loading
from outbox_connectors.errors import UsageError
from outbox_consumers import inbox_script
from outbox_consumers.inbox.claims import DEFAULT_TABLE
from outbox_pipeline.frameworks import ddl

NameFilter = Callable[[str | None, str, Mapping[Any, str | None]], bool]


def create_outbox(definition: str | os.PathLike[str] = "outbox.yaml") -> None:
    """Create the outbox and its related tables from the definition file, if they are missing.

    Raises DefinitionError if the file cannot be read, and UsageError if the database is neither PostgreSQL
    nor SQLite.
    """
    _execute(ddl.outbox_script(loading.load(Path(definition), os.environ)))


def create_inbox(table: str = DEFAULT_TABLE, *, webhooks: bool = False) -> None:
    """Create any missing tables for Consumer and DurableInbox, and optionally for Webhooks.

    Raises UsageError if the database is neither PostgreSQL nor SQLite.
    """
    _execute(inbox_script(table, webhooks=webhooks))


def name_filter(outbox: str | None = "outbox", inbox: str | None = DEFAULT_TABLE) -> NameFilter:
    """Return a filter that hides the outbox and inbox tables and their partitions from autogenerate.

    Pass the filter to `context.configure` as `include_name`. `outbox` and `inbox` are table names, written as
    `table` or `schema.table`. Pass None if the database does not have that table.
    """
    ours = [(outbox, ddl.outbox_names), (inbox, ddl.inbox_names)]
    patterns = [(name.rpartition(".")[0], names(name.rpartition(".")[2])) for name, names in ours if name]

    def include(name: str | None, kind: str, parents: Mapping[Any, str | None]) -> bool:
        return kind != "table" or not any(
            parents.get("schema_name") in (None, schema)
            and pattern.fullmatch(name or "")  # None: the default
            for schema, pattern in patterns
        )

    return include


#: The `name_filter` for `outbox` and `inbox` in the default schema.
include_name: NameFilter = name_filter()


def _execute(script: str) -> None:
    dialect = op.get_context().dialect.name
    if dialect == "sqlite":
        return
    if dialect != "postgresql":
        raise UsageError(
            f"outbox and inbox need PostgreSQL, not {dialect}", remedy="migrate a PostgreSQL database"
        )
    op.execute(sqlalchemy.text(script.replace(":", r"\:")))  # text() treats :name as a parameter

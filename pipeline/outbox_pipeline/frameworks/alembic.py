"""Alembic: operations that create and upgrade our tables, and a filter that keeps autogenerate off them.

The operations work with every PostgreSQL driver and offline (`alembic upgrade --sql`). They have no
counterpart for `downgrade`: the tables hold events that may be undelivered, and the ids of handled ones.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import sqlalchemy
from alembic import op

from outbox_connectors import loading
from outbox_connectors.errors import UsageError
from outbox_consumers.inbox.claims import DEFAULT_TABLE
from outbox_pipeline.frameworks import ddl

ObjectFilter = Callable[[object, str | None, str, bool, object], bool]


def create_outbox(definition: str | os.PathLike[str] = "outbox.yaml") -> None:
    """Create what is missing of the outbox that the definition file describes, and of the tables beside it.

    Raises DefinitionError if the file cannot be read, and UsageError on another database than PostgreSQL.
    """
    _execute(ddl.outbox_script(loading.load(Path(definition), os.environ)))


def create_inbox(table: str = DEFAULT_TABLE, *, webhooks: bool = False) -> None:
    """Create what is missing of the tables of Consumer and DurableInbox, and optionally of Webhooks.

    Raises UsageError on another database than PostgreSQL.
    """
    _execute(ddl.inbox_script(table, webhooks=webhooks))


def object_filter(outbox: str = "outbox", inbox: str = DEFAULT_TABLE) -> ObjectFilter:
    """Return an `include_object` for `context.configure`, for an outbox and an inbox of these names.

    It hides our tables and their partitions, unless the application has a model for one.
    """
    ours = ddl.name_pattern(outbox, inbox)

    def include(_: object, name: str | None, kind: str, reflected: bool, model: object) -> bool:
        return not (kind == "table" and reflected and model is None and ours.fullmatch(name or ""))

    return include


#: The `object_filter` for the default names, `outbox` and `inbox`.
include_object: ObjectFilter = object_filter()


def _execute(script: str) -> None:
    dialect = op.get_context().dialect.name
    if dialect != "postgresql":
        raise UsageError(
            f"outbox and inbox need PostgreSQL, not {dialect}", remedy="migrate a PostgreSQL database"
        )
    op.execute(sqlalchemy.text(script.replace(":", r"\:")))  # text() takes :name for a parameter

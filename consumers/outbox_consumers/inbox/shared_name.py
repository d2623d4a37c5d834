"""Detect that `claim` is called with the name of a `Consumer`.

If a handler passes its events to a task that claims them under the same name, every event is a duplicate for
the task, and its work is never done.
"""

from __future__ import annotations

from outbox_connectors.shared.clients.drivers import Steps
from outbox_connectors.shared.clients.table_schemas import with_schema
from outbox_consumers import sql
from outbox_consumers.errors import UsageError


def has_handlers(consumer: str, table: str) -> Steps[bool]:
    """Return whether the inbox lists handlers for a name, or False if this role cannot read that.

    The catalog is queried first, so that a missing table or privilege does not abort the transaction.
    """
    statements = sql.of(table)
    group_table = sql.tables(with_schema(table))["group"].as_string(None)
    if not (yield statements["may_find_handlers"], {"table": group_table}):
        return False
    return bool((yield statements["find_handlers"], {"consumer": consumer}))


def shared_name_error(consumer: str) -> UsageError:
    """Return the error for a duplicate under the name of a consumer with handlers."""
    return UsageError(
        f"claim() met a duplicate under the name {consumer!r}, which belongs to a Consumer with handlers. "
        "If that Consumer hands its events to this code, the work would never be done",
        remedy="pass a separate name. If the Consumer is replacing this code, pass shared_name=True",
    )

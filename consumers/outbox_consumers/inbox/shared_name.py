"""Warn if `claim` is called with the name of a `Consumer`, and skips an id as a duplicate.

If a handler passes its events to a task that claims them under the same name, the task skips every event.
This is only a warning, because an application also shares the name while it migrates from its own loop to
`Consumer`.
"""

from __future__ import annotations

import logging
import math
import os
import time
from typing import Final

from outbox_connectors.shared.clients.drivers import Steps, sqlstate_of
from outbox_connectors.shared.clients.table_schemas import with_schema
from outbox_consumers import sql

log = logging.getLogger("outbox_consumers")

CHECK_INTERVAL_SECONDS: Final = 60.0  # the check is repeated, because the Consumer may start later
# By process id, table and name. The process id keeps a forked worker from inheriting its parent's entries.
_next_check: dict[tuple[int, str, str], float] = {}


def warn_of_shared_name(consumer: str, table: str) -> Steps[None]:
    """Log a warning if a `Consumer` with handlers has this name. Each process warns once per name."""
    key = (os.getpid(), table, consumer)
    now = time.monotonic()
    if now < _next_check.get(key, now):
        return
    _next_check[key] = now + CHECK_INTERVAL_SECONDS

    if (yield from _has_handlers(consumer, table)):
        _next_check[key] = math.inf
        log.warning(
            "claim() skipped an event under the name %r, which belongs to a Consumer with handlers. "
            "If that Consumer hands its events to this code, for example to a Celery task, the work is not "
            "being done: pass a separate name to claim(). "
            "If you are moving from your own loop to Consumer, this is harmless.",
            consumer,
        )


def _has_handlers(consumer: str, table: str) -> Steps[bool]:
    """Return whether the inbox lists handlers for a name, or False if that cannot be read.

    The catalog is queried first, so that a missing table or privilege causes no error in the server's log.
    The savepoint protects the caller's transaction from other errors, and restores its `lock_timeout`.
    """
    statements = sql.of(table)
    group_table = sql.tables(with_schema(table))["group"].as_string(None)
    found = False

    yield "SAVEPOINT outbox_shared_name", {}
    try:
        if (yield statements["prepare_find_handlers"], {"table": group_table}):
            found = bool((yield statements["find_handlers"], {"consumer": consumer}))
    except Exception as error:
        if sqlstate_of(error) is None:
            raise
    yield "ROLLBACK TO SAVEPOINT outbox_shared_name", {}
    yield "RELEASE SAVEPOINT outbox_shared_name", {}
    return found

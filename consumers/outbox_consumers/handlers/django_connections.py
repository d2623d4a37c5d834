"""Treat this thread's Django connections as a request would. Django is not imported here."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import Any


def is_set_up() -> bool:
    """Return whether the application has configured Django and imported its ORM."""
    return "django.db" in sys.modules and bool(sys.modules["django.conf"].settings.configured)


def of_this_thread() -> list[Any]:
    """Return the connections that this thread has used, if Django is set up."""
    if not is_set_up():
        return []
    return list(sys.modules["django.db"].connections.all(initialized_only=True))


def reset_queries() -> None:
    """Empty the query log, as the start of a request would.

    In a test, which has an open transaction, the log is kept for `assertNumQueries`.
    """
    connections = of_this_thread()
    if connections and not any(connection.in_atomic_block for connection in connections):
        sys.modules["django.db"].reset_queries()


def release() -> None:
    """Close broken or pooled connections, as Django does at the end of a request.

    The next statement on such a database, for example a replica, then gets a new connection.
    """
    for connection in of_this_thread():
        if connection.connection is None or connection.in_atomic_block:
            continue
        closed = getattr(connection.connection, "closed", False)
        lost = closed or (connection.errors_occurred and not connection.is_usable())
        connection.errors_occurred = False
        if lost or connection.settings_dict["OPTIONS"].get("pool"):
            with suppress(sys.modules["django.db"].Error):
                connection.close()

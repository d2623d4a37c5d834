"""Track the connections that this library has put into libpq's pipeline mode.

In pipeline mode, libpq reports a statement as active as soon as it is queued. A handler may queue a statement
and then do something else for a long time, so such a connection is not necessarily waiting for the server.
This library sends its pipelines immediately, so the check for unresponsive connections must distinguish them
from a handler's pipelines.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from psycopg import pq

_connections: set[pq.abc.PGconn] = set()


@contextmanager
def own_pipeline(pgconn: pq.abc.PGconn) -> Iterator[None]:
    """Mark a block that sends its statements and waits for their results, with no other work in between."""
    _connections.add(pgconn)
    try:
        yield
    finally:
        _connections.discard(pgconn)


def is_in_own_pipeline(pgconn: pq.abc.PGconn) -> bool:
    """Return whether any thread is in an `own_pipeline` block for this connection."""
    return pgconn in _connections

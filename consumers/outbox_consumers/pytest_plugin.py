"""Fixtures that pytest loads automatically; `-p no:outbox_consumers.pytest_plugin` turns them off.

outbox_dsn          your test database's connection string; override it, or set the PG* variables
outbox_connection   a connection with the inbox tables; rolled back at the end
outbox_event        makes events with new ids: `outbox_event("OrderPlaced", {"total": 5}, key="42")`

pytest loads this module for every test suite in the environment, so the fixtures import their dependencies
lazily.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    import psycopg

    from outbox_consumers.event import Event


@pytest.fixture
def outbox_dsn() -> str:
    """The connection string of the test database; empty means libpq's PG* environment variables."""
    return ""


@pytest.fixture
def outbox_connection(outbox_dsn: str) -> Iterator[psycopg.Connection[Any]]:
    """Provide a test with a psycopg connection whose transaction is never committed.

    A missing inbox is created in that transaction. An existing inbox is neither changed nor locked.
    """
    from outbox_consumers import testing
    from outbox_consumers.handlers.database import find_qualified_name
    from outbox_consumers.inbox import schema

    with testing.connection(outbox_dsn) as conn:
        if find_qualified_name(conn, "inbox") == "inbox":  # no schema has it
            schema.apply(conn, schema.steps())
        yield conn


@pytest.fixture
def outbox_event() -> Callable[..., Event]:
    """A factory of events, each with a new id."""
    from uuid_utils.compat import uuid7

    from outbox_consumers.event import Event

    def make(type: Any, data: Any = None, **fields: Any) -> Event:
        return Event(type, data, **{"id": uuid7(), **fields})

    return make

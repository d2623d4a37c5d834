"""The asyncpg adapter. Our statements are prepared and cached like any others on the connection."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import asyncpg

from outbox_connectors.shared.postgres.drivers.protocol import Rows, Values, closed, numbered


@dataclass
class AsyncpgAdapter:
    """The transaction of an asyncpg connection, which may belong to a pool."""

    connection: asyncpg.Connection[Any]

    @property
    def autocommit(self) -> bool:
        return not self.connection.is_in_transaction()

    @property
    def server_encoding(self) -> str:
        return str(self.connection.get_settings().server_encoding)

    async def execute(self, statement: str | bytes, values: Values) -> Rows:
        text, ordered = numbered(statement, values)
        rows = await self.connection.fetch(text, *ordered, record_class=asyncpg.Record)
        return [tuple(row) for row in rows]


async def join_async(held: asyncpg.Connection[Any]) -> AsyncpgAdapter:
    """Adapt a connection."""
    try:
        if not held.is_closed():
            return AsyncpgAdapter(held)
    except asyncpg.InterfaceError:
        pass  # it was given back to its pool
    raise closed()

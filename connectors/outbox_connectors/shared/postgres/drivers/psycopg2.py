"""The psycopg2 adapter. It uses the plain cursor, regardless of the connection's cursor factory."""

from __future__ import annotations

from dataclasses import dataclass

from psycopg2 import extensions

from outbox_connectors.shared.postgres.drivers.protocol import Rows, Values, closed, plain_rows, pyformat


@dataclass
class Psycopg2Adapter:
    """The transaction of a psycopg2 connection."""

    connection: extensions.connection

    @property
    def autocommit(self) -> bool:
        conn = self.connection
        return conn.autocommit and conn.get_transaction_status() == extensions.TRANSACTION_STATUS_IDLE

    @property
    def server_encoding(self) -> str:
        return self.connection.get_parameter_status("server_encoding") or ""

    def execute(self, statement: str | bytes, values: Values) -> Rows:
        with self.connection.cursor(cursor_factory=extensions.cursor) as cursor:
            cursor.execute(*pyformat(statement, values))
            return plain_rows(cursor) if cursor.description else []


def join(held: extensions.connection) -> Psycopg2Adapter:
    """Adapt a connection."""
    if held.closed == 1:  # 2 is a lost connection: it raises psycopg2's error, which callers retry
        raise closed()
    return Psycopg2Adapter(held)

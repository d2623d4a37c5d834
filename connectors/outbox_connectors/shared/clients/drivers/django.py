"""The adapter of Django. Statements go through Django's cursor, so it logs them and raises its own errors."""

from __future__ import annotations

from dataclasses import dataclass

from django.db.backends.base.base import BaseDatabaseWrapper

from outbox_connectors.shared.clients.drivers.protocol import (
    Rows,
    Values,
    plain_rows,
    pyformat,
)


@dataclass
class DjangoAdapter:
    """The transaction of `django.db.connection`, or of one of `django.db.connections`."""

    database: BaseDatabaseWrapper

    @property
    def autocommit(self) -> bool:
        return not self.database.in_atomic_block and self.database.get_autocommit()

    @property
    def server_encoding(self) -> str:
        self.database.ensure_connection()
        return str(self.database.connection.info.parameter_status("server_encoding"))

    def execute(self, statement: str | bytes, values: Values) -> Rows:
        with self.database.cursor() as cursor:
            cursor.execute(*pyformat(statement, values))
            return plain_rows(cursor.fetchall()) if cursor.description else []


def vendor_of(held: BaseDatabaseWrapper) -> str:
    """Return the kind of database, without connecting to it."""
    return held.vendor


def join(held: BaseDatabaseWrapper) -> DjangoAdapter:
    """Adapt a connection. Django has no pending changes to flush."""
    return DjangoAdapter(held)

"""The Django adapter. Statements use Django's cursor, so Django logs them and raises its own errors."""

from __future__ import annotations

import warnings
from dataclasses import dataclass

from django.db import connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from outbox_connectors.errors import MissingAtomicWarning
from outbox_connectors.shared.postgres.drivers.protocol import Rows, Values, plain_rows, pyformat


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


def warn_of_missing_atomic(held: BaseDatabaseWrapper, caller: str) -> None:
    """Issue a MissingAtomicWarning if the only open transaction belongs to a TestCase."""
    if held.settings_dict["AUTOCOMMIT"] and _is_in_block_of_test_case(held):
        warnings.warn(
            f"{caller}: only the test's own transaction is open, so this call would fail in production; "
            "call it inside `with transaction.atomic():`",
            MissingAtomicWarning,
            stacklevel=4,  # above this function, join_transaction and the public function
        )


def _is_in_block_of_test_case(held: BaseDatabaseWrapper) -> bool:
    """Return whether a TestCase has opened the innermost `atomic()` block. Sends no statement.

    A durable block raises RuntimeError inside any other block, except those of a TestCase (Django docs,
    Database transactions).
    """
    # `atomic()` finds its connection by alias, so it cannot reach one that was created by hand.
    if not held.in_atomic_block or held not in connections.all(initialized_only=True):
        return False

    try:
        with transaction.atomic(held.alias, savepoint=False, durable=True):
            return True
    except RuntimeError:
        return False

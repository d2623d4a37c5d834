"""Tie a consumer's progress to one run of one database server.

A failover or a restore can lose commits that the consumer has seen. Either gives the server another start
time, or the table of positions another file. Behind a pooler the connection may stay the same, so every
transaction that finishes an event and every save of a position checks this itself. A mere restart or
VACUUM FULL looks the same, and only makes the consumer read about a second of events again.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

import psycopg
from psycopg.rows import tuple_row
from psycopg.sql import quote

from outbox_connectors.shared.postgres.drivers import sqlstate_of
from outbox_consumers import sql

_NO_SETTING: Final = "the database was restarted or replaced"  # reading a setting with this name fails
_FAILURE: Final = f"pg_catalog.current_setting('{_NO_SETTING}')"


@dataclass(frozen=True, slots=True)
class RunCheck:
    """SQL without parameters that fails on any run except one (see `is_other_run`)."""

    differs: str  # the condition for that

    @property
    def statement(self) -> str:
        return f"SELECT {_FAILURE} WHERE {self.differs}"

    def around(self, text_value: str) -> str:
        """Return an expression with this value. It costs the server half as much as `statement`."""
        return f"CASE WHEN {self.differs} THEN {_FAILURE} ELSE {text_value} END"


class ServerRun:
    """The run on which a consumer is making progress."""

    def __init__(self, table: str) -> None:
        self._present = sql.server_run(table).as_string(None)
        self.adopt("")

    def read(self, conn: psycopg.Connection[Any]) -> str:
        """Return the id of the run that `conn` leads to now."""
        cursor = psycopg.Cursor(conn, row_factory=tuple_row)
        ((run_id,),) = cursor.execute(f"SELECT {self._present}", prepare=False)
        return str(run_id)

    def adopt(self, run_id: str) -> None:
        self.id = run_id
        self.check = RunCheck(f"{self._present} <> {quote(run_id)}")


def is_other_run(error: BaseException) -> bool:
    """Return whether the error comes from a `RunCheck`."""
    return sqlstate_of(error) == psycopg.errors.UndefinedObject.sqlstate and _NO_SETTING in str(error)

"""Find out which session has locked which table. PostgreSQL's lock timeout error does not include this."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

import psycopg
from psycopg.rows import class_row

from outbox_connectors.findings import Finding, NextStep, Severity
from outbox_connectors.shared.text.quantities import some_of
from outbox_pipeline import sql as statements

TABLE_LOCKED: Final = "table_locked"
UNKNOWN_HOLDER: Final = "another session holds a lock"
REMEDY: Final = "wait for that transaction to finish, or cancel it if it is stuck. Then run the command again"
_MOST_SESSIONS: Final = 3


@dataclass(frozen=True, slots=True)
class _ExclusiveLock:
    pid: int | None  # None for a prepared transaction
    client: str
    tables: Sequence[str]
    behind: Sequence[int] | None  # the sessions that it waits for; None if it has the lock

    def __str__(self) -> str:
        who = "a prepared transaction" if self.pid is None else f"pid {self.pid}"
        if self.client:
            who += f" ({self.client})"

        lock = f"an exclusive lock on table {some_of(list(self.tables))}"
        if not self.behind:
            return f"{who} holds {lock}"
        return f"{who} is waiting behind pid {some_of([str(pid) for pid in self.behind])} for {lock}"


def describe(conn: psycopg.Connection[Any]) -> str:
    """Describe the locks that block readers in this database. Needs no privilege, and locks no table."""
    with conn.cursor(row_factory=class_row(_ExclusiveLock)) as cursor:
        locks = cursor.execute(statements.get("read_exclusive_locks")).fetchmany(_MOST_SESSIONS)
    return ", and ".join(map(str, locks)) or UNKNOWN_HOLDER


def finding(description: str) -> Finding:
    """Return the warning that checks were skipped because of the locks in `description`."""
    cause = f"some checks could not run, because {description}"
    return Finding(cause, NextStep(REMEDY), code=TABLE_LOCKED, severity=Severity.WARNING)

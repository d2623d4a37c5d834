"""Run DDL on a table in use without making its writers wait for long.

A statement that waits for a table lock makes every later writer wait behind it (PostgreSQL docs, "Explicit
Locking"). An ALTER TABLE that waits for one open transaction therefore blocks the application. To avoid this,
`run` waits only briefly, rolls back so that writers can proceed, and retries. Use `run` for every statement
whose lock conflicts with INSERT.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeVar

import psycopg
from psycopg import errors, sql
from psycopg.rows import class_row

from outbox_connectors.errors import Failed
from outbox_connectors.shared.postgres import statements

T = TypeVar("T")

# Below PostgreSQL's default deadlock_timeout (1 s), so that a deadlock aborts us, not the application.
WAIT_SECONDS: Final = 0.8
# Above deadlock_timeout, because only such a wait cancels an autovacuum (PostgreSQL, proc.c).
WAIT_FOR_VACUUM_SECONDS: Final = 1.2
FIRST_PAUSE_SECONDS: Final = 1.0
LONGEST_PAUSE_SECONDS: Final = 4.0
PATIENCE_SECONDS = 60.0  # no further attempt begins after this time

_PACKAGE: Final = "outbox_connectors.shared.postgres"
_VACUUM_LOCK: Final = "ShareUpdateExclusiveLock"


class TableBusy(Failed):
    """Other transactions kept a table locked during every attempt. The work was rolled back."""


@dataclass(frozen=True, slots=True)
class _Holder:
    transaction: str  # its virtual transaction id
    mode: str
    pid: int | None  # None for a prepared transaction
    gid: str | None
    user: str
    application: str
    age_seconds: float | None  # None if our role may not see it

    def __str__(self) -> str:
        who = f"pid {self.pid}" if self.gid is None else f"prepared transaction {self.gid!r}"
        age = "" if self.age_seconds is None else f"open for {self.age_seconds:.0f} s"
        details = ", ".join(part for part in (self.user, self.application, age) if part)
        return f"{who} ({details})" if details else who


def run(
    conn: psycopg.Connection[Any],
    tables: Sequence[sql.Identifier],
    work: Callable[[], T],
    *,
    exclusive: bool = False,
    on_progress: Callable[[str], None] = lambda _: None,
) -> T:
    """Call `work` in a transaction with a lock timeout of about one second. Commit, and return the result.

    After a lock time-out or a deadlock the transaction is rolled back, and `work` is called again after a
    pause of one to four seconds. `work` must therefore be safe to repeat. `conn` must be in autocommit mode,
    outside a transaction. `tables` are the tables that `work` locks. The transaction that blocks them is
    reported once through `on_progress`, and again in the error.

    Set `exclusive` if `work` needs ACCESS EXCLUSIVE, which conflicts with every lock. It is then not called
    while a long transaction, such as that of pg_dump, holds a lock: it would block writers, and still fail.

    Raises TableBusy after PATIENCE_SECONDS. Other exceptions from `work` are propagated.
    """
    deadline = time.monotonic() + PATIENCE_SECONDS
    wait_seconds = WAIT_SECONDS
    pause_seconds = FIRST_PAUSE_SECONDS
    set_lock_timeout = statements.read(_PACKAGE, "set_transaction_lock_timeout")

    while True:
        held_before = {holder.transaction for holder in _read_holders(conn, tables)}
        try:
            if exclusive:
                _await_release(conn, tables, held_before)
            with conn.transaction():
                conn.execute(set_lock_timeout, {"milliseconds": f"{wait_seconds * 1000:.0f}"})
                return work()
        except (errors.LockNotAvailable, errors.DeadlockDetected) as error:
            # Writers that only queued behind us hold their locks now, but did not before.
            holders = [holder for holder in _read_holders(conn, tables) if holder.transaction in held_before]
            who = str(holders[0]) if holders else "another session"
            name = tables[0].as_string(None).replace('"', "")
            if time.monotonic() >= deadline:
                raise TableBusy(
                    f"{who} holds a lock",
                    where=f"table {name}",
                    remedy="wait for that transaction or end it, then run this command again",
                ) from error

        if pause_seconds == FIRST_PAUSE_SECONDS:  # only after the first attempt
            on_progress(f"waiting: {who} holds a lock on table {name}")
        vacuumed = any(holder.mode == _VACUUM_LOCK for holder in holders)
        wait_seconds = WAIT_FOR_VACUUM_SECONDS if vacuumed else WAIT_SECONDS
        time.sleep(pause_seconds)
        pause_seconds = min(2 * pause_seconds, LONGEST_PAUSE_SECONDS)


def _await_release(conn: psycopg.Connection[Any], tables: Sequence[sql.Identifier], held: set[str]) -> None:
    """Wait for the transactions in `held` as a request for a lock would, but without blocking anybody.

    Their age cannot be used instead, because PostgreSQL hides it from other roles. Autovacuum, which has no
    user, is not waited for, because only a real request cancels it.
    """
    deadline = time.monotonic() + WAIT_SECONDS
    while any(holder.user and holder.transaction in held for holder in _read_holders(conn, tables)):
        if time.monotonic() >= deadline:
            raise errors.LockNotAvailable
        time.sleep(WAIT_SECONDS / 10)


def _read_holders(conn: psycopg.Connection[Any], tables: Sequence[sql.Identifier]) -> list[_Holder]:
    query = statements.read(_PACKAGE, "read_lock_holders")
    cursor = psycopg.Cursor(conn, row_factory=class_row(_Holder))
    return cursor.execute(query, {"tables": [table.as_string(None) for table in tables]}).fetchall()

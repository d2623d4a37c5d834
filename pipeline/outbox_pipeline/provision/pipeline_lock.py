"""Serialize changes to a pipeline with a PostgreSQL advisory lock.

This is a session-level lock in the pipeline's database, so it is released when the session closes.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from psycopg.pq import TransactionStatus

from outbox_pipeline import sql as statements
from outbox_pipeline.errors import Failed, OutboxError
from outbox_pipeline.servers import Connection, Say

HOLDER_TIMEOUT_SECONDS = 120.0
POLL_SECONDS = 0.5


@contextmanager
def hold(
    conn: Connection,
    pipeline: str,
    *,
    say: Say,
    timeout_seconds: float = HOLDER_TIMEOUT_SECONDS,
    error: type[OutboxError] = Failed,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> Iterator[None]:
    """Hold the pipeline's lock for the duration of a block.

    If another session holds the lock, this identifies that session through `say` and waits. Raises `error` if
    the lock is still taken after `timeout_seconds`.
    """
    key = {"key": f"outbox-pipeline {pipeline}"}
    deadline, announced = clock() + timeout_seconds, False
    while not _scalar(conn, "try_pipeline_lock", key):
        holder = _holder(conn, key)
        if clock() >= deadline:
            raise error(
                f"{holder} has been changing pipeline {pipeline} for more than {timeout_seconds:.0f} s",
                remedy="wait for it, or end that session",
            )
        if not announced:
            say(f"waiting: {holder} is changing pipeline {pipeline}")
            announced = True
        sleep(POLL_SECONDS)
    try:
        yield
    finally:
        # After Ctrl-C a query may be unfinished; then closing the session releases the lock.
        if conn.info.transaction_status is TransactionStatus.IDLE:
            _scalar(conn, "release_pipeline_lock", key)


def _scalar(conn: Connection, name: str, values: dict[str, str]) -> bool:
    row = conn.execute(statements.get(name), values).fetchone()
    return bool(row and row[0])


def _holder(conn: Connection, key: dict[str, str]) -> str:
    row = conn.execute(statements.get("read_pipeline_lock_holder"), key).fetchone()
    if row is None:
        return "another session"
    pid, user, application, address = row
    return f"{user} ({application}, pid {pid}, {address or 'local'})"

"""Wait for the transactions that are open now, as CREATE INDEX CONCURRENTLY does.

Transactions that start later are not waited for, and no transaction is blocked.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from psycopg import sql

from outbox_connectors.definition import TableName
from outbox_connectors.errors import Failed
from outbox_connectors.shared.service import backoff
from outbox_connectors.shared.text.formatting import OnProgress
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.postgres import read_rows
from outbox_pipeline.servers.postgres.catalog import OpenTransaction

PATIENCE_SECONDS = 120.0  # also limits PostgreSQL's own wait when it creates a slot or a concurrent index
POLL_SECONDS: Final = 0.1
QUIET_SECONDS: Final = 1.0  # a shorter wait is not mentioned


class TransactionStaysOpen(Failed):
    """An open transaction did not finish within the time limit."""

    def __init__(self, transaction: object, where: str) -> None:
        super().__init__(
            f"gave up waiting for {transaction}",
            where=where,
            remedy="commit or roll back that transaction, then run this command again",
        )


@dataclass(frozen=True, slots=True)
class _Writer:
    keys: Sequence[str]  # its virtual and real transaction ids; PREPARE TRANSACTION may change the former
    pid: int | None
    gid: str | None
    user: str | None
    application: str | None
    seconds: float | None

    def __str__(self) -> str:
        return str(OpenTransaction(self.pid, self.gid, self.user, self.application, self.seconds))


def wait(
    conn: Connection,
    table: TableName,
    on_progress: OnProgress,
    *,
    whole_server: bool = False,
    seconds: float | None = None,
) -> None:
    """Wait until all transactions that have already written to `table` or its partitions have finished.

    Their changes are then visible, because PostgreSQL releases locks last. With `whole_server`, waits for
    every transaction that has written anything, as creating a slot does. Takes no lock and needs no
    privilege. Raises TransactionStaysOpen after `seconds`, by default PATIENCE_SECONDS.
    """
    name = sql.Identifier(table.schema, table.name).as_string(None)
    awaited: set[str] | None = None
    began, announced = time.monotonic(), False

    for _ in backoff.pace_attempts(seconds or PATIENCE_SECONDS, POLL_SECONDS):
        writers = read_rows(conn, _Writer, "cutover_read_writers", table=name, whole_server=whole_server)
        if awaited is not None:
            writers = [writer for writer in writers if awaited.intersection(writer.keys)]
        if not writers:
            return

        awaited = {key for writer in writers for key in writer.keys}
        if not announced and time.monotonic() - began >= QUIET_SECONDS:
            on_progress(
                f"waiting for open transactions to finish: {len(writers)} left, the oldest is {writers[0]}"
            )
            announced = True

    raise TransactionStaysOpen(writers[0], "PostgreSQL" if whole_server else f"table {table}")

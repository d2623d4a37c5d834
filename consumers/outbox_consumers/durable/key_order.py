"""Keep jobs with the same key in order: each key has a queue, and workers can take only its head.

A job with a key is inserted as `new`. A sorting pass then makes it the head of its queue or sets it to
`waiting`. The worker that finishes a head promotes the next job in the same transaction. Sorting and
promotion can safely run concurrently:

- A job is set to `waiting` only while its head is locked, so the worker that later finishes the head sees
  the waiting job. If the head is being finished and cannot be locked, the job stays new until the next pass.
- Only one worker sorts at a time, so a queue without a head gets exactly one.
- A unique index guarantees that no queue has two heads.

Sorting never waits for a row lock. Each statement is simple enough to get the same good plan with any
table statistics.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

import psycopg

from outbox_consumers.inbox import job_tables
from outbox_consumers.inbox.claims import cursor_of

SORT_AT_ONCE: Final = 2000


@dataclass(frozen=True, slots=True)
class JobPlacement:
    """Which new jobs are first in their key's queue (`heads`), and which must wait (`behind`).

    Both lists hold values of the job table's `position` column. A job in neither list stays in the state
    `new` and is examined again later.
    """

    heads: list[int]
    behind: list[int]


def place_jobs(new: Sequence[tuple[int, bytes]], heads: dict[bytes, int], locked: set[int]) -> JobPlacement:
    """Decide which new jobs become the head of their key's queue and which must wait.

    `new` holds (position, queue) pairs sorted by position. `heads` maps each queue to the position of its
    current head. `locked` holds the heads that this transaction has locked, which no worker can finish before
    it commits.

    If a queue's head is not in `locked`, its new jobs are left out of the result. A worker may be finishing
    that head right now, and would not see that they wait for it.
    """
    made: dict[bytes, int] = {}
    behind: list[int] = []
    for position, queue in new:
        head = heads.get(queue)
        if head is None and queue not in made:
            made[queue] = position
        elif head is None or head in locked:
            behind.append(position)
    return JobPlacement(list(made.values()), behind)


class KeyQueues:
    """The per-key job queues of one consumer. No method commits."""

    def __init__(self, consumer: str, table: str) -> None:
        self._consumer = consumer
        self._read_new = job_tables.compose("durable_read_new", table)
        self._find_heads = job_tables.compose("durable_find_heads", table)
        self._lock_heads = job_tables.compose("durable_lock_heads", table)
        self._set_waiting = job_tables.compose("durable_set_waiting", table)
        self._make_heads = job_tables.compose("durable_make_heads", table)
        self._advance = job_tables.compose("durable_advance", table)

    def sort_new(self, conn: psycopg.Connection[Any]) -> int:
        """Place new jobs in their per-key queues and return the number of jobs examined.

        The caller must hold the sorting lock (see `JobQueue.sort_new`).
        """
        cursor = cursor_of(conn)
        values = {"consumer": self._consumer, "limit": SORT_AT_ONCE}
        new = cursor.execute(self._read_new, values, prepare=False).fetchall()
        if not new:
            return 0
        queues = list(dict.fromkeys(queue for _, queue in new))
        found = cursor.execute(
            self._find_heads, {"consumer": self._consumer, "queues": queues}, prepare=False
        ).fetchall()
        heads = {queue: head for queue, (head,) in zip(queues, found, strict=True) if head is not None}
        locked: set[int] = set()
        if heads:
            cursor.execute(self._lock_heads, {"positions": list(heads.values())}, prepare=False)
            locked = {position for (position,) in cursor}
        decided = place_jobs(new, heads, locked)
        self._execute(conn, self._make_heads, decided.heads)
        self._execute(conn, self._set_waiting, decided.behind)
        return len(new)

    def advance(self, conn: psycopg.Connection[Any], queues: Sequence[bytes | None]) -> None:
        """Promote the next job in each queue to head, after this transaction finished the previous head."""
        named = [queue for queue in queues if queue is not None]
        if named:
            values = {"consumer": self._consumer, "queues": named}
            cursor_of(conn).execute(self._advance, values, prepare=False)

    def _execute(self, conn: psycopg.Connection[Any], statement: bytes, positions: Sequence[int]) -> None:
        if positions:
            cursor_of(conn).execute(statement, {"positions": list(positions)}, prepare=False)

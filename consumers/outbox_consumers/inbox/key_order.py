"""Keep jobs and parked events with the same key in order in the job table.

Each key has a queue. Workers can take only the first job of a queue, called its head. A job with a key and a
future time is a timer, which stays outside and joins the end of its queue when it is due. Two operations
maintain the queues:

- Sorting puts new jobs into their queues. A job with a key is inserted in the state `new`. A worker later
  makes it the head if its queue is empty, and otherwise sets it to `waiting`. A retried job is older than
  the head, and takes its place.
- Promotion replaces a finished head. The worker that finishes it makes the next waiting job the head, in the
  same transaction.

If both happen at once, promotion could miss a job that is just being set to `waiting`. That job would wait
forever. Sorting prevents this by locking the head first. If another worker has the head locked, sorting does
not wait: the job stays `new` and is sorted later. At an isolation level above READ COMMITTED, the handler's
older snapshot would still miss the job. Sorting therefore also updates a head's row when the first job is
queued behind it.

Only one worker sorts at a time, and a unique index guarantees that no queue has two heads. The statements are
kept simple, so that their query plans do not depend on table statistics.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final
from uuid import UUID

import psycopg
from psycopg.sql import quote

from outbox_connectors.shared.postgres.drivers import PackedIds, Steps
from outbox_consumers import sql
from outbox_consumers.event import Event
from outbox_consumers.inbox.claims import cursor_of

SORT_AT_ONCE: Final = 2000
ACTIVATE_AT_ONCE: Final = 1000
_LONGEST_QUEUE: Final = 256  # bytes; longer names are hashed to fit an index entry (at most 2,700)


def queue_of(event: Event) -> bytes | None:
    """Return the name of the queue for this event's topic and key.

    Returns None for an event without a key, which needs no ordering. `retry_dead_letters` builds the
    same names. For the jobs of a DurableInbox, the table's trigger leaves out the topic.
    """
    key = event.raw_key
    if not key:
        return None
    queue = (event.message.topic() or "").encode() + b"\0" + key
    return queue if len(queue) <= _LONGEST_QUEUE else hashlib.sha256(queue).digest()


@dataclass(frozen=True, slots=True)
class JobPlacement:
    """Which jobs become first in their key's queue (`heads`), and which must wait (`behind`).

    Both lists hold values of the job table's `position` column. A job in neither list stays in the state
    `new` and is examined again later.
    """

    heads: list[int]
    behind: list[int]


def place_jobs(
    new: Sequence[tuple[int, bytes]], heads: Mapping[bytes, int], locked: Mapping[int, bool]
) -> JobPlacement:
    """Decide which new jobs may run next, and which must wait for an earlier job with the same key.

    - `new` lists the new jobs as (position, queue), oldest first.
    - `heads` maps each queue to its current head.
    - `locked` holds the new jobs and heads that this transaction could lock, and whether each is leased.

    If a queue's head could not be locked, the new jobs of that queue are left out of the result, for a later
    call to decide. Another worker may be finishing the head right now, and could overlook a job that has only
    just joined the queue. A job that is older than a leased head is also left out. It replaces the head after
    the head's attempt has ended. A new job that could not be locked is being cancelled, which may be rolled
    back, so it is left out with all that follow it.
    """
    placed = JobPlacement([], [])
    seen: set[bytes] = set()
    left_out = {queue for queue, head in heads.items() if head not in locked}
    for position, queue in new:
        if position not in locked:
            left_out.add(queue)
        if queue in left_out:
            continue

        head = heads.get(queue)
        if queue in seen or (head is not None and head < position):
            placed.behind.append(position)
        elif head is None:
            placed.heads.append(position)
        elif not locked[head]:
            placed.heads.append(position)
            placed.behind.append(head)
        seen.add(queue)
    return placed


def in_turns(timers: Iterable[tuple[int, bytes]]) -> list[list[int]]:
    """Split timers, given as (position, key), into lists with one timer of each key, keeping their order."""
    turns: dict[int, list[int]] = {}
    counts = Counter[bytes]()
    for position, key in timers:
        turns.setdefault(counts[key], []).append(position)
        counts[key] += 1
    return list(turns.values())


def execute_together(conn: psycopg.Connection[Any], statements: Sequence[str]) -> psycopg.Cursor[Any]:
    """Execute statements without parameters in one round trip, and return a cursor at the first result.

    Each statement still gets its own snapshot, and execution stops at the first error (PostgreSQL docs,
    Multiple Statements in a Simple Query).
    """
    return cursor_of(conn).execute(";\n".join(statements).encode(conn.info.encoding), prepare=False)


class KeyQueues:
    """The per-key job queues of one consumer. No method commits."""

    def __init__(self, consumer: str, table: str) -> None:
        self._consumer = consumer
        self._quoted_consumer = quote(consumer)
        self._lock_name = f"{table}/{consumer}"
        self._sql = sql.of(table)

    def sort_new(self, conn: psycopg.Connection[Any]) -> int:
        """Place new jobs in their per-key queues and return the number of jobs examined.

        Returns 0 if another worker is already doing this. The advisory lock for sorting, and the locks on the
        new jobs and their queues' heads, are held until the transaction ends.
        """
        new = execute_together(conn, [self._read_new_statement(conn)]).fetchall()
        if statements := self._lock_and_plan(conn, new):
            execute_together(conn, statements)
        return len(new)

    def activate_due(self, conn: psycopg.Connection[Any]) -> None:
        """Mark up to ACTIVATE_AT_ONCE jobs as ready if their delay has elapsed."""
        self._run(cursor_of(conn), "durable_make_due_ready", limit=ACTIVATE_AT_ONCE)

    def recheck_incompatible(self, conn: psycopg.Connection[Any]) -> None:
        """Make the jobs due that wait for code which can read them. A starting process may have that code."""
        self._run(cursor_of(conn), "durable_make_incompatible_due")

    def advance_steps(self, queues: Sequence[bytes | None]) -> Steps[None]:
        """Let the next job in each of these queues run.

        Run this after finishing a queue's first job, in the same transaction. None entries are ignored.
        """
        named = [queue for queue in queues if queue is not None]
        if named:
            values = {"consumer": self._consumer, "queues": named}
            yield self._sql["durable_advance"], values

    def advance_statement(self, queue: bytes) -> str:
        """Return `advance_steps` for one queue as SQL without parameters."""
        values = {"consumer": self._quoted_consumer, "queues": f"ARRAY[decode('{queue.hex()}', 'hex')]"}
        return self._sql["durable_advance"].decode() % values

    def join_timers_steps(self, now: datetime | None) -> Steps[None]:
        """Let all timers that are due at `now`, by default the present, join their queues."""
        values = {"consumer": self._consumer, "lock": self._lock_name, "limit": None, "now": now}
        timers = yield self._sql["durable_read_timers"], values
        for positions in in_turns((position, bytes(key)) for position, key in timers):
            yield self._sql["durable_join_timers"], {"positions": positions}

    def cancel_steps(self, job_id: UUID, *, keep: bool) -> Steps[bool]:
        """Delete a job that has not started, or with `keep` mark it as done. Return whether there was one."""
        job = {"consumer": self._consumer, "ids": PackedIds.of([job_id.bytes])}
        found = yield self._sql["durable_lock_unstarted"], job
        if found:
            yield self._sql["durable_cancel"], job | {"positions": [row[0] for row in found], "keep": keep}
            yield from self.advance_steps([queue and bytes(queue) for _, queue in found])
        return bool(found)

    def _read_new_statement(self, conn: psycopg.Connection[Any]) -> str:
        return self._bound(conn, "durable_read_new", lock=self._lock_name, limit=SORT_AT_ONCE)

    def _lock_and_plan(self, conn: psycopg.Connection[Any], new: Sequence[tuple[int, bytes]]) -> list[str]:
        """Lock the new jobs and the heads of their queues, and return the statements that place the jobs.

        This skips a job that another transaction has locked, and the later jobs of its queue stay `new`.
        """
        if not new:
            return []

        queues, positions = list(dict.fromkeys(queue for _, queue in new)), [position for position, _ in new]
        lock_new = self._bound(conn, "durable_lock_jobs", positions=positions, are_new=True)
        cursor = execute_together(conn, [lock_new, self._bound(conn, "durable_find_heads", queues=queues)])
        locked: dict[int, bool] = dict(cursor.fetchall())
        cursor.nextset()
        heads = {queue: head for queue, (head,) in zip(queues, cursor, strict=True) if head is not None}

        if heads:
            locked |= self._run(
                cursor, "durable_lock_jobs", positions=[*heads.values()], are_new=False
            ).fetchall()

        decided = place_jobs(new, heads, locked)
        changes = {
            "durable_touch_heads": [head for head in heads.values() if head in locked],
            "durable_set_waiting": decided.behind,
            "durable_make_heads": decided.heads,
        }
        return [self._bound(conn, name, positions=jobs) for name, jobs in changes.items() if jobs]

    def _bound(self, conn: psycopg.Connection[Any], name: str, **values: object) -> str:
        """Return a statement with its parameters inlined, so that it can be sent with other statements."""
        return psycopg.ClientCursor(conn).mogrify(self._sql[name], {"consumer": self._consumer, **values})

    def _run(self, cursor: psycopg.Cursor[Any], name: str, **values: object) -> psycopg.Cursor[Any]:
        return cursor.execute(self._sql[name], {"consumer": self._consumer, **values}, prepare=False)

"""Identify events that crash the consumer process and turn them into dead letters.

1. Each running process registers itself in a table and holds an advisory lock.
2. A starting process looks for registrations whose lock is free. These belong to processes that crashed.
3. If it finds such a registration, it handles its first events without batching. It counts each attempt in
   the database beforehand, so that the count survives another crash.
4. An event that has caused MAX_CRASHES crashes becomes a dead letter.

Attempts are counted in the database only after a crash, because this costs a commit per event. The attempts
of parked events are always counted, in their own rows (see `parked`).

If a handler hangs, the liveness probe fails and the process is killed. This would look like a crash, so the
count of a stalled attempt is deleted in advance (see `Dispatcher.excuse_stalled`). The count is kept if the
failure policy would eventually make the event a dead letter.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any
from uuid import UUID

import psycopg

from outbox_consumers import sql
from outbox_consumers.event import Event
from outbox_consumers.inbox.claims import cursor_of

log = logging.getLogger("outbox_consumers")

MAX_CRASHES = 3


class CrashedTooOften(Exception):
    """The process crashed repeatedly while it handled an event."""


def crashed_too_often(crashes: int) -> CrashedTooOften | None:
    """Return the error to store with the dead letter if an event has caused too many crashes, or None."""
    if crashes < MAX_CRASHES:
        return None
    return CrashedTooOften(f"the process crashed {crashes} times while it handled this event")


class ProcessCrashes:
    """Detects that a consumer process has crashed, and helps to find the event that caused it.

    After a crash, the next events are not batched, and each attempt is counted in the database. `suspects` is
    the number of events still to be handled that way. These events may run concurrently, but an event that
    was running during an earlier crash runs alone.

    Set `disabled` when using a transaction pooler, because detection needs a session-level advisory lock.
    """

    def __init__(
        self, consumer: str, table: str, member: UUID, batch_size: int, *, disabled: bool = False
    ) -> None:
        self.suspects = 0
        self._disabled = disabled
        self._consumer = consumer
        self._member = member
        self._batch_size = batch_size
        self._uncleared: set[UUID] = set()  # events whose attempts this process has counted
        self._sql = sql.of(table)

    def join(self, conn: psycopg.Connection[Any]) -> None:
        """Register this process as running, so that other processes can detect if it crashes.

        Call this on every new connection, in autocommit mode.

        When a connection is lost, this process may leave counts of unfinished attempts in the database.
        This method deletes those counts, so that they are not mistaken for crashes.
        """
        if not self._disabled:
            self._run(conn, "join_members", member=self._member)
        if self._uncleared:
            self._run(conn, "clear_attempts", ids=list(self._uncleared))
            self._uncleared.clear()

    def find_crashed(self, conn: psycopg.Connection[Any]) -> None:
        """Delete the registrations of crashed processes. If any exist, set `suspects` to the batch size.

        Leftover attempt counts of committed events are deleted too.
        """
        if self._disabled:
            return
        crashed = self._run(conn, "remove_crashed_members", member=self._member).fetchall()
        if crashed:
            self._run(conn, "clear_finished_attempts")
            self.suspects = self._batch_size
            log.warning(
                "%d process(es) of this consumer have crashed, or were running when a restored backup was "
                "taken; handling the next events one by one, in case one of them is the cause",
                len(crashed),
            )

    def leave(self, conn: psycopg.Connection[Any]) -> None:
        """Unregister this process on a clean shutdown, so that its exit is not mistaken for a crash."""
        if not self._disabled:
            self._run(conn, "leave_members", member=self._member)

    def was_counted(self, conn: psycopg.Connection[Any], event: Event) -> bool:
        """Return whether the database has a recorded attempt of the event that was never cleared."""
        return self._run(conn, "find_attempt", event_id=event.id).fetchone() is not None

    def count_attempt(self, conn: psycopg.Connection[Any], event: Event) -> int:
        """Durably record an attempt before it starts, and return the event's new attempt count."""
        self._uncleared.add(event.id)
        row = self._run(conn, "count_attempt", event_id=event.id).fetchone()
        assert row is not None
        return int(row[0])

    def clear_attempts(self, conn: psycopg.Connection[Any], events: Sequence[Event]) -> None:
        """Delete the attempt counts of these events, and subtract the number of events from `suspects`."""
        self._run(conn, "clear_attempts", ids=[event.id for event in events])
        self._uncleared.difference_update(event.id for event in events)
        self.suspects = max(0, self.suspects - len(events))

    def is_counting(self, event: Event) -> bool:
        """Return whether this process has counted a running attempt of the event."""
        return event.id in self._uncleared

    def excuse(self, conn: psycopg.Connection[Any], event: Event) -> None:
        """Delete a running event's attempt count, including earlier crashes. Thread-safe."""
        self._run(conn, "clear_attempts", ids=[event.id])

    def _run(self, conn: psycopg.Connection[Any], name: str, **values: object) -> psycopg.Cursor[Any]:
        return cursor_of(conn).execute(self._sql[name], {"consumer": self._consumer, **values})

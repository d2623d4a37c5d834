"""Detect that the database has lost transactions that this process committed.

That happens in a failover to a standby that lags, and when a backup is restored. The offsets of these events
are still committed in Kafka, so Kafka would never deliver them again.

The process remembers the ids of some events that it has committed, and looks them up in the inbox every few
seconds. If an id disappears while the connection and the server are unchanged, it was deleted intentionally,
for example by `outboxctl inbox forget`. If it is missing on a new connection or on another server, its commit
was lost.

A loss is stored in the group's row, where every process of the consumer can read it. `outboxctl rewind`
clears the loss.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence, Set
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Any, Final

import psycopg

from outbox_connectors.shared.text.shell import command
from outbox_consumers import sql
from outbox_consumers.errors import InboxDenied, InboxUnusable
from outbox_consumers.event import Event
from outbox_consumers.handlers.database import BookkeepingConnection
from outbox_consumers.inbox.claims import Inbox, OwnStatements
from outbox_consumers.inbox.retention import MARGIN
from outbox_consumers.loop.application_command import application_argument, with_django_settings
from outbox_consumers.loop.offsets import Offsets

# Behind a pooler the server can change while the connection stays, so a new connection is not the only sign.
LOOK_SECONDS: Final = 5.0
# The rewind reaches this much further back, so that it usually covers the consumer's other processes too.
REWIND_MARGIN: Final = timedelta(minutes=5)


@dataclass(slots=True)
class CommitSpan:
    """A series of consecutive commits. `first` and `last` are monotonic clock times."""

    first: float
    last: float
    event_id: bytes | None  # claimed by the last commit; None once it was deleted on purpose
    oldest_record: int  # the lowest timestamp of their Kafka records, in milliseconds


def thinned(spans: Sequence[CommitSpan], now: float) -> list[CommitSpan]:
    """Merge adjacent spans to keep their number below 200.

    The duration of a merged span is at most a quarter of its age.
    """
    kept: list[CommitSpan] = []
    for span in _recent(spans, now):
        age = now - span.last
        if kept and span.last - kept[-1].first <= age / 4:
            earlier = kept[-1]
            oldest_record = min(earlier.oldest_record, span.oldest_record)
            kept[-1] = CommitSpan(earlier.first, span.last, span.event_id, oldest_record)
        else:
            kept.append(span)
    return kept


def _recent(spans: Sequence[CommitSpan], now: float) -> list[CommitSpan]:
    """Leave out the spans that are older than MARGIN, because the inbox's retention may remove their ids."""
    return [span for span in spans if now - span.last <= MARGIN.total_seconds()]


def find_loss(spans: Sequence[CommitSpan], missing: Set[bytes]) -> datetime | None:
    """Return the rewind time that recovers the `missing` ids, or None if no span contains any of them."""
    last_intact = None
    for index, span in enumerate(spans):
        if span.event_id in missing:
            # The last intact span is included, since threads may note their commits in another order.
            milliseconds = min(later.oldest_record for later in spans[last_intact:])
            return datetime.fromtimestamp(max(0, milliseconds) // 1000, UTC) - REWIND_MARGIN
        if span.event_id is not None:
            last_intact = index
    return None


class RecentCommits:
    """Tracks the commits of one process during the last day. Once `loss` is set, it stays set."""

    def __init__(
        self,
        bookkeeping: BookkeepingConnection,
        inbox: Inbox,
        offsets: Offsets,
        reference: Callable[[], str | None],
    ) -> None:
        self.loss: str | None = None  # what has happened, and the command that repairs it
        self._bookkeeping = bookkeeping
        self._inbox = inbox
        self._offsets = offsets
        self._rewind_to: datetime | None = None
        self._reference = reference
        self._noted: deque[CommitSpan] = deque()  # since the last look
        self._spans: list[CommitSpan] = []
        self._conn: psycopg.Connection[Any] | None = None
        self._server: object = None
        self._next_look = 0.0

    def note(self, events: Sequence[Event]) -> None:
        """Record a committed transaction that claimed these events. Any thread may call this."""
        now = time.monotonic()
        oldest_record = min([event.message.timestamp()[1] for event in events])
        self._noted.append(CommitSpan(now, now, events[-1]._packed_id, oldest_record))

    def check_for_loss(self) -> bool:
        """Return whether commits were lost. Queries the database after a reconnect and every few seconds.

        Losses stored by other processes are reported too. A newly detected loss only sets `loss`, and the
        caller must call `store_loss`. Raises psycopg.Error if the database does not respond, and
        RenamedConsumer if the consumer was renamed or split meanwhile.
        """
        if self.loss is None:
            conn = self._bookkeeping.connection()
            if conn is not self._conn or time.monotonic() >= self._next_look:
                self._look(conn)
        return self.loss is not None

    def store_loss(self) -> None:
        """Store the loss, keeping another process's rewind time if earlier. Database errors propagate."""
        if self._rewind_to is not None:
            self._note_loss(self._offsets.store_loss(self._rewind_to))

    def _note_loss(self, rewind_to: datetime | None) -> None:
        if rewind_to is not None and rewind_to != self._rewind_to:
            self._rewind_to = rewind_to
            self.loss = _explain(rewind_to, self._reference())

    def _look(self, conn: psycopg.Connection[Any]) -> None:
        # A rename can miss a process that was disconnected from both servers. Its ids are moved, not lost.
        self._offsets.history.name.examine_if_changed(conn, self._offsets.topic_ids)

        now = time.monotonic()
        while self._noted:
            self._spans.append(self._noted.popleft())

        statements = OwnStatements(conn)
        server = self._identify_server(statements)
        if (conn, server) != (self._conn, self._server):
            # Nothing is merged yet: a commit on the new server would hide the lost ones before it.
            recent = _recent(self._spans, now)
            self._note_loss(find_loss(recent, self._find_missing(statements, recent)))
        else:
            spans = thinned(self._spans, now)
            deleted = self._find_missing(statements, spans)
            if deleted and self._identify_server(statements) != server:
                return  # a pooler has changed the server between the two statements
            self._spans = [replace(s, event_id=None) if s.event_id in deleted else s for s in spans]

        if self.loss is None:
            self._note_loss(self._offsets.read_loss())
        self._conn, self._server = conn, server
        self._next_look = now + LOOK_SECONDS

    def _identify_server(self, statements: OwnStatements) -> object:
        """Read a value that changes when the server restarts or is replaced, or the inbox is restored."""
        inbox = sql.table(self._bookkeeping.database.table).as_string(None)
        return statements.execute(sql.get("identify_inbox"), {"inbox": inbox})

    def _find_missing(self, statements: OwnStatements, spans: Sequence[CommitSpan]) -> set[bytes]:
        ids = {span.event_id for span in spans if span.event_id is not None}
        if not ids:
            return set()
        return ids - self._inbox.find_known(statements, list(ids))


def rewind_command(rewind_to: datetime, reference: str | None) -> str:
    """Return the command that rewinds a consumer to a time in UTC. `reference` is MODULE:APP or None."""
    moment = f"{rewind_to:%Y-%m-%dT%H:%M:%SZ}"
    return with_django_settings(
        command("outboxctl rewind {} --to {}", application_argument(reference), moment)
    )


def _explain(rewind_to: datetime, reference: str | None) -> str:
    step = rewind_command(rewind_to, reference)
    return (
        "The database has lost transactions that this consumer committed, probably in a failover or restore. "
        "No more events are handled, so that none overtakes a lost one. "
        f"Stop all processes of the consumer, run `{step}`, and start them again. "
        "The loss may include commits from before this process started. "
        "If the database has gone back to an earlier time, rewind to that time instead."
    )


@contextmanager
def explaining_vanished_tables() -> Iterator[None]:
    """If the inbox tables disappear during the block, raise an error that recommends a rewind."""
    try:
        yield
    except (InboxUnusable, psycopg.errors.UndefinedTable) as error:
        if isinstance(error, InboxDenied):
            raise
        problem = error.problem if isinstance(error, InboxUnusable) else error.diag.message_primary
        raise InboxUnusable(
            f"the inbox has vanished or changed while it was in use: {problem}",
            remedy="if a backup is being restored, wait until the restore is complete. Then run "
            "outboxctl rewind with a time before the backup, or Kafka will not redeliver the later events "
            "(docs/how-to/rewind.md). If the tables are still missing, run outboxctl inbox init first",
        ) from error

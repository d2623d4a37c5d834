"""Park failed events: store them in the job table, where they wait for a retry.

Later events with the same key are parked behind the failed event, in order (see `inbox.key_order`). Events
with other keys are not delayed, even in the same partition. The rows carry the consumer's name with
PARKED_SUFFIX, so the workers of a DurableInbox of the same name do not take them.

The transaction that parks an event also records its id in the inbox. If Kafka delivers the event
again, the consumer skips it as a duplicate. A parked event is retried only from the table.
"""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from dataclasses import dataclass
from operator import itemgetter
from typing import Any, Final, cast
from uuid import UUID

import psycopg
from psycopg.rows import dict_row
from psycopg.sql import SQL, Literal
from psycopg.types.json import Jsonb

from outbox_connectors.shared.postgres.drivers import Rows, Steps, sqlstate_of
from outbox_connectors.shared.text.formatting import count
from outbox_connectors.shared.text.quantities import some_of
from outbox_consumers import sql
from outbox_consumers.errors import IncompatiblePayload
from outbox_consumers.event import Event
from outbox_consumers.event_ids import IdentityRules
from outbox_consumers.failures.dead_letter import (
    NO_FAILURES,
    RETRY_SHIFT,
    FailureHistory,
    event_of,
    row,
    storable,
    stored_error,
)
from outbox_consumers.handlers.routes import REJECT_STALE
from outbox_consumers.inbox.claims import Statements, cursor_of
from outbox_consumers.inbox.key_order import KeyQueues, queue_of
from outbox_consumers.processes.counters import ParkedCount
from outbox_consumers.records.mapped_event import MappedEvent, read_event
from outbox_consumers.records.record_layout import RecordLayout

GIVEN_BACK_SECONDS: Final = 1.0  # until an event is due again if its attempt has ended without a result
LEASE_MARGIN_SECONDS: Final = 10.0  # beyond a handler's time limit, to record its failure
LONGEST_ATTEMPT_SECONDS: Final = 3600.0  # assumed if handlers have no time limit
_NO_SETTING: Final = "the parked event is superseded"  # reading a setting with this name fails


@dataclass(frozen=True, slots=True)
class ParkedEvent:
    """A parked event that has been leased for an attempt.

    `crashes` is the number of consecutive earlier attempts that never finished.
    """

    position: int
    crashes: int
    event: Event
    history: FailureHistory
    queue: bytes | None
    was_incompatible: bool = False  # the code of its last attempt could not read it

    @property
    def letter(self) -> int | None:
        """The event's former position in the dead letter table, if it is a retried dead letter."""
        return self.position + RETRY_SHIFT if self.position < 0 else None


def queue_to_wait_in(event: Event) -> bytes | None:
    """Return the queue in which an event waits if its key has parked events, or None if it never waits.

    An event that the `stale` policy rejects must become a dead letter, whereas parking it would eventually
    pass it to its handler.
    """
    return None if event._route is REJECT_STALE else queue_of(event)


def is_superseded(error: BaseException) -> bool:
    """Return whether `Parked.remove_statement` has failed because its event must not be handled now."""
    return sqlstate_of(error) == psycopg.errors.UndefinedObject.sqlstate and _NO_SETTING in str(error)


class Parked:
    """Reads and writes the parked events of one consumer, in the caller's transaction."""

    def __init__(
        self,
        consumer: str,
        table: str,
        id_rules: IdentityRules,
        layout: RecordLayout | None,
        *,
        handler_limit: float | None = None,
    ) -> None:
        self._lease_seconds = (handler_limit or LONGEST_ATTEMPT_SECONDS) + LEASE_MARGIN_SECONDS
        self._consumer = consumer
        self._name = consumer + sql.PARKED_SUFFIX
        self._id_rules = id_rules
        self._layout = layout
        self._queues = KeyQueues(self._name, table)
        self._sql = sql.of(table)
        remove = SQL(sql.get("parked_remove")).format(**sql.tables(table))
        self._remove_or_fail = sql.compose(
            "parked_remove_or_fail", table, remove=remove, failure=Literal(_NO_SETTING)
        ).decode()

    def find_waiting(self, statements: Statements, events: Sequence[Event]) -> list[Event]:
        """Return the events that have to be parked because their key has parked events."""
        queues = [queue_to_wait_in(event) for event in events]
        held = {queue for (queue,) in self._run(statements, "parked_find_queues", queues=list(set(queues)))}
        return [event for event, queue in zip(events, queues, strict=True) if queue in held]

    def park(
        self,
        transaction: Statements,
        event: Event,
        history: FailureHistory = NO_FAILURES,
        error: BaseException | None = None,
        delay: float = 0.0,
    ) -> None:
        """Insert an event into the job table, to be due in `delay` seconds.

        The caller must claim the event and commit. If `error` is None, the event has not failed, and is only
        waiting for an earlier event with the same key.
        """
        text = stored_error(error) if error else "waits behind a failed event of the same key"
        values = row(self._name, event, history, text, transaction) | {
            "queue": queue_of(event),
            "delay": delay,
            "incompatible": isinstance(error, IncompatiblePayload),
        }
        values["headers"] = json.dumps(cast(Jsonb, values["headers"]).obj)
        transaction.execute(self._sql["parked_add"], values, prepare=True)

    def sort(self, conn: psycopg.Connection[Any]) -> None:
        """Make the events ready that are new or due, or have lost their lease. The caller commits."""
        cursor_of(conn).execute(self._sql["parked_take_back"], {"consumer": self._name}, prepare=False)
        self._queues.sort_new(conn)
        self._queues.activate_due(conn)

    def take(self, conn: psycopg.Connection[Any], limit: int) -> list[ParkedEvent]:
        """Lease the oldest ready events, in one statement. An event that was leased at a crash comes alone.

        The attempts are counted in the table. Commit before calling a handler, so that the counts survive a
        crash. Finish each attempt with `remove_steps`, `postpone` or `give_back`. A lease is lost if the
        session of `conn` ends, or if the handler's time limit passes without a call to `renew`.
        """
        cursor = psycopg.Cursor(conn, row_factory=dict_row)
        values = {"consumer": self._name, "lease": self._lease_seconds, "limit": limit}
        rows = cursor.execute(self._sql["parked_take"], values, prepare=False, binary=True).fetchall()
        return [self._parked_event(row) for row in sorted(rows, key=itemgetter("position"))]

    def _parked_event(self, row: dict[str, Any]) -> ParkedEvent:
        event = event_of(row, self._layout)
        event._attempt = row["attempts"] + 1
        # Transient failures are not stored, so the delay after them does not grow for a parked event.
        history = FailureHistory(row["attempts"], 0, row["created_at"])
        return ParkedEvent(
            row["position"], row["taken"] - 1, event, history, row["queue"], row["incompatible"]
        )

    def renew(self, statements: Statements, taken: Sequence[ParkedEvent]) -> None:
        """Renew the leases of taken events, and bind them to this session."""
        positions = [parked.position for parked in taken]
        tokens = [_fence(parked)["token"] for parked in taken]
        self._run(statements, "parked_renew", positions=positions, tokens=tokens, lease=self._lease_seconds)

    def excuse(self, statements: Statements, parked: ParkedEvent) -> None:
        """Prevent the event's running attempt from being counted as a crash if it never finishes."""
        self._run(statements, "parked_excuse", **_fence(parked))

    def count(self, statements: Statements) -> ParkedCount:
        """Count the parked events and the dead letters of all processes of the consumer."""
        ((events, oldest_seconds, incompatible, dead_letters),) = self._run(
            statements, "parked_count", plain_name=self._consumer
        )
        return ParkedCount(events, time.monotonic() - oldest_seconds, dead_letters, incompatible)

    def recheck_incompatible(self, conn: psycopg.Connection[Any]) -> None:
        """Make the events due that wait for code which can read them."""
        self._queues.recheck_incompatible(conn)

    def ensure_identified(self, stored: Event) -> Event:
        """Return a parked event ready for handling.

        If `stored` has no event type, its Kafka record is decoded again, because the application may have
        fixed its RecordLayout since the event was parked. That may give it a new id, which has to be claimed.
        If decoding still fails, the error is raised.
        """
        if stored.raw_type is not None:
            return stored
        event = read_event(stored.message, self._id_rules, self._layout)
        if isinstance(event, MappedEvent) and event.error is not None:
            raise event.error
        event._attempt = stored.attempt
        return event

    def remove_steps(self, parked: ParkedEvent) -> Steps[bool]:
        """Delete a taken event, and unblock the next event with the same key.

        Returns False if the event must not be handled now. That happens if it was discarded, taken by another
        process, or overtaken by an older event that was retried.
        """
        removed = yield self._sql["parked_remove"], _fence(parked)
        yield from self._queues.advance_steps([queue for (queue,) in removed])
        return bool(removed)

    def remove_statement(self, parked: ParkedEvent) -> str:
        """Return `remove_steps` as SQL without parameters, which fails instead of returning False."""
        statement = self._remove_or_fail % _fence(parked)
        if parked.queue is None:
            return statement
        return f"{statement};{self._queues.advance_statement(parked.queue)}"

    def postpone(
        self, transaction: Statements, parked: ParkedEvent, attempts: int, error: Exception, delay: float
    ) -> None:
        """Schedule a taken event for a retry in `delay` seconds. Later events with its key keep waiting.

        This resets the event's crash count. Does nothing if the event has since been leased again.
        """
        failure = {
            "attempts": attempts,
            "error": storable(stored_error(error), transaction),
            "incompatible": isinstance(error, IncompatiblePayload),
        }
        self._run(transaction, "parked_postpone", delay=delay, **failure, **_fence(parked))

    def give_back(self, transaction: Statements, parked: ParkedEvent) -> None:
        """Release an event after an interrupted attempt, so that the attempt does not count as a crash.

        The event is due again after GIVEN_BACK_SECONDS.
        """
        self._run(transaction, "parked_give_back", delay=GIVEN_BACK_SECONDS, **_fence(parked))

    def _run(self, transaction: Statements, name: str, **values: object) -> Rows:
        # Not prepared: a plan made for an empty table would be kept when the table has grown.
        return transaction.execute(self._sql[name], {"consumer": self._name, **values})


def _fence(parked: ParkedEvent) -> dict[str, int]:
    """Return the values that identify the event's row and this attempt in a statement.

    The token no longer matches if the event is taken again while this attempt is unfinished.
    """
    return {"position": parked.position, "token": parked.crashes + 1}


# -- Administration: retry, discard ------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Retried:
    """The entries that get an attempt now, and the id of the event that each of the others waits for."""

    entries: Sequence[dict[str, Any]]
    awaited: Sequence[UUID] = ()

    def describe_waiting(self) -> str:
        """Say why some of the events are not tried now, or return "" if all are."""
        if not self.awaited:
            return ""
        ids = some_of([str(one) for one in dict.fromkeys(self.awaited)])
        waiting = count(len(self.awaited), "parked event waits", "parked events wait")
        return f"{waiting} for an earlier one with the same key. First retry or discard {ids}"


def retry(conn: psycopg.Connection[Any], entries: Sequence[dict[str, Any]], table: str) -> Retried:
    """Schedule the parked events in `entries` for an immediate retry, in order per key. Does not commit.

    Events that are being handled, are locked or are gone are left out of the result.
    """
    values = {"positions": [entry["position"] for entry in entries]}
    awaited = dict[int, UUID | None](
        cursor_of(conn).execute(sql.of(table)["parked_retry"], values).fetchall()
    )
    free = {position for position, head in awaited.items() if head is None}
    return Retried(
        [entry for entry in entries if entry["position"] in free], list(filter(None, awaited.values()))
    )


def discard(
    conn: psycopg.Connection[Any], entries: Sequence[dict[str, Any]], table: str
) -> list[dict[str, Any]]:
    """Delete these parked events, and return the entries that were deleted. Does not commit.

    Their ids stay in the inbox, marked as discarded. Later events with the same keys can then proceed.
    This waits for locks on their rows. An attempt that is running for a deleted event will be rolled back.
    """
    cursor = cursor_of(conn)
    values = {"positions": [entry["position"] for entry in entries], "suffix": sql.PARKED_SUFFIX}
    deleted = cursor.execute(sql.of(table)["parked_discard"], values).fetchall()
    consumers = [consumer for _, consumer, _ in deleted]
    queues = [queue for _, _, queue in deleted]
    cursor.execute(sql.of(table)["parked_sort_again"], {"consumers": consumers, "queues": queues})
    positions = {position for position, _, _ in deleted}
    return [entry for entry in entries if entry["position"] in positions]

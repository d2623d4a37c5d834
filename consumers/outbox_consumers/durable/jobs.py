"""The jobs of a DurableInbox. The application adds a `Job`, and a worker receives a `LeasedJob`."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from datetime import datetime
from typing import Any, Final
from uuid import UUID

import psycopg
from psycopg import errors
from psycopg.rows import tuple_row

from outbox_connectors.event.cause import current_cause
from outbox_connectors.event.ids import new_id
from outbox_connectors.event.payload_classes import check_round_trip, is_encoded, is_payload_class, to_json
from outbox_connectors.event.trace_context import current_traceparent
from outbox_connectors.shared.postgres.drivers import (
    Joined,
    PackedIds,
    Steps,
    join_transaction,
    run,
    sqlstate_of,
)
from outbox_connectors.shared.text.shell import outboxctl
from outbox_consumers import sql
from outbox_consumers.errors import InboxUnusable, UsageError
from outbox_consumers.event import Event
from outbox_consumers.failures.dead_letter import NO_FAILURES, event_of, row
from outbox_consumers.inbox import job_tables
from outbox_consumers.inbox.claims import cursor_of
from outbox_consumers.inbox.key_order import KeyQueues, queue_of
from outbox_consumers.inbox.sampling import WHOLE_TABLE, BlockSample
from outbox_consumers.records.record_layout import RecordLayout

PRIORITIES: Final = range(-32768, 32768)  # smallint


@dataclass(frozen=True, slots=True)
class Job:
    """A job to add to a queue, for example `Job("SendInvoice", {"order": 42}, key="42")`.

    :param type: Selects the handler.
    :param data: The payload.
    :param key: Jobs with the same non-empty key run one at a time, in the order in which they were added.
        That includes the jobs that come from Kafka.
    :param id: A second job with the same id is ignored, and `cancel` finds the job by it.
    :param priority: Higher priorities run first. At equal priority, older jobs run first.
    :param run_at: The earliest time to run the job, with a time zone. Until then, it delays no other job. It
        then joins the end of its key's queue.
    :param headers: The handler's `event.headers`.
    :param version: The payload's version.
    """

    type: str
    data: Any = None
    key: str = ""
    id: UUID | None = None
    priority: int = 0
    run_at: datetime | None = None
    headers: Mapping[str, Any] | None = None
    version: int = field(default=1)

    def __post_init__(self) -> None:
        if not self.type or "\0" in self.type:
            raise UsageError("a job needs a type", remedy='for example, put(conn, "SendInvoice", ...)')
        if not isinstance(self.key, str):
            raise UsageError(f"key={self.key!r} is not a string", remedy="pass str(...)")
        if not isinstance(self.id, UUID | None):
            raise not_a_uuid(self.id)
        if self.id is not None and not self.id.int:
            raise UsageError("id must not be the nil UUID", remedy="pass a unique id, or omit it")
        if self.priority not in PRIORITIES:
            raise UsageError(f"priority={self.priority} is not between -32768 and 32767")
        require_moment("run_at", self.run_at)

    def event(self) -> Event:
        """Return the event that the handler will get. Raises UsageError for data that is not JSON."""
        if is_encoded(self.data):
            raise UsageError(
                f"the data of job {self.type} is a string that holds JSON, which would be encoded twice",
                remedy="pass the parsed value, or pass the JSON as bytes",
            )

        cause = current_cause()
        try:
            if is_payload_class(type(self.data)):
                check_round_trip(self.data, to_json(self.data))
            return Event(
                self.type,
                self.data,
                id=self.id or new_id(),
                key=self.key,
                version=self.version,
                headers=self.headers,
                traceparent=current_traceparent(),
                correlation_id=cause.correlation_id if cause else None,
                causation_id=cause.causation_id if cause else None,
                topic="",
            )
        except (TypeError, ValueError) as error:
            raise UsageError(f"the data of job {self.type} cannot be written as JSON: {error}") from None


@dataclass(frozen=True, slots=True)
class LeasedJob:
    """A job leased by a worker.

    `token` changes each time the job is leased. Every update of the job checks it, so a worker that has lost
    the job can no longer change it.
    """

    position: int
    token: int
    attempts: int
    suspect: bool
    priority: int
    event: Event
    queue: bytes | None = None  # of its key
    was_incompatible: bool = False  # the code of its last attempt could not read it


def leased_job(row: dict[str, Any], layout: RecordLayout | None) -> LeasedJob:
    """Build a LeasedJob from a row."""
    event = event_of(row, layout)
    event._attempt = row["attempts"] + 1
    return LeasedJob(
        row["position"],
        row["taken"],
        row["attempts"],
        row["suspect"],
        row["priority"],
        event,
        row.get("queue"),
        row.get("incompatible", False),
    )


def not_a_uuid(job_id: object) -> UsageError:
    """Return the error for a job's id of the wrong type."""
    return UsageError(f"id is a {type(job_id).__name__}, not a UUID", remedy="pass uuid.UUID(...)")


def require_moment(name: str, value: object) -> None:
    """Raise UsageError unless an argument is None or a datetime with a time zone."""
    remedy = "pass an aware datetime, for example datetime.now(UTC) + timedelta(minutes=30)"
    if not isinstance(value, datetime | None):
        raise UsageError(f"{name} is a {type(value).__name__}, not a datetime", remedy=remedy)
    if value is not None and value.tzinfo is None:
        raise UsageError(f"{name}={value} has no time zone", remedy=remedy)


class JobWriter:
    """Adds jobs to one consumer's queue, in the caller's transaction."""

    def __init__(self, consumer: str, table: str, notify: bool) -> None:
        self._notifies = notify
        self._consumer = consumer
        self._table = table
        self._channel = job_tables.channel(table, consumer)

    def enqueue(self, conn: object, events: Sequence[Event]) -> None:
        transaction = join_transaction(conn, "enqueue()", allow_autocommit=True)
        run(transaction, self.enqueue_steps(transaction, events))

    def enqueue_steps(
        self, transaction: Joined, events: Sequence[Event], jobs: Sequence[Job] | None = None
    ) -> Steps[None]:
        """Insert events as jobs, in order, and notify the workers on commit.

        Raises InboxUnusable if the job table is missing.
        """
        notification = {"channel": self._channel, "notify": self._notifies}
        try:
            yield (
                sql.of(self._table)["durable_enqueue"],
                columns(transaction, self._consumer, events, jobs) | notification,
            )
        except Exception as error:
            if sqlstate_of(error) == errors.UndefinedTable.sqlstate:
                raise missing(self._table) from None
            raise

    def cancel_steps(self, job_id: UUID, *, keep: bool) -> Steps[bool]:
        """Cancel a job that has not started. Raises InboxUnusable if the job table is missing."""
        try:
            return (yield from KeyQueues(self._consumer, self._table).cancel_steps(job_id, keep=keep))
        except Exception as error:
            if sqlstate_of(error) == errors.UndefinedTable.sqlstate:
                raise missing(self._table) from None
            raise

    def notify(self, conn: psycopg.Connection[Any]) -> None:
        """Notify the workers when the transaction commits, unless the inbox was created with notify=False."""
        if self._notifies:
            cursor_of(conn).execute(sql.of(self._table)["durable_notify"], {"channel": self._channel})


def missing(table: str, name: str = "job") -> InboxUnusable:
    """Build the error for a missing table of jobs or of workers."""
    return InboxUnusable(
        f"there is no table {table}_{name}", remedy=f"run {outboxctl('inbox init --durable')}"
    )


def columns(
    conn: Joined | None,
    consumer: str,
    events: Sequence[Event],
    jobs: Sequence[Job] | None = None,
) -> dict[str, object]:
    """Return the parameters of the statement that inserts events as jobs: one list for each column."""
    rows = [row(consumer, event, NO_FAILURES, "", conn) for event in events]
    return {
        "consumer": consumer,
        "queues": [queue_of(event) for event in events],
        "priorities": [job.priority for job in jobs] if jobs else [0] * len(events),
        "due": [job.run_at for job in jobs] if jobs else [None] * len(events),
        "ids": PackedIds.of([event._packed_id for event in events]),
        "types": [r["event_type"] for r in rows],
        "topics": [r["topic"] for r in rows],
        "partitions": [r["partition"] for r in rows],
        "offsets": [r["offset"] for r in rows],
        "keys": [r["key"] for r in rows],
        "payloads": [r["payload"] for r in rows],
        "headers": [json.dumps(getattr(r["headers"], "obj", [])) for r in rows],
    }


@dataclass(slots=True)
class WorkCounters:
    """Counts of one worker's jobs by outcome, since the worker was created."""

    taken: int = 0  # jobs leased
    done: int = 0  # finished, effects committed
    failed: int = 0  # attempts that raised
    transient: int = 0  # attempts that ended with a transient database error
    dead: int = 0  # rejected, or failed in the last attempt
    timeouts: int = 0  # attempts that took longer than the timeout of their handler
    fenced: int = 0  # handled, but rolled back since the lease was lost
    given_back: int = 0  # returned to the queue, not handled
    rescued: int = 0  # leased jobs of dead workers, made ready again
    unknown: int = 0  # given back since this worker has no handler for their type

    def document(self) -> dict[str, int]:
        return asdict(self)


@dataclass(frozen=True, slots=True)
class Count:
    """The number of jobs in one state, and the age of the oldest in seconds."""

    jobs: int
    oldest: float


def states(
    conn: psycopg.Connection[Any], table: str, consumer: str | None = None, sample: BlockSample = WHOLE_TABLE
) -> dict[str, dict[str, Count]]:
    """Count jobs by consumer and state. Done jobs are estimated from `sample`, by default the whole table.

    Raises InboxUnusable if the table is missing.
    """
    cursor = psycopg.Cursor(conn, row_factory=tuple_row)
    try:
        cursor.execute(sql.compose("durable_status", table, sample=sample.clause), {"consumer": consumer})
    except errors.UndefinedTable:
        raise missing(table) from None

    by_consumer: dict[str, dict[str, Count]] = {}
    for name, state, jobs, oldest in cursor:
        by_consumer.setdefault(name, {})[state] = Count(
            sample.extrapolate(jobs) if state == "done" else jobs, oldest
        )
    return by_consumer


def workers(conn: psycopg.Connection[Any], table: str) -> dict[str, int]:
    """Return the number of workers that hold a lease, for each consumer."""
    cursor = psycopg.Cursor(conn, row_factory=tuple_row)
    return dict(cursor.execute(sql.of(table)["durable_count_workers"]).fetchall())

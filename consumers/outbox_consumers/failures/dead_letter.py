"""Dead letters: failed events that the consumer no longer retries.

A dead letter is stored byte for byte in the consumer's database. It is committed in the same transaction that
adds the event's id to the inbox.
"""

from __future__ import annotations

import logging
import re
from base64 import b64decode, b64encode
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any, Final, Protocol
from uuid import UUID

import psycopg
from confluent_kafka import Message
from psycopg.rows import dict_row
from psycopg.sql import DEFAULT, Placeholder
from psycopg.types.json import Jsonb

from outbox_connectors.shared.kafka.record_headers import Headers
from outbox_connectors.shared.postgres.drivers import Joined
from outbox_consumers import sql
from outbox_consumers.errors import TooManyDeadLetters
from outbox_consumers.event import Event, log_fields
from outbox_consumers.failures.tracebacks import MAX_STORED_CHARACTERS, exc_info, stored_traceback
from outbox_consumers.handlers.redaction import redacted_text
from outbox_consumers.handlers.retry import is_transient, unwrapped
from outbox_consumers.handlers.settings import DeadLetterLimit
from outbox_consumers.inbox.claims import Statements, cursor_of
from outbox_consumers.processes.counters import ConsumerCounters
from outbox_consumers.records.mapped_event import MappedEvent
from outbox_consumers.records.record_layout import RecordLayout

log = logging.getLogger("outbox_consumers")

EVENT: Final = "event"  # the kinds that `find` lists: dead letters, dead jobs and parked events
JOB: Final = "job"
PARKED: Final = "parked"
EPOCH: Final = datetime.fromtimestamp(0, UTC)
MAX_ERROR_CHARACTERS: Final = 8192
# A retried event's position in the job table is its position as a dead letter minus this number. It thus
# comes before the events of its key that are parked, all of which arrived later. If it fails again, it gets
# its old position back, so the dead letters of a key stay in order however often they are retried.
RETRY_SHIFT: Final = 10**15
_COUNTED: Final = "became dead letters, or were parked because their handler cannot read them"
_FIX_AND_RESTART: Final = (
    "deploy code that can handle them, or repair what the handler depends on and restart; no event is lost"
)
_RECORD_KEY: Final = "outbox_record_key"
_EXACT_TYPE: Final = "outbox_exact_type"


@dataclass(frozen=True, slots=True)
class FailureHistory:
    """The failures of an event so far.

    `attempts` is the number of failures that count towards `max_attempts`. Temporary database errors are
    counted separately, in `transient_failures`. `since` is the time of the first failure of either kind.
    """

    attempts: int = 0
    transient_failures: int = 0
    since: datetime | None = None


NO_FAILURES: Final = FailureHistory()


class DeadLetterLimiter:
    """Counts handled events and dead letters, to stop a consumer that exceeds its DeadLetterLimit."""

    WINDOW: Final = 1000

    def __init__(self, limit: DeadLetterLimit) -> None:
        self._limit = limit
        self._in_a_row = 0
        self._events = 0  # handled events and dead letters, since the start
        self._recent: deque[int] = deque()  # the numbers of the dead letters among the last WINDOW events

    def note_handled(self, events: int) -> None:
        """Count successfully handled events. Any success resets the count of consecutive dead letters."""
        if events:
            self._in_a_row = 0
            self._advance(events)

    def check(self) -> None:
        """Raise TooManyDeadLetters if the limit on consecutive dead letters, or on their ratio, is hit."""
        if self._in_a_row >= self._limit.in_a_row:
            raise TooManyDeadLetters(f"{self._in_a_row} events in a row {_COUNTED}", remedy=_FIX_AND_RESTART)
        if len(self._recent) > self._limit.ratio * self.WINDOW:
            raise TooManyDeadLetters(
                f"more than {self._limit.ratio:.0%} of the last {self.WINDOW} events {_COUNTED}",
                remedy=_FIX_AND_RESTART,
            )

    def note_dead_letter(self) -> None:
        self._in_a_row += 1
        self._advance(1)
        self._recent.append(self._events)

    def _advance(self, events: int) -> None:
        self._events += events
        while self._recent and self._recent[0] <= self._events - self.WINDOW:
            self._recent.popleft()


class DeadLetterCopy(Protocol):
    """Receives a copy of each dead letter."""

    def send(self, event: Event, history: FailureHistory, error: BaseException) -> None:
        """Send the copy and wait until the destination has stored it. Raises an error on failure."""


class DeadLetters:
    """Writes the dead letters of one consumer."""

    def __init__(
        self,
        consumer: str,
        table: str,
        limiter: DeadLetterLimiter,
        copies: DeadLetterCopy | None,
        counters: ConsumerCounters,
    ) -> None:
        self.limiter = limiter
        self._counters = counters
        self._consumer = consumer
        self._copies = copies
        self._add = sql.compose("add_dead_letter", table, number=DEFAULT)
        self._add_again = sql.compose("add_dead_letter", table, number=Placeholder("position"))

    def add(
        self,
        cursor: psycopg.Cursor[Any],
        event: Event,
        history: FailureHistory,
        error: BaseException,
        position: int | None = None,
    ) -> None:
        """Insert a dead letter in the caller's transaction, and copy it to the dead letter topic, if any.

        The brokers have acknowledged the copy when this returns. The caller must call `note_added` after its
        commit. Raises TooManyDeadLetters when the limit is exceeded, and NotDelivered when the brokers do not
        accept the copy. For a retried dead letter, `position` is its previous position.

        The event is not claimed here. If the event is already a dead letter, the existing row is kept, but
        the copy is still sent.
        """
        self.limiter.check()
        values = row(self._consumer, event, history, stored_error(error), cursor.connection) | {
            "position": position
        }
        cursor.execute(self._add if position is None else self._add_again, values)
        if self._copies is not None:
            self._copies.send(event, history, error)

    def note_added(self, event: Event, history: FailureHistory, error: BaseException) -> None:
        """Count and log a dead letter. Call this after its transaction has committed."""
        self._counters.dead_letters += 1
        self.limiter.note_dead_letter()
        log.error(
            "dead letter %r after %d attempts: %s", event, history.attempts, describe(error),
            exc_info=exc_info(error), extra=log_fields(event, history.attempts),
        )  # fmt: skip


def row(
    consumer: str,
    event: Event,
    history: FailureHistory,
    error: str,
    conn: psycopg.Connection[Any] | Joined | Statements | None = None,
) -> dict[str, object]:
    """Return the column values for storing an event as a dead letter or a parked event.

    `event_of` can rebuild the original Kafka record from these values, except for its timestamp.

    With a custom RecordLayout, the event's key can differ from the Kafka record's key. The record's key is
    then saved as an extra header, so that it is not lost. The event type is saved in the same way if the
    database of `conn` cannot store it unchanged.
    """
    topic, partition, offset = event.position
    key = event.raw_key
    headers = event.record_headers
    raw_type = event.raw_type or b""
    unicode = _stores_unicode(conn)
    event_type = _escaped(raw_type.decode("utf-8", "backslashreplace"), unicode)

    # `event_of` removes a last header that has one of these two names. So if the record's own last header has
    # such a name, the extra header is added even though it would not otherwise be needed.
    if event_type.encode() != raw_type or (headers and headers[-1][0] == _EXACT_TYPE):
        headers = [*headers, (_EXACT_TYPE, raw_type)]
    if key != event.message.key() or (headers and headers[-1][0] == _RECORD_KEY):
        headers = [*headers, (_RECORD_KEY, event.message.key())]

    return {
        "consumer": consumer,
        "event_id": event.id,
        "event_type": event_type,
        "topic": topic,
        "partition": partition,
        "offset": offset,
        "key": key,
        "payload": event.message.value(),
        "headers": Jsonb([[_json(name, unicode), _json(value, unicode)] for name, value in headers]),
        "attempts": history.attempts,
        "first_failed_at": history.since or datetime.now(UTC),
        "error": _escaped(_shortened(error), unicode),
    }


def storable(text: str, conn: psycopg.Connection[Any] | Statements | None = None) -> str:
    """Shorten and escape untrusted text for the database of `conn`, or for any database if it is None.

    NUL and lone surrogates are always escaped. Non-ASCII characters are escaped unless the database encoding
    is UTF8.
    """
    return _escaped(_shortened(text), _stores_unicode(conn))


def _shortened(text: str) -> str:
    line, separator, trace = text.partition("\n")
    return line[:MAX_ERROR_CHARACTERS] + separator + trace[:MAX_STORED_CHARACTERS]


def _stores_unicode(conn: psycopg.Connection[Any] | Joined | Statements | None) -> bool:
    if isinstance(conn, psycopg.BaseConnection):
        return conn.pgconn.parameter_status(b"server_encoding") == b"UTF8"
    return conn is not None and conn.server_encoding == "UTF8"


def _escaped(text: str, unicode: bool) -> str:
    return text.replace("\0", "\\x00").encode("utf-8" if unicode else "ascii", "backslashreplace").decode()


def event_of(row: dict[str, Any], layout: RecordLayout | None = None) -> Event:
    """Rebuild an event from a table row, using the stored id and type."""
    identifier = row["event_id"]
    packed = identifier.bytes if isinstance(identifier, UUID) else bytes(identifier)
    headers: Headers = [((_bytes(name) or b"").decode(), _bytes(value)) for name, value in row["headers"]]
    key: Any = headers.pop()[1] if headers and headers[-1][0] == _RECORD_KEY else row["key"]
    kind: Any = headers.pop()[1] if headers and headers[-1][0] == _EXACT_TYPE else row["event_type"].encode()
    message = Message(row["topic"], row["partition"], row["offset"], key, row["payload"], headers)
    if layout is None or not row["topic"]:  # jobs added by `put` have no topic and use the native layout
        return Event._from_stored(message, packed, kind)
    event = MappedEvent(message, layout)
    event.restore(packed, kind, row["key"])
    return event


def describe(error: BaseException) -> str:
    """Describe an exception in one line: its class, its redacted text, and any transient error in it."""
    text = " ".join(redacted_text(error).split())
    line = f"{type(error).__name__}: {text}" if text else type(error).__name__

    cause = unwrapped(error)
    return f"{line}, caused by {describe(cause)}" if cause is not error and is_transient(cause) else line


def stored_error(error: BaseException) -> str:
    """Return the value of the `error` column: a one-line description, followed by any whole traceback."""
    trace = stored_traceback(error)
    return describe(error) if trace is None else f"{describe(error)}\n{trace}"


def _json(value: str | bytes | None, unicode: bool) -> object:
    """Encode a header name or value for jsonb: as text if possible, otherwise as {"base64": ...}.

    `unicode` is true if the database encoding is UTF8. Otherwise only ASCII is stored as text.
    """
    if value is None:
        return None
    raw = value.encode() if isinstance(value, str) else value
    try:
        text = raw.decode("utf-8" if unicode else "ascii")
    except UnicodeDecodeError:
        text = "\0"  # selects Base64 below
    return {"base64": b64encode(raw).decode()} if "\0" in text else text


def _bytes(value: object) -> bytes | None:
    if isinstance(value, dict):
        return b64decode(value["base64"])
    return None if value is None else str(value).encode()


# -- Administration: list, retry, discard ----------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ListCursor:
    """A pagination cursor for the combined list of dead letters and dead jobs.

    Dead jobs are sorted by the time of their last failure, so the cursor holds both that time
    (`job_microseconds`) and the row id (`job`). For parked events, `job` is the row id plus RETRY_SHIFT,
    which is never negative.
    """

    letter: int = 0
    job: int = 0
    job_microseconds: int = 0  # since 1970

    def __str__(self) -> str:
        return f"{self.letter}-{self.job}-{self.job_microseconds}"


@dataclass(frozen=True, slots=True)
class DeadLetterFilter:
    """Criteria for selecting dead letters.

    Fields set to None are ignored. `error` matches a substring of the error's first line, not of its
    traceback. `since` applies to the time of the last failure. `jobs_name` is a second name that matches
    in addition to `consumer`, because Webhooks stores its jobs under a separate name.
    """

    consumer: str | None = None
    event_type: str | None = None
    key: str | None = None
    event_id: str | None = None
    since: datetime | None = None
    error: str | None = None
    limit: int | None = None
    after: ListCursor = field(default_factory=ListCursor)
    position: int | None = None
    id_or_key: str | None = None
    jobs_name: str | None = None
    topic: str | None = None
    ignores_case: bool = False  # of `event_type`


def find(
    conn: psycopg.Connection[Any],
    wanted: DeadLetterFilter,
    table: str,
    kind: str = EVENT,
    *,
    whole: bool = True,
) -> list[dict[str, Any]]:
    """Return the matching rows of one kind, oldest first.

    If `whole` is true, the rows include payloads, headers and tracebacks. Dead jobs are ordered by the time
    of their last failure. Other rows are ordered by position. If `whole` is false, long keys and types are
    truncated.
    """
    rows = psycopg.Cursor(conn, row_factory=dict_row)
    values = _filter_values(conn, wanted, kind) | {"whole": whole}
    return rows.execute(sql.of(table)["list_failed"], values, prepare=False).fetchall()


def count(conn: psycopg.Connection[Any], wanted: DeadLetterFilter, table: str, kind: str) -> int:
    """Return how many rows `find` would return."""
    statement = b"SELECT count(*) FROM (" + sql.of(table)["list_failed"] + b") AS found"
    values = _filter_values(conn, wanted, kind) | {"whole": False}
    ((found,),) = cursor_of(conn).execute(statement, values, prepare=False)
    return int(found)


def _filter_values(conn: psycopg.Connection[Any], wanted: DeadLetterFilter, kind: str) -> dict[str, object]:
    after = {EVENT: wanted.after.letter, JOB: wanted.after.job, PARKED: wanted.after.job - RETRY_SHIFT}
    return asdict(wanted) | {
        "key": None if wanted.key is None else wanted.key.encode(),
        "id_or_key": None if wanted.id_or_key is None else wanted.id_or_key.encode(),
        "id_start": _as_start_of_id(wanted.id_or_key),
        "event_type": wanted.event_type and storable(wanted.event_type, conn),
        "error": wanted.error and storable(wanted.error, conn),
        "after": after[kind],
        "after_time": EPOCH + timedelta(microseconds=wanted.after.job_microseconds),
        "kind": kind,
        "suffix": sql.PARKED_SUFFIX,
    }


def _as_start_of_id(text: str | None) -> str | None:
    """Return the text as PostgreSQL spells an id, or None if it is too short to be meant as one."""
    start = (text or "").strip().lower()
    with suppress(ValueError):
        return str(UUID(start))
    return start if re.fullmatch("[0-9a-f]{8}[0-9a-f-]*", start) else None


def retry(
    conn: psycopg.Connection[Any],
    positions: Sequence[int],
    table: str,
    rate: float = 0,
    kind: str = EVENT,
    earlier: int = 0,
) -> set[int]:
    """Queue dead letters for another attempt, and return the positions of those that still were. No commit.

    The dead letters are deleted, and their events are parked ahead of any later events with the same key. The
    consumer handles them in order, and counts their attempts from zero. `rate` limits how many events become
    due per second; 0 means no limit. If `kind` is JOB, dead jobs are retried instead, in their original
    order.

    The event ids stay in the inbox, so a redelivery from Kafka is still skipped as a duplicate.
    """
    statement = sql.of(table)["retry_dead_letters" if kind == EVENT else "durable_retry_dead"]
    values = {"positions": list(positions), "interval": 1 / rate if rate else 0, "earlier": earlier}
    rows = cursor_of(conn).execute(statement, values | {"shift": RETRY_SHIFT, "suffix": sql.PARKED_SUFFIX})
    return {position for (position,) in rows}


def discard(
    conn: psycopg.Connection[Any], positions: Sequence[int], table: str, kind: str = EVENT
) -> set[int]:
    """Delete the dead letters or dead jobs at `positions`, and return the positions of those that existed.

    The event ids stay in the inbox, marked as discarded, so a redelivery is skipped. Does not commit.
    """
    statement = sql.of(table)["discard_dead_letters" if kind == EVENT else "durable_discard"]
    return {position for (position,) in cursor_of(conn).execute(statement, {"positions": list(positions)})}

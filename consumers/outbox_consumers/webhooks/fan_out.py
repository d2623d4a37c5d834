"""Fan events out into delivery jobs, one for each endpoint that subscribes to the event's type."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, Final, NoReturn

import psycopg
from confluent_kafka import Message

from outbox_connectors.record import time_text
from outbox_consumers.durable.jobs import JobWriter
from outbox_consumers.errors import UnreadablePayload
from outbox_consumers.event import Event
from outbox_consumers.records.mapped_event import MappedEvent
from outbox_consumers.webhooks import webhook_tables
from outbox_consumers.webhooks.endpoints import ALL_EVENTS

JOBS_AT_ONCE: Final = 500


class FanOut:
    """Queues delivery jobs for events, using the caller's connection and transaction."""

    def __init__(self, table: str, notify: bool) -> None:
        self._table = table
        self._writer = JobWriter(webhook_tables.CONSUMER, table, notify)

    def enqueue(self, conn: psycopg.Connection[Any], events: Sequence[Event]) -> int:
        """Queue one job per event and subscribed endpoint, in order, and return the number of jobs.

        Raises UnreadablePayload if a payload is not valid JSON.
        """
        # As bytes, because the database's encoding may lack a character of a type.
        types = [ALL_EVENTS.encode(), *{event.raw_type or b"" for event in events}]
        rows = webhook_tables.execute(conn, self._table, "webhook_lock_subscribers", types=types)
        jobs, count = _jobs(events, {row["name"]: row["events"] for row in rows}), 0
        while some := list(islice(jobs, JOBS_AT_ONCE)):
            self._writer.enqueue(conn, some)
            count += len(some)
        return count


def _jobs(events: Sequence[Event], subscribers: Mapping[str, Sequence[str]]) -> Iterator[Event]:
    for event in events:
        kind, body = event.type, b""
        for name, types in subscribers.items():
            if kind in types or ALL_EVENTS in types:
                body = body or body_of(event)
                yield Event.kept(
                    Message(name, 0, 0, event.raw_key, body, []), event.packed_id, event.raw_type
                )


def body_of(event: Event) -> bytes:
    """Build the JSON request body for an event.

    The event type goes in the body, where the signature covers it. In a header it would not be signed. Raises
    UnreadablePayload if the payload is not valid JSON.
    """
    try:
        at = event.occurred_at
        fields = {
            "type": event.type,
            "timestamp": at and time_text(at),
            "key": event.key,
            "version": event.version,
        }
        return f'{json.dumps(fields)[:-1]}, "data": {_data_of(event)}}}'.encode()
    except (ValueError, OverflowError, RecursionError) as error:
        raise UnreadablePayload(f"{event!r} cannot be written as JSON: {error}") from None


def _data_of(event: Event) -> str:
    """Return the payload as JSON text.

    Payloads from our own outbox are passed through unchanged, so numbers lose no precision.
    """
    if isinstance(event, MappedEvent):
        return json.dumps(event.data, default=str, allow_nan=False)
    text = "null" if event.payload is None else event.payload.decode()
    json.loads(text, parse_constant=_refuse_constant)
    return text


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not a number")

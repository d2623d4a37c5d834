"""Collect the events that tests write. Users import `MemoryOutbox` from `outbox_pipeline.testing`."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Self
from uuid import UUID

from outbox_connectors.event import encode
from outbox_connectors.record import OutboxEvent
from outbox_connectors.shared.postgres.drivers import Steps, vendor_of

# Not a context variable: test clients and live servers run the application on other threads.
_started: list[MemoryOutbox] = []


class MemoryOutbox:
    """Collect the events that this process writes, and let `outbox.add` accept SQLite.

    It is meant for tests and development servers. On SQLite, the events are never published.

    Use it as a context manager, or call `start` and `stop`. If several instances are active, the most
    recently started one collects the events.

    Events and transactions are validated as usual, and SQLAlchemy sessions are flushed. On SQLite (with
    Django or SQLAlchemy), no row is written. On PostgreSQL, each event is both collected and written to the
    outbox.

    `events` is a list of OutboxEvent objects in the order in which they were written, with payloads in the
    same form as in `testing.written`. A rollback does not remove an event. On SQLite, a `dedup_key` is
    remembered for as long as its event is in the list.
    """

    def __init__(self) -> None:
        self.events: list[OutboxEvent] = []
        self._id_by_key_hash: dict[bytes, UUID] = {}

    def start(self) -> Self:
        """Start collecting events from all threads."""
        _started.append(self)
        return self

    def stop(self) -> None:
        """Stop collecting. `events` keeps what was collected."""
        if self in _started:
            _started.remove(self)

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _has_key(self, key_hash: bytes) -> bool:
        event_id = self._id_by_key_hash.get(key_hash)
        return any(event.id == event_id for event in self.events)


def is_started() -> bool:
    """Return whether a MemoryOutbox is collecting."""
    return bool(_started)


def collect_one(
    conn: object, event: OutboxEvent, key_hash: bytes | None, insert: Steps[UUID | None]
) -> Steps[UUID | None]:
    """Collect an event unless its dedup key was used before. `insert` is run only on PostgreSQL."""
    memory = _started[-1]
    if vendor_of(conn) == "postgresql":
        is_repeat = (yield from insert) is None
    else:
        is_repeat = key_hash is not None and memory._has_key(key_hash)
    if is_repeat:
        return None

    memory.events.append(_as_stored(event))
    if key_hash is not None:
        memory._id_by_key_hash[key_hash] = event.id
    return event.id


def collect_many(conn: object, events: list[OutboxEvent], insert: Steps[list[UUID]]) -> Steps[list[UUID]]:
    """Collect events and return their ids. `insert` is run only on PostgreSQL."""
    memory = _started[-1]
    if vendor_of(conn) == "postgresql":
        yield from insert

    memory.events.extend(_as_stored(event) for event in events)
    return [event.id for event in events]


def _as_stored(event: OutboxEvent) -> OutboxEvent:
    """Return the event as it would be read from the table. It shares no mutable value with the caller."""
    encoded = encode(event)
    headers = json.loads(encoded.headers or "{}")
    return replace(
        event,
        payload=json.loads(encoded.payload) if isinstance(encoded.payload, str) else encoded.payload,
        headers=None if headers == {} else headers,
        header_columns={name: text for name, text in encoded.header_columns.items() if text},
        traceparent=event.traceparent or None,
        correlation_id=event.correlation_id or None,
        causation_id=event.causation_id or None,
    )

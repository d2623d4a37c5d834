"""Follow events from the outbox to Kafka and the consumer groups. Changes nothing.

The search starts in the partition of the event's key, at the time the event was written. It is widened only
if the record is not found there. If the row no longer exists and the id is a UUIDv7, the id's timestamp is
used.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime, timedelta
from typing import Final
from uuid import UUID

import psycopg
from confluent_kafka import Message
from psycopg import sql

from outbox_connectors.connector.profile import render_for_oldest
from outbox_connectors.definition import Definition, Encoding
from outbox_connectors.errors import Unreachable
from outbox_connectors.record import partition_of
from outbox_connectors.shared.kafka.record_headers import read_headers
from outbox_pipeline.reconciliation import Outcome, Reconciler
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.kafka.offset_reader import OffsetReader, Partition
from outbox_pipeline.servers.kafka.topic_reader import (
    Arrival,
    RecordSearch,
    arrival,
    open_record_search,
    text,
    topic_pattern,
)
from outbox_pipeline.servers.postgres import outbox_shape
from outbox_pipeline.servers.postgres.outbox_shape import EventId, HeaderNames, IdKind, OutboxShape, packed_id
from outbox_pipeline.servers.state.relay_names import relay_names

# The typical and the maximum time by which the writer's clock may be ahead of the publisher's.
USUAL_SKEW: Final = timedelta(seconds=2)
LARGEST_SKEW: Final = timedelta(minutes=10)
COPIES_SECONDS: Final = 2.0  # how long to look for duplicates once every event has been found
COPIES_KEPT: Final = 1000


@dataclass(frozen=True, slots=True)
class Wanted:
    """The events to trace: one id, or the newest `limit` events of a key or of a correlation id."""

    id: EventId | None = None
    key: str | None = None
    correlation: str | None = None
    first_id: EventId | None = None  # `correlation` as an id, because the first event of a chain lacks it
    aggregate_type: str | None = None
    since: datetime | None = None
    limit: int = 10


@dataclass(frozen=True, slots=True)
class Written:
    """An event's row. `transaction` is set only for rows that are still in the outbox table."""

    table: str
    id: str
    aggregate_type: str | None
    key: str | None
    event_type: str | None
    occurred_at: datetime | None
    position: int | None
    transaction: int | None
    relayed_at: datetime | None
    refused: str | None  # why the relay can never publish it
    correlation_id: str | None
    causation_id: str | None


@dataclass(frozen=True, slots=True)
class Trace:
    """The trace of one event.

    `groups` maps each consumer group to whether it has read the event. The value is None if the group has no
    offsets for the topic.
    """

    id: str
    packed_id: bytes
    row: Written | None
    records: tuple[Arrival, ...] = ()  # the oldest first, without their values
    message: Message | None = None  # the first record
    groups: Mapping[str, bool | None] = field(default_factory=dict)
    outcome: Outcome | None = None  # the stored reconciliation result, if the row has no record

    @property
    def written_at(self) -> datetime | None:
        return _time_in(self.packed_id, self.id) or (self.row.occurred_at if self.row else None)


@dataclass(frozen=True, slots=True)
class Traces:
    """The events that were found, the oldest first."""

    events: tuple[Trace, ...]
    no_record: str  # text to show for an event without a record; empty if there is no Kafka
    complete: bool = True  # False: the time ran out before every record in question was read
    unreachable: Unreachable | None = None  # why Kafka could not be searched


def trace(conn: Connection, definition: Definition, wanted: Wanted, seconds: float) -> Traces:
    """Find the rows and records of the wanted events, reading Kafka for at most `seconds`."""
    shape = outbox_shape.read(conn, definition.outbox)
    events = [
        Trace(row.id, outbox_shape.packed_value(shape.id_kind, shape.parse_id(row.id)), row)
        for row in _read_rows(conn, definition, shape, wanted)
    ]
    if not definition.has_kafka or (wanted.correlation is not None and not events):
        return Traces(tuple(events), "")
    try:
        with open_record_search(definition.kafka, seconds) as search:
            found = _Finder(definition, shape, search, wanted, events).run()
        no_record = "no record" if search.complete else "unknown: not found before the search timed out"
        return Traces(
            _look_up_groups(definition, _look_up_outcomes(definition, found)), no_record, search.complete
        )
    except Unreachable as error:
        return Traces(tuple(events), "unknown: Kafka cannot be read", complete=False, unreachable=error)


def _read_rows(conn: Connection, definition: Definition, shape: OutboxShape, wanted: Wanted) -> list[Written]:
    """Read the requested rows.

    The tables are read in the order in which the relay moves rows, so that no row is missed.
    """
    names, null, found = relay_names(definition), sql.NULL, dict[str, Written]()
    standard = {name: sql.Identifier(name) for name in ("aggregate_type", "aggregate_id", "event_type")}
    standard |= {name: sql.Identifier(name) for name in ("id", "occurred_at", "position", "cause")}
    causes = dict.fromkeys(("correlation_id", "causation_id"), null) if shape.live else {}
    tables: dict[str, Mapping[str, sql.Composable]] = {
        names.outbox: {},
        names.history: {"relayed_at": sql.Identifier("relayed_at")},
        names.dead_letter: {**standard, **causes},
    }
    for table, columns in tables.items():
        places = {"table": names.qualified(table), "relayed_at": null, "cause": null, **columns}
        try:
            rows = conn.execute(shape.statement("trace_read_rows", **places), asdict(wanted), prepare=False)
        except psycopg.errors.UndefinedTable:
            if table == names.outbox:
                raise
            continue
        for row in (Written(f"{names.schema}.{table}", *values) for values in rows):
            found[row.id] = row if table == names.outbox else replace(row, transaction=None)
    never = datetime.fromtimestamp(0, UTC)
    return sorted(found.values(), key=lambda row: (row.position or 0, row.occurred_at or never))[
        -wanted.limit :
    ]


def _time_in(packed: bytes, shown: str) -> datetime | None:
    """Return the timestamp of a UUIDv7 id. Returns None for other ids and for timestamps in the future."""
    if str(UUID(bytes=packed)) != shown or packed[6] >> 4 != 7:
        return None
    seconds = int.from_bytes(packed[:6], "big") / 1000
    return datetime.fromtimestamp(seconds, UTC) if seconds < time.time() + LARGEST_SKEW.seconds else None


class _Finder:
    """Searches Kafka for the records of known rows, and for events whose rows no longer exist."""

    def __init__(
        self,
        definition: Definition,
        shape: OutboxShape,
        search: RecordSearch,
        wanted: Wanted,
        events: Iterable[Trace],
    ) -> None:
        self._definition, self._search, self._wanted, self._kind = definition, search, wanted, shape.id_kind
        self._headers = HeaderNames.of(render_for_oldest(definition), shape)
        self._events = {event.packed_id: event for event in events}
        if wanted.id is not None and not self._events:
            packed = outbox_shape.packed_value(self._kind, wanted.id)
            self._events[packed] = Trace(str(wanted.id), packed, None)
        forms = () if wanted.key is None else (wanted.key, json.dumps(wanted.key, ensure_ascii=False))
        self._keys = {form.encode() for form in forms}
        self._awaited = {one for one, event in self._events.items() if not (event.row and event.row.refused)}

    def run(self) -> list[Trace]:
        """Widen the search step by step until every event has a record."""
        start, everywhere = self._start(), self._partitions(by_key=False)
        likely = self._partitions(by_key=True)
        self._read(likely, start, None)
        if self._awaited:
            self._read(everywhere - likely, start, None)
        if self._awaited and start is not None:
            self._read(everywhere, start - LARGEST_SKEW, start)
        if self._keys and start != self._wanted.since and len(self._events) < self._wanted.limit:
            self._read(likely, self._wanted.since, start)  # for events whose rows are gone
        found = [event for event in self._events.values() if event.row or event.records]
        pruned = sorted((one for one in found if not one.row), key=lambda one: _age(one.records[0]))
        return [*pruned, *(one for one in found if one.row)][-self._wanted.limit :]

    def _start(self) -> datetime | None:
        times = [event.written_at for event in self._events.values()]
        if self._definition.record.timestamp:  # the records have the time of the event
            times += [event.row.occurred_at if event.row else None for event in self._events.values()]
        if not times or None in times:
            return self._wanted.since
        return max(min(datetime.now(UTC), *filter(None, times)), datetime.fromtimestamp(0, UTC)) - USUAL_SKEW

    def _partitions(self, *, by_key: bool) -> set[Partition]:
        kafka, wanted, topics = self._definition.kafka, self._wanted, self._search.topics
        rows = [event.row for event in self._events.values() if event.row]
        keyed = {(kafka.topic_of(row.aggregate_type or ""), row.key) for row in rows}
        if wanted.aggregate_type is not None:
            keyed = keyed or {(kafka.topic_of(wanted.aggregate_type), wanted.key)}
        elif not rows or wanted.key is not None:
            own, pattern = [spec.name for spec in kafka.aggregates.values()], topic_pattern(kafka.topic)
            named = (t for t in topics if t in own or (not kafka.only_aggregates and pattern.fullmatch(t)))
            keyed |= {(topic, wanted.key) for topic in named}
        by_key = by_key and self._definition.record.key is Encoding.PLAIN
        return {
            (topic, number)
            for topic, key in keyed
            for number in topics.get(topic, ())
            if not by_key or key is None or number == partition_of(key.encode(), len(topics[topic]))
        }

    def _read(self, partitions: set[Partition], since: datetime | None, until: datetime | None) -> None:
        for message in self._search.find(partitions, since, until, self._is_wanted):
            packed, record = self._id_of(message), replace(arrival(message), value=None)
            event = self._events.get(packed) or Trace(self._text_of(packed, record), packed, None)
            if record in event.records:
                continue
            records = tuple(sorted((*event.records, record), key=_age)[:COPIES_KEPT])
            self._events[packed] = replace(event, records=records, message=event.message or message)
            if self._awaited == {packed}:
                self._search.deadline = min(self._search.deadline, time.monotonic() + COPIES_SECONDS)
            self._awaited.discard(packed)
            self._forget_old()

    def _forget_old(self) -> None:
        """Limit memory use when a key has very many records."""
        if len(self._events) > 2 * self._wanted.limit + COPIES_KEPT:
            pruned = [event for event in self._events.values() if not event.row]
            for event in sorted(pruned, key=lambda one: _age(one.records[0]))[: -self._wanted.limit]:
                del self._events[event.packed_id]

    def _is_wanted(self, message: Message) -> bool:
        packed = self._id_of(message)
        event = self._events.get(packed)
        if event is None or (event.row is None and self._keys):
            return bool(packed) and message.key() in self._keys
        kafka = self._definition.kafka
        return event.row is None or message.topic() == kafka.topic_of(event.row.aggregate_type or "")

    def _id_of(self, message: Message) -> bytes:
        return packed_id(read_headers(message) or [], self._headers) or b""

    def _text_of(self, packed: bytes, record: Arrival) -> str:
        if self._kind is not IdKind.TEXT:
            return outbox_shape.id_text(self._kind, packed, {})
        return next((text(value) or "" for name, value in record.headers if name in self._headers.id), "")


def _age(record: Arrival) -> tuple[float, int]:
    return record.written_at.timestamp() if record.written_at else 0.0, record.offset


def _look_up_outcomes(definition: Definition, events: Sequence[Trace]) -> list[Trace]:
    with Reconciler(definition, store=False) as reconciler:
        return [
            replace(event, outcome=reconciler.outcome_of(event.row.position))
            if event.row and event.row.position is not None and not (event.records or event.row.refused)
            else event
            for event in events
        ]


def _look_up_groups(definition: Definition, events: Sequence[Trace]) -> tuple[Trace, ...]:
    topics = {record.topic for event in events for record in event.records}
    committed: dict[str, dict[Partition, int]] = {}
    for group in definition.watch.groups if topics else ():
        reader = OffsetReader(definition.kafka, group)
        listed = reader.read_partitions()
        committed[group] = reader.read_group_offsets(
            (t, number) for t in topics for number in listed.get(t, ())
        )
    return tuple(
        replace(event, groups={group: _has_read(found, event.records) for group, found in committed.items()})
        if event.records
        else event
        for event in events
    )


def _has_read(committed: Mapping[Partition, int], records: Sequence[Arrival]) -> bool | None:
    if not any(topic == record.topic for topic, _ in committed for record in records):
        return None
    return any(committed.get((record.topic, record.partition), 0) > record.offset for record in records)

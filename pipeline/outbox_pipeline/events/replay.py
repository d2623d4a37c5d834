"""Publish past events to Kafka again.

The events keep their original ids, so consumers with an inbox can skip duplicates.

The relay stores the rows it has published in a history table, and events are read from there. If a
Debezium connector publishes the outbox, published rows stay in the outbox table, so that table is
read as well.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from datetime import datetime
from functools import partial
from typing import Any

from confluent_kafka import KafkaError, KafkaException, Producer
from psycopg.rows import args_row

from outbox_connectors.connector.router_records import NoRecord
from outbox_connectors.definition import Definition
from outbox_connectors.errors import Failed, UsageError
from outbox_connectors.record import Record, Row
from outbox_connectors.shared.text.formatting import RunningTotal
from outbox_connectors.shared.text.quantities import some_of
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline import sql as statements
from outbox_pipeline.connect import registration
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.destinations.kafka.producers import count_fitting, fault_of, local_error, producer_config
from outbox_pipeline.destinations.protocol import Fault
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.provision import preflight
from outbox_pipeline.reconciliation import compaction
from outbox_pipeline.relay import relay_objects
from outbox_pipeline.servers import Connection, time_limits
from outbox_pipeline.servers.kafka import new_client, open_administrator
from outbox_pipeline.servers.kafka.topics import TopicNames
from outbox_pipeline.servers.postgres import outbox_shape, row_format, wide_publications
from outbox_pipeline.servers.postgres.outbox_shape import EventId
from outbox_pipeline.servers.postgres.row_format import RowFormat
from outbox_pipeline.servers.state import publisher
from outbox_pipeline.servers.state.publisher import Publisher
from outbox_pipeline.servers.state.relay_names import RelayNames, relay_names

Undeliverable = Callable[[str, str], None]  # takes a row's id, and why it cannot be published
CHUNK = 500
FLUSH_SECONDS = 60.0


@dataclass(frozen=True, slots=True)
class Selection:
    """The filter that selects the events to republish. An event must match every condition that is set."""

    ids: Sequence[EventId] | None = None
    since: datetime | None = None
    aggregate_type: str | None = None
    aggregate_id: str | None = None
    until: datetime | None = None

    def __str__(self) -> str:
        """Describe the selection for the replay log, or return "" if it has no condition."""
        parts = [
            f"{len(self.ids)} ids ({', '.join(map(str, self.ids[:3]))}…)" if self.ids else "",
            f"since {self.since.isoformat()}" if self.since else "",
            f"until {self.until.isoformat()}" if self.until else "",
            f"aggregate {self.aggregate_type} {self.aggregate_id or ''}".strip()
            if self.aggregate_type
            else "",
        ]
        return ", ".join(part for part in parts if part)


def replay(
    pipeline: Pipeline,
    selection: Selection,
    reason: str,
    *,
    rate: float = 1000.0,
    dry_run: bool = False,
    undeliverable: Undeliverable | None = None,
) -> int:
    """Republish the selected events in outbox order, and return how many were published.

    Before publishing, logs the user, selection, time and reason in the table `<outbox>_replay`, which it
    creates if necessary. A `dry_run` only counts the events. If one of their topics is compacted,
    `selection.until` is ignored, so that no key is left with an older value.

    Raises Failed if Kafka rejects an event. Earlier events remain published. If the callback `undeliverable`
    is given, it is called for each row that can never be published, and the replay continues.

    Sends at most `rate` events per second. Raises UsageError if the selection or reason is empty, Refused if
    the connector's record format differs from the definition's, and Unreachable if a server does not respond.
    """
    conn, definition = pipeline.conn, pipeline.definition
    if selection.ids is not None and not selection.ids:
        raise UsageError("no events are selected: the list of ids is empty", remedy="pass at least one id")
    if not str(selection):
        raise UsageError("no events are selected", remedy="pass --id, --since, --until or --aggregate")
    if not reason.strip():
        raise UsageError("a replay needs a reason", remedy="pass --reason")

    _refuse_other_record_format(conn, definition)
    names = relay_names(definition)
    record_format = row_format.read(conn, definition)
    if selection.since or selection.until:
        record_format.shape.require(
            str(outboxctl("replay --since") if selection.since else outboxctl("replay --until")),
            "occurred_at",
        )

    types = _check_and_read_types(conn, definition, names, selection)
    compacted = compaction.find_compacted_topics(definition, map(definition.kafka.topic_of, types))
    if selection.until and compacted:
        pipeline.on_progress(
            f"topic {compacted[0]} is compacted: later events are published too, "
            "so that no key reverts to an older value"
        )
        selection = replace(selection, until=None)
        _check_and_read_types(conn, definition, names, selection)

    wide_publications.refuse_new_tables(conn, definition.outbox.table, "replay")
    by_time = bool(compacted) and compaction.is_ordered_by_time(conn, definition)
    chunks = _read_chunks(conn, record_format, names, selection, by_time=by_time)
    if dry_run:
        return sum(len(chunk) for chunk in chunks)

    log = {"replay_log": names.qualified(f"{names.outbox}_replay")}
    conn.execute(statements.compose("replay_create_log", **log))
    entry = {"reason": reason, "selection": str(selection)}
    ((entry_id,),) = conn.execute(statements.compose("replay_begin", **log), entry)

    producer = _RowProducer(record_format, undeliverable or _fail)
    sent = 0
    of_total = f" of {len(selection.ids):,}" if selection.ids else ""
    started = time.monotonic()
    for chunk in chunks:
        sent += producer.publish(chunk)
        pipeline.on_progress(RunningTotal(f"sent so far: {sent:,}{of_total}"))
        time.sleep(max(0.0, sent / rate - (time.monotonic() - started)))

    conn.execute(statements.compose("replay_end", **log), {"events": sent, "id": entry_id})
    return sent


def check_ids(pipeline: Pipeline, ids: Sequence[EventId]) -> None:
    """Raise Failed unless each id has a row that can be replayed, and Refused if a privilege is missing."""
    conn, definition, names = pipeline.conn, pipeline.definition, relay_names(pipeline.definition)
    tables = _find_tables_with_published_events(conn, definition, names)
    preflight.check_table_rights(conn, names.schema, dict.fromkeys(tables, ("SELECT",)))

    shape = outbox_shape.read(conn, definition.outbox)
    shape.require(str(outboxctl("replay --id")), "id")
    unknown = [str(event_id) for event_id in dict.fromkeys(ids)]
    for table in tables:
        query = shape.statement("replay_find_unknown", table=names.qualified(table))
        unknown = [event_id for (event_id,) in conn.execute(query, {"ids": unknown})]

    if unknown:
        raise Failed(
            f"no published row was found for {some_of(unknown)}, so nothing was replayed",
            where=f"outbox {definition.outbox.table}",
            remedy=f"check each id with {outboxctl('trace')}. The row may have been deleted, or the event "
            "may not have been published yet",
        )


def add_newest_of_keys(pipeline: Pipeline, selection: Selection) -> Selection:
    """Extend a selection by id so that it includes the newest event of each key in a compacted topic.

    Otherwise the replay would revert the key to an older value. A selection without ids is returned as it is.
    Queries PostgreSQL and Kafka, and raises Refused if a privilege or a topic is missing.
    """
    conn, definition = pipeline.conn, pipeline.definition
    if not selection.ids:
        return selection

    types = _check_and_read_types(conn, definition, relay_names(definition), selection)
    compacted = compaction.find_compacted_topics(definition, map(definition.kafka.topic_of, types))
    if not compacted:
        return selection

    newest = compaction.read_newest_of_keys(conn, definition, selection.ids)
    given = set(selection.ids)
    added = [row for row in newest if row.topic in compacted and row.id not in given]
    if added:
        pipeline.on_progress(
            f"topic {added[0].topic} is compacted: the newest event of each key is published too, "
            "so that no key reverts to an older value"
        )
    return replace(selection, ids=[*selection.ids, *(row.id for row in added)])


def _refuse_other_record_format(conn: Connection, definition: Definition) -> None:
    """Raise Refused if the connector's record format is not the definition's.

    Kafka Connect is queried only if the connector is the outbox's publisher.
    """
    if publisher.read_current(conn, definition) is not Publisher.CDC:
        registration.refuse_other_form(definition, None)
        return
    with ConnectClient(
        definition.connect, timeout=time_limits.REPLAY_ANSWER, patience=time_limits.REPLAY_ANSWER
    ) as client:
        registration.refuse_other_form(definition, client)


def _check_and_read_types(
    conn: Connection, definition: Definition, names: RelayNames, selection: Selection
) -> set[str]:
    """Return the selected aggregate types. Raises Refused if a privilege or a topic is missing."""
    tables = _find_tables_with_published_events(conn, definition, names)
    wanted: dict[str, Sequence[str]] = dict.fromkeys(tables, ("SELECT",))
    wanted[f"{names.outbox}_replay"] = ("SELECT", "INSERT", "UPDATE")
    preflight.check_table_rights(conn, names.schema, wanted)

    values = _query_parameters(selection)
    shape = outbox_shape.read(conn, definition.outbox)
    types = [
        preflight.read_aggregate_types(conn, shape, names.qualified(table), **values) for table in tables
    ]
    preflight.check_event_topics(definition, set().union(*types))
    return set().union(*types)


def _find_tables_with_published_events(
    conn: Connection, definition: Definition, names: RelayNames
) -> list[str]:
    live = relay_objects.read(conn, names)
    tables = [names.history] if live.history else []
    if not live.settings or publisher.read_current(conn, definition) is not Publisher.RELAY:
        tables.append(names.outbox)
    return tables


def _query_parameters(selection: Selection) -> dict[str, Any]:
    ids = None if selection.ids is None else list(selection.ids)
    return asdict(replace(selection, ids=None)) | {"ids": ids}


def _read_chunks(
    conn: Connection, record_format: RowFormat, names: RelayNames, selection: Selection, *, by_time: bool
) -> Iterator[list[Row]]:
    """Yield the selected rows in chunks of up to CHUNK, reading the history table before the outbox.

    The rows of each table are ordered by position, or by `occurred_at` if `by_time` is set. Sets the
    session's time zone to UTC and its date style to ISO.
    """
    values = _query_parameters(selection) | {"by_time": by_time}
    for table in _find_tables_with_published_events(conn, record_format.definition, names):
        places = record_format.places(names.qualified(table))
        query = statements.compose("replay_read_rows", **places)
        conn.execute(statements.get("replay_set_session"))
        # WITH HOLD: the server keeps the result, so that a slow replay holds no snapshot.
        with conn.cursor("replay", withhold=True, row_factory=args_row(Row)) as cursor:
            cursor.execute(query, values, binary=True)
            while chunk := cursor.fetchmany(CHUNK):
                yield chunk


def _fail(event_id: str, cause: str) -> None:
    remedy = "correct the row, then run the command again"
    raise Failed(f"cannot be published: {cause}", where=f"row {event_id}", remedy=remedy)


class _RowProducer:
    """Publishes rows to Kafka in order, and identifies the rows that can never be published."""

    def __init__(self, record_format: RowFormat, undeliverable: Undeliverable) -> None:
        self._format, self._undeliverable = record_format, undeliverable
        self._topics = TopicNames(open_administrator(record_format.definition.kafka))
        self._config = producer_config(record_format.definition)
        self._group_producer = self._open_producer(gapless=True)
        self._single_producer = self._open_producer(gapless=False)

    def publish(self, rows: Sequence[Row]) -> int:
        """Publish `rows`, and return the number of records that the broker acknowledged.

        A row that can never be published is passed to `undeliverable`. Any other error raises Failed.

        Kafka rejects a whole request if one record is invalid, and does not identify that record. To find it,
        the unacknowledged records are resent in groups of 1, 2, 4 and so on. This can duplicate a record that
        was stored but not acknowledged.
        """
        waiting = [(row.id, record) for row in rows if (record := self._make_record(row))]
        published, size = 0, len(waiting)
        while waiting:
            count = count_fitting([record for _, record in waiting[:size]], self._config)
            group, waiting = waiting[:count], waiting[count:]
            producer = self._group_producer if len(group) > 1 else self._single_producer
            accepted, error = _send(producer, [record for _, record in group])
            published += len(accepted)
            size = size * 2 if len(accepted) == len(group) else 1
            if len(accepted) == len(group):
                continue

            if len(group) > 1:
                self._group_producer = self._open_producer(gapless=True)  # a rejection is fatal to it
                waiting = [
                    row_record for index, row_record in enumerate(group) if index not in accepted
                ] + waiting
            elif error is not None and fault_of(error.code()) is Fault.ROW:
                self._undeliverable(group[0][0], f"topic {group[0][1].topic} refuses it: {error.str()}")
            else:
                problem = f"was not published: {error.str() if error else 'the producer has failed'}"
                raise Failed(problem, where=f"row {group[0][0]}", remedy="run the command again")
        return published

    def _make_record(self, row: Row) -> Record | None:
        """Build a row's Kafka record. If that fails, pass the row to `undeliverable` and return None."""
        cause = self._format.why_undeliverable(row)
        try:
            if not cause:
                record = self._format.record(row)
                if not (cause := self._topics.why_impossible(record.topic)):
                    return record
        except NoRecord as error:
            cause = str(error)
        self._undeliverable(row.id, cause)
        return None

    def _open_producer(self, *, gapless: bool) -> Producer:
        """Create a producer. A `gapless` producer stops before any record can overtake a rejected one.

        Such a producer stops with a fatal error, after which confluent-kafka may drop delivery reports. Only
        a producer that is not `gapless` reliably reports why a record was rejected.
        """
        settings = {"enable.gapless.guarantee": gapless, "max.in.flight.requests.per.connection": 1}
        return new_client(Producer, self._config | settings)


def _send(producer: Producer, records: Sequence[Record]) -> tuple[set[int], KafkaError | None]:
    """Send records; return the indexes of the acknowledged ones, and the first error that was reported.

    Raises Failed if Kafka does not answer.
    """
    accepted: set[int] = set()
    errors: list[KafkaError] = []

    def note_report(index: int, error: KafkaError | None, _: object) -> None:
        if error is None:
            accepted.add(index)
        else:
            errors.append(error)

    try:
        for index, record in enumerate(records):
            producer.produce(
                record.topic,
                record.value,
                record.key,
                timestamp=record.timestamp_ms,
                headers=list(record.headers),
                on_delivery=partial(note_report, index),
            )
    except KafkaException as error:
        errors.append(local_error(error))

    _await_reports(producer)
    if len(producer):
        producer.purge()
        problem = f"{len(records) - len(accepted)} events were not published: Kafka does not answer"
        raise Failed(problem, remedy="run the command again")
    return accepted, next(iter(errors), None)


def _await_reports(producer: Producer) -> None:
    """Wait up to FLUSH_SECONDS for the delivery reports of all records."""
    deadline, has_stopped = time.monotonic() + FLUSH_SECONDS, False
    while len(producer) and time.monotonic() < deadline:
        try:
            producer.flush(1.0)
        except (KafkaException, SystemError):  # a fatal error; the next call delivers the remaining reports
            has_stopped = True
        else:
            if has_stopped:
                # librdkafka purges its queues at a fatal error, but now and then the records of another
                # partition remain, and are neither sent nor reported (measured with 2.16).
                producer.purge(in_flight=False, blocking=False)

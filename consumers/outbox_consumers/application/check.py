"""Rehearse a deployment: route, upcast and validate real events, without calling a handler.

Records pass through the reader and the routes of a running consumer. Nothing is written to Kafka or to the
database.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from itertools import chain, groupby
from typing import Any, Final

import psycopg
from confluent_kafka import Message

from outbox_connectors.errors import AccessDenied
from outbox_connectors.shared.text.escaping import excerpt
from outbox_connectors.shared.text.formatting import OnProgress
from outbox_consumers import sql
from outbox_consumers.application import Application
from outbox_consumers.application.consumer_topics import ConsumerTopics, open_consumer_topics
from outbox_consumers.application.receiver import event_reader, open_topics, receiver_of, type_text
from outbox_consumers.consumer import Consumer
from outbox_consumers.durable import DurableInbox
from outbox_consumers.errors import (
    IncompatiblePayload,
    Reject,
    Skip,
    Stopped,
    UnreadablePayload,
    UntypedRecords,
    UsageError,
)
from outbox_consumers.event import Event
from outbox_consumers.failures import dead_letter
from outbox_consumers.failures.administration import cursor_after
from outbox_consumers.failures.dead_letter import DeadLetterFilter, describe
from outbox_consumers.handlers.redaction import redacted_text
from outbox_consumers.handlers.routes import NO_HANDLER, Route, Routes
from outbox_consumers.kafka.offsets import REQUEST_SECONDS
from outbox_consumers.kafka.topic_listing import TopicListing, find_truncated
from outbox_consumers.loop.event_reader import RecordBatch
from outbox_consumers.names.stored_groups import StoredGroup
from outbox_consumers.positions.position import Partition
from outbox_consumers.records.mapped_event import read_event
from outbox_consumers.records.subscription import includes_topic

_PAGE_SIZE: Final = 100  # dead letters in memory
_MAX_TEXT_BYTES: Final = 300
# How the stored error of a dead letter begins if the event had no handler, or a payload that did not fit.
_ERRORS_BEFORE_THE_HANDLER: Final = (
    f"{UnreadablePayload.__name__}:",
    f"{IncompatiblePayload.__name__}:",
    describe(Reject(NO_HANDLER)),
)


class Forecast(StrEnum):
    """What the application would do with an event."""

    STOPS = "stops"  # the consumer
    BLOCKS = "blocks"  # its partition or key
    PARKED = "parked"
    DEAD_LETTER = "dead_letter"  # or a dead job
    UNREADABLE = "unreadable"  # a dead letter if its handler, which has no payload class, reads `data`
    NO_HANDLER = "no_handler"
    TOPIC_NOT_READ = "topic_not_read"  # its type has a handler, but occurs only in topics that are not read
    NO_TYPE = "no_type"
    STILL_FAILS = "still_fails"  # it is a dead letter already
    UNTESTED = "untested"  # a dead letter that reaches its handler, and may have failed in there
    NOW_PASSES = "now_passes"  # a dead letter whose cause is gone
    IGNORED = "ignored"
    PASSES = "passes"


@dataclass(frozen=True, slots=True)
class Prediction:
    """The predicted outcome for an event type. `reason` is the error or the unread topic, if any."""

    forecast: Forecast
    event_type: str
    reason: str = ""


@dataclass(slots=True)
class Rehearsal:
    """Event counts by prediction, and the position (topic/partition/offset) of each first occurrence."""

    records: int = 0
    dead_letters: int = 0
    records_by_type: Counter[str] = field(default_factory=Counter)
    counts: Counter[Prediction] = field(default_factory=Counter)
    examples: dict[Prediction, str] = field(default_factory=dict)
    truncated_topics: list[str] = field(default_factory=list)
    denied_topics: list[str] = field(default_factory=list)  # other topics that could not be searched

    def add(self, prediction: Prediction, record: Message) -> None:
        self.counts[prediction] += 1
        if prediction not in self.examples and record.topic():  # a job from `put` has no topic
            self.examples[prediction] = f"{record.topic()}/{record.partition()}/{record.offset()}"


def rehearse(
    app: Application,
    conn: psycopg.Connection[Any] | None,
    last: int,
    in_pipeline: Callable[[str], bool],
    on_progress: OnProgress,
) -> Rehearsal:
    """Predict how `app` would handle its dead letters and the latest `last` records of each topic.

    `conn` is a connection to the inbox's database, or None if the inbox does not exist yet. A record that has
    become a dead letter is checked only as a dead letter. Records of discarded events are skipped. Raises
    UsageError unless `app` is a Consumer or a DurableInbox. Errors from `open_topics` propagate.

    If a handled type does not occur in these records, the function also searches the last records of the
    other topics for which `in_pipeline` is true.
    """
    if not isinstance(app, Consumer | DurableInbox):
        raise UsageError(f"{app!r} has no handlers to check", remedy="specify a Consumer or a DurableInbox")
    rehearsal = Rehearsal()
    dead_ids: set[bytes] = set()
    if conn is not None:
        discarded = conn.execute(sql.of(app.table)["read_discarded_ids"].decode(), {"consumer": app.name})
        dead_ids = {packed_id for (packed_id,) in discarded}
        for row in _read_dead_letters(app, conn):
            event = dead_letter.event_of(row, app._layout)
            dead_ids.add(event._packed_id)
            rehearsal.dead_letters += 1
            rehearsal.add(_predict_dead_letter(app, event, row["error"]), event.message)
    receiver = receiver_of(app)
    if receiver is not None:
        with open_topics(receiver, on_progress) as topics:
            _rehearse_records(app, receiver, topics, last, dead_ids, rehearsal)
        _search_other_topics(receiver, last, in_pipeline, rehearsal)
    return rehearsal


def examine_name(app: Application, conn: psycopg.Connection[Any], reference: str) -> None:
    """Check the consumer's name as at startup. Raises RenamedConsumer if it would not start."""
    if receiver := receiver_of(app):
        name = replace(receiver._consumer_name(app.table), reference=lambda: reference)
        with open_topics(receiver) as topics:
            name.examine(conn, topics.topic_ids)


def find_old_events(app: Application, own: Sequence[StoredGroup]) -> dict[Partition, range]:
    """Return the offsets in the topics that the consumer would read from their beginning.

    `own` lists its stored groups. Offsets in Kafka are not considered, because that needs another privilege.
    """
    receiver = receiver_of(app)
    if receiver is None or receiver._offset_rules.starts_at_end(is_new=not own):
        return {}

    known_topics = {topic for group in own for topic in group.starts}
    with open_topics(receiver) as topics:
        return {at: offsets for at, offsets in topics.offsets.items() if at[0] not in known_topics}


def last_offsets(offsets: Mapping[Partition, range], count: int) -> dict[Partition, range]:
    """Choose the last `count` offsets of each topic, spread as evenly as possible over its partitions."""
    chosen = {}
    for _, of_topic in groupby(sorted(offsets), key=lambda partition: partition[0]):
        partitions = sorted(of_topic, key=lambda partition: len(offsets[partition]))
        wanted = count
        for index, partition in enumerate(partitions):
            share = min(len(offsets[partition]), wanted // (len(partitions) - index))
            chosen[partition] = range(offsets[partition].stop - share, offsets[partition].stop)
            wanted -= share
    return chosen


def _rehearse_records(
    app: Consumer | DurableInbox,
    receiver: Consumer,
    topics: ConsumerTopics,
    last: int,
    dead_ids: set[bytes],
    rehearsal: Rehearsal,
) -> None:
    rehearsal.truncated_topics = find_truncated(topics.listing, topics.offsets)
    reader = event_reader(receiver, topics)
    for records in topics.read(last_offsets(topics.offsets, last)):
        rehearsal.records += len(records)
        try:
            batch = reader.read(records)
        except UntypedRecords as error:
            rehearsal.add(Prediction(Forecast.STOPS, "", str(error)), records[0])
            return
        for record, prediction in _predict_batch(app, batch, dead_ids):
            rehearsal.records_by_type[prediction.event_type] += 1
            rehearsal.add(prediction, record)


def _search_other_topics(
    receiver: Consumer, last: int, in_pipeline: Callable[[str], bool], rehearsal: Rehearsal
) -> None:
    """Count the events of handled types that occur only in topics which the consumer does not read."""
    subscription = receiver._subscription()
    seen = {prediction.event_type for prediction in rehearsal.counts}
    unseen = {name for name in subscription.types if isinstance(name, bytes) and type_text(name) not in seen}
    if not unseen or any(prediction.forecast is Forecast.STOPS for prediction in rehearsal.counts):
        return

    for topic in sorted(TopicListing(receiver._settings, REQUEST_SECONDS).read_names(())):
        if not in_pipeline(topic) or includes_topic(receiver.topics, topic):
            continue
        try:
            with open_consumer_topics(receiver._settings, [topic]) as other:
                for record in chain.from_iterable(other.read(last_offsets(other.offsets, last))):
                    if (event_type := subscription.read_foreign_type(record)) in unseen:
                        rehearsal.add(
                            Prediction(Forecast.TOPIC_NOT_READ, type_text(event_type), topic), record
                        )
        except AccessDenied:
            rehearsal.denied_topics.append(topic)


def _predict_batch(
    app: Consumer | DurableInbox, batch: RecordBatch, dead_ids: set[bytes]
) -> Iterator[tuple[Message, Prediction]]:
    for place in batch.untyped:
        yield batch.records[place], Prediction(Forecast.NO_TYPE, "")
    for place, raw_type in batch.unhandled:
        forecast = Forecast.IGNORED if raw_type in app._routes.ignored else Forecast.NO_HANDLER
        yield batch.records[place], Prediction(forecast, type_text(raw_type))
    for event in batch.events:
        if event._packed_id not in dead_ids:
            yield event.message, _predict(app, event)


def _predict(app: Consumer | DurableInbox, event: Event) -> Prediction:
    event_type = type_text(event.raw_type)
    route = _handler_route(app._routes, event)
    try:
        if route is None:
            event._route.function(None, event)  # a built-in route, which raises the policy's error
        else:
            _read_payload(route, event)
    except Skip:
        pass
    except Exception as error:
        return Prediction(_forecast_of(app, route, error), event_type, _reason(error, event))
    return Prediction(Forecast.PASSES, event_type)


def _handler_route(routes: Routes, event: Event) -> Route | None:
    if getattr(event, "error", None) is not None:
        return None
    return routes.by_type.get(event.raw_type)


def _read_payload(route: Route, event: Event) -> None:
    route.prepare([event])
    _ = event.data  # without a payload class, the upcasts run only when the handler asks for it


def _forecast_of(app: Consumer | DurableInbox, route: Route | None, error: Exception) -> Forecast:
    if route is not None and isinstance(error, IncompatiblePayload):
        return {"dead_letter": Forecast.DEAD_LETTER, "stop": Forecast.STOPS}.get(
            route.on_failure, Forecast.PARKED
        )
    if isinstance(error, Reject):
        expects_json = route is None or route.payload_class or route.upcasts or isinstance(route.version, int)
        return Forecast.DEAD_LETTER if expects_json else Forecast.UNREADABLE
    if route is None:
        return Forecast.STOPS if isinstance(error, Stopped) else Forecast.BLOCKS
    if isinstance(app, DurableInbox):
        return Forecast.DEAD_LETTER
    return {
        "block": Forecast.BLOCKS,
        "park": Forecast.PARKED,
        "dead_letter": Forecast.DEAD_LETTER,
        "stop": Forecast.STOPS,
    }[route.on_failure]


def _read_dead_letters(
    app: Consumer | DurableInbox, conn: psycopg.Connection[Any]
) -> Iterator[dict[str, Any]]:
    for kind in (dead_letter.EVENT, dead_letter.JOB):
        wanted = DeadLetterFilter(consumer=app.name, limit=_PAGE_SIZE)
        while page := dead_letter.find(conn, wanted, app.table, kind):
            yield from page
            wanted = replace(wanted, after=cursor_after(page[-1], wanted.after))


def _predict_dead_letter(app: Consumer | DurableInbox, event: Event, stored_error: str) -> Prediction:
    was_unreadable = event.raw_type is None
    receiver = receiver_of(app)
    try:
        if was_unreadable and receiver is not None:  # as a retry does: the RecordLayout may have changed
            event = read_event(event.message, receiver._id_rules, receiver._layout)
        route = _handler_route(app._routes, event)
        if route is None:
            raise getattr(event, "error", None) or Reject(NO_HANDLER)
        _read_payload(route, event)
    except Skip:
        pass
    except Exception as error:
        return Prediction(Forecast.STILL_FAILS, type_text(event.raw_type), _reason(error, event))
    if was_unreadable or stored_error.startswith(_ERRORS_BEFORE_THE_HANDLER):
        return Prediction(Forecast.NOW_PASSES, type_text(event.raw_type))
    return Prediction(Forecast.UNTESTED, type_text(event.raw_type), excerpt(stored_error, _MAX_TEXT_BYTES))


def _reason(error: Exception, event: Event) -> str:
    """Describe an error without identifying its event, so that identical errors can be grouped."""
    text = redacted_text(error) if isinstance(error, Reject | Stopped) else describe(error)
    return excerpt(text.replace(f" of {event!r}", "").replace(repr(event), "the event"), _MAX_TEXT_BYTES)

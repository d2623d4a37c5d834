"""A RecordLayout finds the fields of an event in any part of a record, and no record makes it raise."""

from __future__ import annotations

import json
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any
from uuid import UUID

import pytest
from confluent_kafka import Message
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from outbox_consumers import Consumer, Event, RecordLayout, Reject
from outbox_consumers.errors import UntypedRecords, UsageError
from outbox_consumers.event_ids import USUAL, scoped_id
from outbox_consumers.failures.dead_letter import NO_FAILURES, event_of, row
from outbox_consumers.handlers.routes import Route, Routes
from outbox_consumers.loop.event_reader import EventReader
from outbox_consumers.processes.counters import ConsumerCounters
from outbox_consumers.records.mapped_event import read_event
from outbox_consumers.records.record_fields import parse_time
from outbox_consumers.records.record_layout import foreign_layout

ID = "01890a5d-ac96-774b-bcce-b302099a8057"
DATA = {"n": 1}
DEBEZIUM = RecordLayout.named("debezium")
STRUCTURED = RecordLayout.named("cloudevents-structured")


def record(value: object, key: object = b"42", topic: str = "shop.Placed.v1", **headers: str) -> Message:
    raw = [part if isinstance(part, bytes | None) else json.dumps(part).encode() for part in (key, value)]
    return Message(topic, 0, 0, raw[0], raw[1], [(name, text.encode()) for name, text in headers.items()])


def with_schema(payload: object) -> dict[str, object]:
    return {"schema": {"type": "string"}, "payload": payload}


def read(layout: RecordLayout, message: Message) -> Event:
    return read_event(message, USUAL, layout)


def reader(layout: RecordLayout, handled: str = "Placed") -> EventReader:
    routes = Routes()
    routes.add(Route(handled, lambda conn, event: None))
    return EventReader(routes, USUAL, ConsumerCounters(), layout)


SAME_EVENT = [
    (DEBEZIUM, record(DATA, id=ID, eventType="Placed")),
    (DEBEZIUM, record(json.dumps(DATA), "42", id=f'"{ID}"', type='"Placed"')),
    (DEBEZIUM, record(with_schema(json.dumps(DATA)), with_schema(42), topic="Placed", id=ID)),
    (RecordLayout.named("cloudevents-binary"), record(DATA, ce_id=ID, ce_type="Placed")),
    (STRUCTURED, record({"id": ID, "type": "Placed", "data": DATA})),
    (STRUCTURED, record({"id": ID, "type": "Placed", "data": with_schema(DATA)}, "42")),
    (
        STRUCTURED,
        record({"id": ID, "type": "Placed", "data": with_schema(json.dumps(DATA))}, with_schema("42")),
    ),
    (RecordLayout(id="key:id", key="key:of", type="topic:shop.*.v1"), record(DATA, {"id": ID, "of": 42})),
    (RecordLayout(id="key", key="header:k", type="constant:Placed"), record(DATA, ID.encode(), k="42")),
    (
        RecordLayout(id="value:/a.b/id", key="value:k", type=["header:t", "value:m.t"], data="value:d"),
        record({"a.b": {"id": ID}, "k": 42, "m": '{"t": "Placed"}', "d": DATA}, None),
    ),
    (
        RecordLayout(decode=lambda raw: {"n": raw[0]}, decode_key=int.from_bytes),
        record(b"\1", b"\0\x2a", id=ID, event_type="Placed"),
    ),
    (DEBEZIUM, record(DATA, id=ID, type="Placed", outbox_record_key="forged")),
]


@pytest.mark.parametrize(("layout", "message"), SAME_EVENT)
def test_consumer_reads_the_same_event_from_each_kafka_record_format_and_from_storage(
    layout: RecordLayout, message: Message
) -> None:
    fresh = read(layout, message)
    values: dict[str, Any] = row("billing", fresh, NO_FAILURES, "")
    stored = event_of(values | {"headers": values["headers"].obj}, layout)
    for event in fresh, stored:
        assert (event.id, event.type, event.key, event.data) == (UUID(ID), "Placed", "42", DATA)
        assert (event.raw_key, event.message.key(), event.payload) == (b"42", message.key(), message.value())
    assert stored.record_headers == fresh.record_headers


def test_consumer_decodes_binary_payloads_and_tombstones_in_custom_record_formats() -> None:
    assert read(RecordLayout(value_encoding="bytes"), record(b"\xff")).data == b"\xff"
    assert read(STRUCTURED, record({"data_base64": "/w=="})).data == b"\xff"
    assert read(RecordLayout(decode=len), record(None)).data is None


def test_mutating_event_data_does_not_change_the_key_or_version() -> None:
    event = read(RecordLayout(key="value:k", version="value:v"), record({"k": "a", "v": 2}))
    event.data.clear()
    assert (event.key, event.version) == ("a", 2)


def test_numeric_cloudevents_ids_are_deduplicated_per_source_or_else_per_topic() -> None:
    def id_of(source: str | None, topic: str) -> bytes:
        return read(STRUCTURED, record({"id": 17, "source": source}, topic=topic))._packed_id

    assert id_of("/shop", "a") == id_of("/shop", "b") != id_of("/crm", "b")
    assert id_of(None, "a") == scoped_id("a", b"17")


@pytest.mark.parametrize(
    "text",
    ["2026-01-01t00:00:00z", "2026-01-01T01:00+01:00", "2026-01-01 00:00", "1767225600.0"]
    + ["1767225600" + "000" * n for n in range(4)],
)
def test_iso_and_epoch_timestamps_are_parsed(text: str) -> None:
    assert parse_time(text.encode()) == datetime(2026, 1, 1, tzinfo=UTC)


def test_consumer_uses_the_topic_name_as_a_missing_event_type_only_if_a_handler_matches() -> None:
    message = record(DATA, id=ID, messageType="Placed")
    with pytest.raises(UntypedRecords, match="type='header:messageType'"):
        reader(DEBEZIUM).read([message])
    assert reader(RecordLayout.named("debezium", type="header:messageType")).read([message]).events
    assert reader(DEBEZIUM, "shop.Placed.v1").read([message]).events
    assert not reader(RecordLayout(type="topic")).read([message]).events


def test_a_failing_payload_decoder_is_called_once_per_batch_and_no_event_is_skipped() -> None:
    calls = []

    def decode(raw: bytes) -> None:
        calls.append(raw)
        raise TimeoutError

    batch = reader(RecordLayout(type="value:type", decode=decode)).read([record(n) for n in range(5)])
    assert (len(calls), len(batch.events)) == (1, 5)


@pytest.mark.parametrize(
    "wrong",
    [
        {"id": "constant:1"}, {"id": "topic"}, {"type": "eventType"}, {"type": "header:"}, {"key": 1},
        {"type": "topic:shop."}, {"data": "key"}, {"value_encoding": "avro"}, {"decode": "avro"},
    ],
)  # fmt: skip
def test_error_for_an_invalid_consumer_record_format_names_the_wrong_setting(wrong: dict[str, Any]) -> None:
    with pytest.raises(UsageError, match=next(iter(wrong))):
        RecordLayout(**wrong)


def test_consumer_rejects_an_unknown_record_format_name_and_lists_the_known_ones() -> None:
    assert foreign_layout("outbox") is foreign_layout(RecordLayout()) is None
    kafka = {"bootstrap.servers": "localhost:1"}
    with pytest.raises(UsageError, match="cloudevents-binary"):
        Consumer("billing", kafka=kafka, topics=["t"], record="cloudevents")


NAMES = st.sampled_from(["id", "type", "source", "time", "data", "data_base64", "schema", "payload", "k"])
LEAVES: st.SearchStrategy[object] = st.sampled_from(
    [None, True, 1e999, 10**30, "", "\ud800", "\0", "{", [], "0001-01-01T00:00+01:00"]
)
PARTS = st.binary() | st.recursive(LEAVES, lambda inner: st.dictionaries(NAMES, inner))


@pytest.mark.usefixtures("collected_garbage")
@settings(deadline=None, max_examples=60, suppress_health_check=[HealthCheck.too_slow])
@given(PARTS, PARTS)
@example(b"[" * 12_000, b"[" * 2000)
def test_reading_event_fields_of_a_malformed_kafka_record_raises_only_reject_errors(
    value: object, key: object
) -> None:
    for layout, _ in SAME_EVENT:
        event = read(layout, record(value, key))
        row("billing", event, NO_FAILURES, repr(event))
        for name in ("id", "type", "key", "version", "occurred_at", "data"):
            with suppress(Reject):
                getattr(event, name)


def wrapped(payload: object) -> bytes:
    return json.dumps(with_schema(payload), separators=(",", ":")).encode()


@pytest.mark.parametrize(
    "message",
    [
        record(wrapped(json.dumps(DATA)), wrapped("42"), id=ID, eventType="Placed"),
        record(wrapped(json.dumps(DATA)), wrapped("42"), id=ID, event_type="Placed"),
        record(json.dumps(json.dumps(DATA)).encode(), b'"42"', id=ID, event_type="Placed"),
        record(wrapped(json.dumps(DATA)), wrapped("42"), id=ID, messageType="Placed"),
        record(wrapped(json.dumps(DATA)), wrapped("42"), ce_id=ID, ce_type="Placed"),
        record(DATA, wrapped("42"), ce_id=ID, ce_type="Placed"),
        record({"id": ID, "type": "Placed", "data": DATA}),
    ],
)
def test_the_advice_for_an_unknown_format_gives_the_handler_its_payload(message: Message) -> None:
    with pytest.raises(UntypedRecords) as stopped:
        reader(None).read([message])

    setting = stopped.value.remedy.removeprefix("set record=").partition(", which")[0]
    (event,) = reader(foreign_layout(eval(setting))).read([message]).events
    assert (str(event.id), event.key, event.data) == (ID, "42", DATA)


def test_a_payload_of_our_outbox_may_look_like_the_envelope_of_connect() -> None:
    message = record(wrapped(1), id=ID, event_type="Placed", event_version="1")
    assert reader(None).read([message]).events[0].data == with_schema(1)


def test_a_foreign_payload_may_be_a_text_that_starts_like_json() -> None:
    message = record(b'"[urgent] call back"', id=ID, event_type="Placed")
    assert reader(None).read([message]).events[0].data == "[urgent] call back"

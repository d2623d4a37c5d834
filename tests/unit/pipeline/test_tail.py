"""How a record is shown: nothing is lost, nothing is executed by a terminal."""

from __future__ import annotations

import json
from dataclasses import replace
from datetime import UTC, datetime

import pytest

from outbox_connectors.shared.text.escaping import json_text
from outbox_pipeline.cli import tailed_records
from outbox_pipeline.servers.kafka import topic_reader

WHEN = datetime(2026, 11, 29, 12, 0, 0, 5000, tzinfo=UTC)
ID = b"01a2298c-83fe-7433-9df3-79db46703dab"


def arrived(
    value: bytes | None = b'{"total": 99}',
    *,
    key: bytes | None = b"42",
    headers: tuple[tuple[str, bytes | None], ...] = (
        ("id", ID),
        ("event_type", b"OrderPlaced"),
        ("event_version", b"1"),
        ("occurred_at", b"2026-11-29T11:59:59.999000Z"),
        ("traceparent", None),
        ("correlation_id", b"c-1"),
        ("causation_id", None),
        ("headers", b'{"tenant": "acme"}'),
    ),
) -> topic_reader.Arrival:
    return topic_reader.Arrival("outbox.event.order", 3, 17, WHEN, key, value, headers)


def test_tail_command_shows_the_main_fields_of_a_record() -> None:
    assert tailed_records.row(arrived()) == (
        "2026-11-29T11:59:59.999000Z",
        "outbox.event.order",
        "42",
        "OrderPlaced",
        ID.decode(),
        '{"total": 99}',
    )


def test_tail_shows_placeholders_for_tombstones_and_missing_fields() -> None:
    assert tailed_records.row(arrived(None))[5] == "(tombstone)"
    foreign = tailed_records.row(arrived(b"plain", key=None, headers=()))
    assert foreign == (
        "2026-11-29T12:00:00.005000+00:00",
        "outbox.event.order",
        "(no key)",
        "(no type)",
        "(no id)",
        "plain",
    )


def test_tail_escapes_terminal_control_characters() -> None:
    payload = '{"note": "\x1b]0;owned\x07 \u202e\r\n\t\x9b31m"}'.encode()
    shown = tailed_records.row(arrived(payload))[5]
    assert shown == r'{"note": "\x1b]0;owned\x07 \u202e\r\n\t\x9b31m"}'
    assert tailed_records.row(arrived(key=b"\x1b[2J"))[2] == r"\x1b[2J"
    hostile = (("event_type", b"\x1b[31mred"), ("id", b"\xff\x00"))
    assert tailed_records.row(arrived(headers=hostile))[3:5] == (r"\x1b[31mred", r"\xff\x00")


def test_tail_shows_a_binary_payload_as_hex() -> None:
    assert tailed_records.row(arrived(b"\x00\xff"))[5] == "0x00ff"


def test_tail_leaves_non_ascii_text_unescaped() -> None:
    assert tailed_records.row(arrived('"Zoë 東京 🎉"'.encode()))[5] == '"Zoë 東京 🎉"'


def test_tail_json_includes_all_record_fields() -> None:
    assert tailed_records.document(arrived()) == {
        "topic": "outbox.event.order",
        "partition": 3,
        "offset": 17,
        "written_at": "2026-11-29T12:00:00.005000+00:00",
        "key": "42",
        "id": ID.decode(),
        "event_type": "OrderPlaced",
        "event_version": "1",
        "occurred_at": "2026-11-29T11:59:59.999000Z",
        "traceparent": None,
        "correlation_id": "c-1",
        "causation_id": None,
        "headers": {"tenant": "acme"},
        "payload": {"total": 99},
    }


@pytest.mark.usefixtures("collected_garbage")
@pytest.mark.parametrize(
    ("value", "shown"),
    [
        (None, None),
        (b"null", None),
        (b"not json", "not json"),
        (b"\xff", {"hex": "ff"}),
        (b"[" * 100_000, "[" * 100_000),
        (b"", ""),
    ],
)
def test_tail_json_can_represent_any_payload(value: bytes | None, shown: object) -> None:
    document = tailed_records.document(arrived(value))
    assert document["payload"] == shown
    json.dumps(document)


@pytest.mark.parametrize(
    ("template", "topic", "matches"),
    [
        ("outbox.event.{aggregate_type}", "outbox.event.order", True),
        ("outbox.event.{aggregate_type}", "outbox.event.order.line", True),
        ("outbox.event.{aggregate_type}", "outboxXevent.order", False),
        ("outbox.event.{aggregate_type}", "outbox.event.", False),
        ("outbox.event.{aggregate_type}", "a.outbox.event.order", False),
        ("{aggregate_type}-v1", "order-v1", True),
        ("{aggregate_type}-v1", "order-v2", False),
    ],
)
def test_topic_pattern_matches_only_topics_that_fit_the_template(
    template: str, topic: str, matches: bool
) -> None:
    assert bool(topic_reader.topic_pattern(template).fullmatch(topic)) is matches


@pytest.mark.parametrize("milliseconds", [2**62, -(2**62)])
def test_an_out_of_range_record_timestamp_is_read_as_none(milliseconds: int) -> None:
    assert topic_reader._moment(milliseconds) is None


def test_tail_adds_a_note_for_unreadable_headers() -> None:
    strange = replace(arrived(headers=()), unreadable_headers=True)
    assert tailed_records.document(strange)["note"] == "headers unreadable: a name is not UTF-8"
    assert "(headers unreadable: a name is not UTF-8)" in tailed_records.row(strange)
    assert "note" not in tailed_records.document(arrived())


@pytest.mark.parametrize("value", [b'"\\ud800"', b'{"\\udfff": 1}', b"NaN", '"é"'.encode()])
def test_tail_json_stays_valid_for_lone_surrogates_and_nan(value: bytes) -> None:
    line = json_text(tailed_records.document(arrived(value)))
    assert line.encode()
    json.loads(line, parse_constant=pytest.fail)


def test_tail_json_never_rounds_a_number() -> None:
    shown = tailed_records.document(arrived(b"[19.90, 1e2, 12345678901234567890.123456789]"))
    assert shown["payload"] == [19.9, 100.0, "12345678901234567890.123456789"]

"""Ambiguous, oversized and unusually saved input is read correctly, or refused quickly with its cause."""

from __future__ import annotations

import time
from datetime import timedelta

import pytest

from outbox_connectors.definition_file.loading import loads
from outbox_connectors.errors import DefinitionError, UsageError
from outbox_connectors.event import TooLarge, json_text
from outbox_connectors.record import MAX_PAYLOAD_BYTES, JsonText
from outbox_connectors.shared.secret_reference import resolve
from outbox_connectors.shared.text.masking import Secret
from outbox_pipeline.cli.options import moment
from outbox_pipeline.cli.secret_options import connection_string
from unit.connectors.definitions import MINIMAL


def retention_of(text: str) -> timedelta:
    return loads(f"{MINIMAL}\noutbox: {{retention: {text}}}", source="", environ={}).outbox.retention


@pytest.mark.parametrize("text", ["1M", "1 M", "1h 30M"])
def test_a_capital_m_is_neither_a_minute_nor_a_month(text):
    with pytest.raises(DefinitionError, match=r"ambiguous.*a month as 30 days"):
        retention_of(text)


@pytest.mark.parametrize("text", ["60m", "60 Min", "1H"])
def test_other_spellings_of_a_duration_are_accepted(text):
    assert retention_of(text) == timedelta(hours=1)


def test_a_payload_that_expands_beyond_any_memory_is_refused_quickly():
    value = ["text"] * 10
    for _ in range(12):
        value = [value] * 10

    started = time.process_time()
    for payload in value, [{"n": 1}] * 3_000_000, JsonText(f"[{'1,' * 10_000_000}1]"):
        with pytest.raises(TooLarge):
            json_text("payload", payload, MAX_PAYLOAD_BYTES)
    assert time.process_time() - started < 3


def test_a_payload_of_many_small_values_may_fill_the_limit():
    assert (
        len(json_text("payload", [0] * (MAX_PAYLOAD_BYTES // 3), MAX_PAYLOAD_BYTES)) == MAX_PAYLOAD_BYTES - 1
    )


def test_a_file_with_a_secret_may_have_a_byte_order_mark_but_must_be_utf8(tmp_path):
    file = tmp_path / "secret"
    reference = Secret(f"${{file:{file}}}")
    file.write_text("host=db\r\n", "utf-8-sig")
    assert connection_string(f"@{file}", "--dsn") == resolve(reference, {}).value == "host=db"

    file.write_text("host=db\r\n", "utf-16")
    with pytest.raises(UsageError, match="not UTF-8"):
        connection_string(f"@{file}", "--dsn")
    with pytest.raises(DefinitionError, match="not UTF-8"):
        resolve(reference, {})


def test_a_unix_time_is_not_taken_for_a_date():
    assert moment("20260131").day == 31
    with pytest.raises(UsageError, match="ISO 8601"):
        moment("1801011512345")

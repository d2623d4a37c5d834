"""For every record format that the relay accepts, it writes what Debezium's Event Router writes.

Debezium publishes the rows; `replay` publishes them again, built as the relay builds them.
"""

from __future__ import annotations

import json
import random
import re
from dataclasses import replace
from itertools import chain
from typing import Any

import pytest

from outbox_connectors.connector.router_records import RUN_ID, is_same_expansion
from outbox_connectors.definition import Encoding
from outbox_pipeline.servers.kafka.topic_reader import Arrival, Reader, read_arrivals
from support.harness import Pipeline
from support.run_length import SEED
from support.waiting import PATIENCE_SECONDS

TABLE = """CREATE TABLE events (
    id bigserial PRIMARY KEY, kind text NOT NULL, k_text varchar(99), k_uuid uuid NOT NULL, k_number bigint,
    p_text text, p_jsonb jsonb, p_json json, p_bytes bytea, flag boolean, small smallint,
    zoned timestamptz, zoned3 timestamptz(3), zoned0 timestamptz(0), local timestamp, local3 timestamp(3))"""
INSERT = """INSERT INTO events (kind, k_text, k_uuid, k_number, p_text, p_jsonb, p_json, p_bytes, flag, small,
                                zoned, zoned3, zoned0, local, local3)
    SELECT 'order', %(key)s, gen_random_uuid(), n * 1e15, t, j::jsonb, j::json, convert_to(t, 'UTF8'),
           n > 0, n, at, at, at, at, at
    FROM (SELECT %(text)s::text AS t, %(json)s::text AS j, nullif(%(n)s::integer, 3) AS n) AS given,
         LATERAL (SELECT date_trunc('minute', now()) + n * interval '100.25 ms' AS at) AS times"""
EVERY_TYPE = ["k_text:key", "k_uuid", "k_number", "p_jsonb", "flag", "small"]
EVERY_TYPE += ["zoned", "zoned3", "zoned0", "local", "local3", "id:ce_id"]
# key column, payload column, record
FORMATS: dict[str, tuple[str, str, dict[str, Any]]] = {
    "plain": ("k_number", "p_text", {"headers": EVERY_TYPE, "context_headers": True, "timestamp": "local"}),
    "binary": ("k_text", "p_bytes", {"tombstone_on_empty": True, "timestamp": "local3"}),
    "base64": ("k_number", "p_bytes", {"key": "json_with_schema", "value": "json_with_schema"}),
    "string": ("k_text", "p_text", {"key": "json", "value": "json", "tombstone_on_empty": True}),
    "schema": ("k_uuid", "p_json", {"key": "json_with_schema", "value": "json_with_schema"}),
    "expanded": ("k_number", "p_text", {"key": "json", "value": "json", "expand_json": True}),
    "expanded schema": (
        "k_text",
        "p_jsonb",
        {"key": "json_with_schema", "value": "json_with_schema", "expand_json": True},
    ),
    "envelope": ("k_uuid", "p_jsonb", {"value": "json", "envelope": EVERY_TYPE}),
    "expanded envelope": ("k_text", "p_json", {"value": "json", "envelope": ["kind"], "expand_json": True}),
}
CORE_FORMATS = ("plain", "expanded envelope")
DOCUMENTS = [
    None, "null", '"text"', "1.50", "{}", ' {"leading": "blank"}', '{"b": 1, "a": 2, "b": 3}',
    r'{"text": "é \u2028 😀 \" \\ / \n \t \b \u001f \u007f", "😀": "", " ": {"a": {}}}',
    '{"": 1}', '{"": null}',
    '{"none": null, "empty": [], "inner": {"none": null}, "holes": [null, 1], "yes": [true, false]}',
    '{"a": 10.10, "b": 1.0, "c": 0.001, "d": 0.00099, "e": 10000000.0, "f": 12345678.9, "g": -0.0, "h": 1e3}',
    '{"int": 2147483647, "long": 2147483648, "least": -9223372036854775808}',
    '{"mixed": [1, "x"]}', '{"mixed": [1, 1.5]}', '{"mixed": [1, 2147483648]}', '{"nulls": [null]}',
    '[1, "x"]',
    '{"nested": [[1], [], [2, 3]], "deep": [[{"a": {"b": 1}}]]}', '{"nested": [[], []]}',
    '{"lines": [{"a": 1, "b": [2]}, {"a": 3, "b": []}, {"a": 4, "b": null}, {"a": 5}], "x": [{}, null]}',
]  # fmt: skip
NOT_JSON = ["", " \t", "plain", "{broken", '{"a": NaN}', '{"a": 1} trailing']


def _rows() -> list[dict[str, Any]]:
    chance = random.Random(SEED)
    numbers = [round(chance.uniform(-1, 1) * 10 ** chance.randint(-6, 12), 9) for _ in range(2000)]
    documents = [*DOCUMENTS, json.dumps({f"n{at}": number for at, number in enumerate(numbers)})]
    pairs = [*zip(documents, documents, strict=True), *((text, None) for text in NOT_JSON)]
    keys = [None, "", '"ä" 😀', "42"]
    return [
        {"text": text, "json": document, "n": n - 5, "key": keys[n % 4]}
        for n, (text, document) in enumerate(pairs)
    ]


def _comparable(record: Arrival, *, timed: bool) -> Arrival:
    """Leave out what differs between two runs of Debezium too."""
    return replace(
        record,
        offset=0,
        partition=0 if record.key is None else record.partition,
        written_at=record.written_at if timed else None,
        headers=tuple((name, None if name == RUN_ID else value) for name, value in record.headers),
    )


def _as_before_3_8(record: Arrival) -> Arrival:
    """Undo the one change of Debezium 3.8 to these records: the unlike objects of `lines` are optional."""
    flag = b'"optional":%s,"name":"p_jsonb.lines"'
    return replace(record, value=record.value and record.value.replace(flag % b"true", flag % b"false"))


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.core if name in CORE_FORMATS else ()) for name in FORMATS]
)
def test_relay_and_debezium_write_identical_kafka_records_for_every_supported_encoding(
    own_pipeline: Pipeline, name: str
) -> None:
    key, payload, record = FORMATS[name]
    columns = {"aggregate_type": "kind", "aggregate_id": key, "payload": payload}
    outbox = {"table": "events", "columns": columns, "payload": "bytea" if payload == "p_bytes" else "jsonb"}
    pipeline, rows = own_pipeline.changed(outbox=outbox, record=record), _rows()
    pipeline.sql(TABLE)
    applied = pipeline.run("apply", "--no-wait")
    assert applied.code == 0, applied.err
    with pipeline.site.database.connect() as conn:
        conn.cursor().executemany(INSERT, rows)
    kafka = pipeline.site.definition.kafka
    topic = re.compile(kafka.topic_of("order"))

    def read(reader: Reader) -> list[Arrival]:
        found = chain.from_iterable(
            read_arrivals(reader, topic, limit=len(rows), timeout_seconds=PATIENCE_SECONDS)
        )
        ordered = zip(rows, sorted(found, key=lambda one: int(one.header("id") or "")), strict=True)
        return [_comparable(one, timed="timestamp" in record and row["n"] != 3) for row, one in ordered]

    with Reader(kafka) as reader:
        reader.follow(topic)
        debeziums = read(reader)
        replayed = pipeline.run("replay", "--reason", "test", *(f"--id={n + 1}" for n in range(len(rows))))
        assert replayed.code == 0, replayed.err
        for ours, theirs in zip(read(reader), debeziums, strict=True):
            if name == "expanded schema" and ours.value and theirs.value:
                assert is_same_expansion(ours.value, theirs.value, Encoding.JSON_WITH_SCHEMA)
            assert ours == _as_before_3_8(theirs)

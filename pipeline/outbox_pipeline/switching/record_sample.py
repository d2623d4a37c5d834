"""Check that the relay would reproduce the newest records in an outbox's topics byte for byte."""

from __future__ import annotations

import re
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final

from psycopg import sql
from psycopg.rows import args_row

from outbox_connectors.connector.record_format import later_headers
from outbox_connectors.connector.router_records import RUN_ID, NoRecord, is_same_expansion
from outbox_connectors.definition import Definition, Kafka
from outbox_connectors.errors import UsageError
from outbox_connectors.record import COLUMNS, CONTENT_TYPE_HEADER, Row
from outbox_pipeline import sql as statements
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.kafka.topic_reader import Arrival, Reader
from outbox_pipeline.servers.postgres.row_format import RowFormat

PER_PARTITION: Final = 5
MAX_RECORDS: Final = 100
READ_SECONDS: Final = 10.0
_UNSET: Final = {column.unset.encode() for column in COLUMNS if column.unset is not None}


@dataclass(frozen=True, slots=True)
class SampleComparison:
    """The result of checking that the relay would write the same Kafka records as the connector did.

    `equal` is the number of sampled records that the relay reproduced. `problem` explains why the relay must
    not replace the connector, and is empty if the check passed.
    """

    equal: int
    problem: str = ""


def read_newest(kafka: Kafka, topics: Iterable[str]) -> list[Arrival]:
    """Return the last few events of each partition, newest first.

    Reads for up to about READ_SECONDS, and returns at most MAX_RECORDS records. Records without an id header
    are skipped. Does not join a consumer group. May raise Unreachable.
    """
    records: list[Arrival] = []
    with Reader(kafka) as reader:
        reader.follow_last(re.compile("|".join(map(re.escape, topics))), PER_PARTITION)
        deadline = time.monotonic() + READ_SECONDS
        while len(records) < MAX_RECORDS and time.monotonic() < deadline and reader.behind():
            more = reader.read(1.0)
            if records and not more:
                break  # only Kafka transaction markers are left
            records += more

    events = [arrived for arrived in records if arrived.header("id")]
    return sorted(events, key=_written_at, reverse=True)[:MAX_RECORDS]


def compare(
    conn: Connection, row_format: RowFormat, sample: Sequence[Arrival], tables: Sequence[sql.Identifier]
) -> SampleComparison:
    """Check that the relay would reproduce the Kafka records in `sample` from the rows in `tables`.

    Records without a row are skipped, but the check fails if no record has a row. An empty sample passes.
    """
    by_id = _read_rows_of(conn, row_format, sample, tables)
    pairs = [(arrived, row) for arrived in sample if (row := by_id.get(arrived.header("id") or ""))]
    if sample and not pairs:
        problem = (
            f"the newest records have no row in {row_format.shape.table}, so their format cannot be checked"
        )
        return SampleComparison(0, problem)

    for equal, (arrived, row) in enumerate(pairs):
        if part := _differing_part(arrived, row, row_format):
            place = f"offset {arrived.offset} of {arrived.topic}, partition {arrived.partition}"
            return SampleComparison(equal, f"the {part} of the record at {place} cannot be reproduced")
    return SampleComparison(len(pairs))


def _written_at(arrived: Arrival) -> datetime:
    return arrived.written_at or datetime.now(UTC)


def _read_rows_of(
    conn: Connection, row_format: RowFormat, sample: Sequence[Arrival], tables: Sequence[sql.Identifier]
) -> dict[str, Row]:
    ids = []
    for arrived in sample:
        with suppress(UsageError):
            ids.append(row_format.shape.parse_id((arrived.header("id") or "").replace("\0", "")))

    parameters = {
        "ids": ids,
        "since": None,
        "until": None,
        "aggregate_type": None,
        "aggregate_id": None,
        "by_time": False,
    }
    query = sql.SQL(statements.get("replay_read_rows"))
    # The rollback restores the session's time formats.
    with conn.transaction(force_rollback=True), conn.cursor(row_factory=args_row(Row)) as cursor:
        conn.execute(statements.get("replay_set_session"))
        return {
            row.id: row
            for table in tables
            for row in cursor.execute(query.format(**row_format.places(table)), parameters)
        }


def _differing_part(arrived: Arrival, row: Row, row_format: RowFormat) -> str:
    """Return the first part of a record that differs from the record built from its row, or ""."""
    try:
        ours = row_format.record(row)
    except NoRecord:
        return "content"

    record_format = row_format.definition.record
    same_value = ours.value == arrived.value
    if not same_value and record_format.expand_json:
        same_value = is_same_expansion(ours.value or b"", arrived.value or b"", record_format.value)

    same = {
        "topic": ours.topic == arrived.topic,
        "key": ours.key == arrived.key,
        "list of headers": _same_headers(ours.headers, arrived.headers, row_format.definition),
        "value": same_value,
    }
    return next((part for part, is_same in same.items() if not is_same), "")


def _same_headers(
    ours: Sequence[tuple[str, bytes | None]],
    arrived: Sequence[tuple[str, bytes | None]],
    definition: Definition,
) -> bool:
    """Return whether a record has the expected headers, in the expected order.

    A record written before `apply` may lack headers that were added later. For an unset column, the record
    may also have a null header instead of an empty one. The value of the RUN_ID header is not compared.
    """
    later = {CONTENT_TYPE_HEADER, *(header.name for header in later_headers(definition))}
    lacking = later - {name for name, _ in arrived}
    expected = [(name, value) for name, value in ours if name not in lacking]
    if [name for name, _ in expected] != [name for name, _ in arrived]:
        return False

    for (name, our_value), (_, value) in zip(expected, arrived, strict=True):
        was_null = value is None and our_value in _UNSET
        if value != our_value and not was_null and name != RUN_ID:
            return False
    return True

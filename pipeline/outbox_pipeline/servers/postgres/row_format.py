"""Read the rows of an outbox and turn them into the records that its connector would write."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass
from typing import Final

from psycopg import sql
from uuid_utils import uuid7

from outbox_connectors.connector import router_records
from outbox_connectors.connector.profile import render_for_oldest
from outbox_connectors.connector.record_format import content_type_of
from outbox_connectors.connector.router_records import RouterRecords
from outbox_connectors.definition import Definition, Payload
from outbox_connectors.errors import Refused
from outbox_connectors.record import AGGREGATE_TYPE_PATTERN, Record, Row, row_record
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.postgres import outbox_shape
from outbox_pipeline.servers.postgres.outbox_shape import OutboxShape

ONLY_THE_CONNECTOR = "nothing was changed; only the connector itself can publish events in this format"
_AGGREGATE_TYPE: Final = re.compile(AGGREGATE_TYPE_PATTERN)
_NEEDED: Final = ("aggregate_type", "aggregate_id", "event_type", "event_version", "occurred_at")


@dataclass(frozen=True, slots=True)
class RowFormat:
    """The rules for reading an outbox's rows and converting them to Kafka records of the standard format."""

    definition: Definition
    shape: OutboxShape
    texts: tuple[str, ...] = ()  # further columns to read; a row has their values in `headers`

    def places(self, table: sql.Identifier | None = None) -> dict[str, sql.Composable]:
        """Return the SQL to substitute for each `{placeholder}` in a query that reads event rows.

        - `{id}`, `{aggregate_id}` and so on: the columns of the outbox (see `OutboxShape.places`).
        - `{rows}`: the source for the FROM clause. The rows come from `table`, by default the outbox.
        - `{payload_on_the_wire}`: the payload as bytes if its column has type bytea, otherwise as text.
        - `{header_values}`: the header columns, to append to a select list. Empty if there are none.
        """
        binary = self.definition.outbox.payload is Payload.BYTEA
        header_values: sql.Composable = sql.SQL("")
        if self.shape.header_columns and not self.texts:
            header_values = sql.SQL(", ARRAY[{}]").format(outbox_shape.column_list(self.shape.header_columns))
        return self.shape.places() | {
            "header_values": header_values,
            "rows": self.shape.rows(self.texts, table),
            "payload_on_the_wire": sql.SQL("payload" if binary else "payload::text"),
        }

    def record(self, row: Row) -> Record:
        """Convert an outbox row to a Kafka record.

        Raises NoRecord if the row cannot be converted. This never happens with the standard format.
        """
        return row_record(row, self.definition.kafka.topic_of(row.aggregate_type), self.shape.header_columns)

    @staticmethod
    def why_undeliverable(row: Row) -> str | None:
        """Explain why a row can never be published, or return None if the row is valid.

        In the standard table, invalid rows can occur only if its constraints were disabled.
        """
        for name in _NEEDED:
            if getattr(row, name) is None:
                return f"{name} is NULL"
        if not row.aggregate_id:
            return "aggregate_id is empty"
        return _why_no_topic(row)


@dataclass(frozen=True, slots=True, kw_only=True)
class _CustomFormat(RowFormat):
    router: RouterRecords

    def record(self, row: Row) -> Record:
        texts = dict(zip(self.texts, json.loads(row.headers or ""), strict=True))
        return self.router.record(texts, row.payload)

    @staticmethod
    def why_undeliverable(row: Row) -> str | None:
        return _why_no_topic(row)


def _why_no_topic(row: Row) -> str | None:
    aggregate_type = row.aggregate_type or ""
    if aggregate_type in (".", "..") or not _AGGREGATE_TYPE.fullmatch(aggregate_type):
        return f"aggregate_type {aggregate_type[:60]!r} cannot be part of a topic name"
    return None


def read(conn: Connection, definition: Definition) -> RowFormat:
    """Determine how the outbox's rows are converted to Kafka records.

    Raises Refused if the connector's records cannot be reproduced byte for byte.
    """
    shape = outbox_shape.read(conn, definition.outbox)
    if not definition.has_kafka:
        return RowFormat(definition, shape)

    content_type = content_type_of(render_for_oldest(definition))
    if definition.ownership.all_ours and content_type:
        return RowFormat(definition, shape)

    columns = outbox_shape.read_columns(conn, shape.table)
    for obstacle in router_records.unsupported_parts(definition, columns):
        problem = f"the connector's records cannot be reproduced: {obstacle}"
        raise Refused(problem, where=f"table {shape.table}", remedy=ONLY_THE_CONNECTOR)

    router = RouterRecords(definition, columns, str(uuid7()), content_type)
    return _CustomFormat(definition, shape, router_records.used_columns(definition), router=router)

"""Reproduce the Kafka records that Debezium's Event Router builds from outbox rows, without I/O.

Use this module if the definition customizes the table (`outbox.columns`) or the format (`record`). For the
standard table and format, `outbox_connectors.record.row_record` is faster.

The router and Connect's JsonConverter were measured on Debezium 3.7.0.Final with Kafka Connect 4.3.1, and on
3.8.0.Final with 4.4.0 (tests/conformance/test_formats.py).
"""

from __future__ import annotations

import json
import math
import re
from base64 import b64encode
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from decimal import Decimal
from typing import Any, Final, NoReturn

from outbox_connectors.connector.config_view import INTEGER_TYPES, TableColumn
from outbox_connectors.connector.record_format import headers_of
from outbox_connectors.definition import Definition, Encoding, Payload
from outbox_connectors.record import COLUMNS, CONTENT_TYPE_HEADER, Record, wire_time

ConnectSchema = dict[str, Any]  # as JsonConverter prints it; the order of the members matters

_ESCAPED: Final = re.compile(r'[\x00-\x1f"\\\ud800-\udfff\U00010000-\U0010ffff]')
_SHORT_ESCAPES: Final = dict(zip('"\\\b\t\n\f\r', '"\\btnfr', strict=True))


class NoRecord(ValueError):
    """Raised if Debezium would fail on a row, or if the resulting Kafka record cannot be predicted."""


class _NotExpandable(ValueError):
    """Raised if Debezium's Event Router would keep a payload as a string, not convert it to a struct."""


def dumps(value: Any) -> str:
    """Serialize a value to JSON exactly as Kafka Connect's JsonConverter does."""
    if isinstance(value, str):
        return f'"{_ESCAPED.sub(_escape, value)}"'
    if isinstance(value, dict):
        return "{" + ",".join(f"{dumps(name)}:{dumps(member)}" for name, member in value.items()) + "}"
    if isinstance(value, list):
        return "[" + ",".join(map(dumps, value)) + "]"
    return _java_double(value) if isinstance(value, float) else json.dumps(value)


def _escape(match: re.Match[str]) -> str:
    if match[0] in _SHORT_ESCAPES:
        return "\\" + _SHORT_ESCAPES[match[0]]
    units = match[0].encode("utf-16-be", "surrogatepass").hex(" ", 2).upper().split()
    return "".join(f"\\u{unit}" for unit in units)


def _java_double(number: float) -> str:
    """Format a number as Java's Double.toString does.

    Java versions before 19 print one extra digit for a few numbers, which is not reproduced here.
    """
    if math.isinf(number):
        return '"Infinity"' if number > 0 else '"-Infinity"'
    if number == 0 or 1e-3 <= abs(number) < 1e7:
        return repr(number)
    digits, _, exponent = f"{Decimal(repr(number)).normalize():E}".partition("E")
    return f"{digits if '.' in digits else digits + '.0'}E{int(exponent)}"


def expand(payload: str, column: str) -> tuple[Any, ConnectSchema] | None:
    """Parse a JSON payload as Debezium's Event Router does with `table.expand.json.payload=true`.

    Returns the parsed value and its Connect schema, or None if the router would leave the payload as a
    string. Raises NoRecord if the router would fail, or if its output cannot be predicted.

    Like the router, this function drops null fields and empty arrays, and gives all objects in an array the
    same fields. For example, in `{"items": [{"a": 1}, {"b": 2}]}` both items get the fields `a` and `b`.
    These fields are ordered by first appearance. Debezium's order is arbitrary and may differ.
    """
    if not payload.startswith(("{", "[")):
        return None
    try:
        document, _ = json.JSONDecoder(parse_constant=_refuse_constant).raw_decode(payload)
        schema = _schema_of(document, column)
    except (json.JSONDecodeError, _NotExpandable):
        return None
    if schema is None or schema["type"] != "struct":
        raise NoRecord("the payload is a JSON array, which the Event Router cannot expand")
    return _fitted(document, schema), schema


def _refuse_constant(name: str) -> NoReturn:
    raise _NotExpandable(name)


def _type_of(value: Any) -> str:
    if type(value) is int:
        return next((f"int{n}" for n in (32, 64) if -(2 ** (n - 1)) <= value < 2 ** (n - 1)), "double")
    return {str: "string", bool: "boolean", float: "double", list: "array", dict: "struct"}[type(value)]


def _schema_of(value: Any, path: str) -> ConnectSchema | None:
    if value is None or value == []:
        return None
    if isinstance(value, list):
        return {"type": "array", "items": _item_schema(value, path), "optional": True}
    if not isinstance(value, dict):
        return {"type": _type_of(value), "optional": True}
    members = {name: _schema_of(member, f"{path}.{name}" if path else name) for name, member in value.items()}
    if members.get(""):
        raise _NotExpandable(path)  # a field of a schema needs a name
    fields = [{**schema, "field": name} for name, schema in members.items() if schema]
    return {"type": "struct", "fields": fields, "optional": True, **({"name": path} if path else {})}


def _item_schema(items: Sequence[Any], path: str) -> ConnectSchema:
    present = [item for item in items if item is not None]
    if len({_type_of(item) for item in present}) != 1:
        raise _NotExpandable(path)
    if isinstance(present[0], list):
        return _inner_array_schema(present)
    if not isinstance(present[0], dict):
        return {"type": _type_of(present[0]), "optional": True}

    schemas = [schema for item in present if (schema := _schema_of(item, path))]
    fields: dict[str, ConnectSchema] = {}
    for field in (field for schema in schemas for field in schema["fields"]):
        if fields.setdefault(field["field"], field) != field:
            raise NoRecord(
                "an array in the payload holds objects in which the same field has different types"
            )
    alike = all(schema == schemas[0] for schema in schemas)
    return {**schemas[0], "fields": list(fields.values()), "optional": alike}


def _inner_array_schema(arrays: Sequence[list[Any]]) -> ConnectSchema:
    """Return the schema of the first array. Raises NoRecord if another non-empty array does not match it.

    Debezium 3.7 derives the schema from the first array and 3.8 from all arrays, so their output differs.
    """
    if not any(arrays):
        raise _NotExpandable

    first = _schema_of(arrays[0], "")
    with suppress(_NotExpandable):
        if first and all(_schema_of(array, "") in (first, None) for array in arrays[1:]):
            return first
    raise NoRecord(
        "the payload has nested arrays of different shapes, whose output varies by Debezium version"
    )


def _fitted(value: Any, schema: ConnectSchema) -> Any:
    if value is None and not schema["optional"]:
        raise NoRecord("an array in the payload mixes null with objects whose fields differ")
    if value is None:
        return None
    if _type_of(value) != schema["type"] or (schema["type"] == "double" and isinstance(value, int)):
        raise NoRecord("the payload has an integer beyond 64 bits, or nested arrays of different types")
    if isinstance(value, dict):
        return {field["field"]: _fitted(value.get(field["field"]), field) for field in schema["fields"]}
    return [_fitted(item, schema["items"]) for item in value] if isinstance(value, list) else value


def is_same_expansion(ours: bytes, theirs: bytes, encoding: Encoding) -> bool:
    """Return whether two expanded payloads are equal, ignoring differences that Debezium itself produces.

    Object members can be in any order. If the objects in an array have different members, their schema is
    optional in Debezium 3.8 and later, and required in earlier versions.
    """
    try:
        documents = [json.loads(ours), json.loads(theirs)]
        if encoding is Encoding.JSON_WITH_SCHEMA:
            documents = [{**each, "schema": _normalized(each["schema"])} for each in documents]
    except (ValueError, RecursionError, KeyError, TypeError):  # anybody may have written the record
        return False
    return bool(documents[0] == documents[1])


def _normalized(schema: ConnectSchema) -> ConnectSchema:
    if schema["type"] == "array":
        return {**schema, "items": {**_normalized(schema["items"]), "optional": True}}
    if schema["type"] == "struct":
        return {**schema, "fields": {field["field"]: _normalized(field) for field in schema["fields"]}}
    return schema


CONTEXT: Final = "__debezium.context."
RUN_ID: Final = f"{CONTEXT}runId"  # has a new value after each start of a publisher
_ZONED: Final = "timestamp with time zone"
_LOCAL: Final = "timestamp without time zone"
_EPOCH: Final = datetime(1970, 1, 1)
_BLANK: Final = "".join(map(chr, range(33)))  # what Java's String.trim removes
# The defaults of the standard table's optional headers, with the text that Debezium sends for NULL.
_EMPTY_DEFAULTS: Final = {column.default: column.unset for column in COLUMNS if column.default}
# The column types that can be a key or a payload: type and name of their schema in Kafka Connect.
_SCHEMAS: Final[Mapping[str, tuple[str, str]]] = {
    "text": ("string", ""),
    "character varying": ("string", ""),
    "uuid": ("string", "io.debezium.data.Uuid"),
    "json": ("string", "io.debezium.data.Json"),
    "jsonb": ("string", "io.debezium.data.Json"),
    "smallint": ("int16", ""),
    "integer": ("int32", ""),
    "bigint": ("int64", ""),
    "boolean": ("boolean", ""),
}


def used_columns(definition: Definition) -> tuple[str, ...]:
    """Return the names of the columns needed to build a Kafka record, excluding the payload column."""
    record = definition.record
    outbox = definition.outbox
    names = [outbox.column(name) for name in ("id", "aggregate_type", "aggregate_id")]
    names += [placed.column for placed in (*headers_of(definition), *record.envelope)]
    return tuple(dict.fromkeys(name for name in (*names, record.timestamp) if name))


def unsupported_parts(definition: Definition, columns: Mapping[str, TableColumn]) -> Iterator[str]:
    """Yield the reasons why `RouterRecords` cannot reproduce the records of a table."""
    record = definition.record
    outbox = definition.outbox
    key = outbox.column("aggregate_id")
    payload = outbox.column("payload")
    supported = {name: {*_SCHEMAS, _ZONED, _LOCAL} for name in used_columns(definition)}
    supported[key] = set(_SCHEMAS)
    supported[payload] = {"bytea"} if outbox.payload is Payload.BYTEA else set(_SCHEMAS)
    if record.timestamp:
        supported[record.timestamp] = {_LOCAL}
    for name, types in supported.items():
        if name not in columns:
            yield f"there is no column {name}"
        elif columns[name].base_type not in types:
            yield f"column {name} is of type {columns[name].sql_type}"
    for name, encoding in ((key, record.key), (payload, record.value)):
        if encoding is Encoding.JSON_WITH_SCHEMA and name in columns and columns[name].default:
            yield f"column {name} has a default, which becomes part of the schema in each record"
    if record.envelope and record.value is Encoding.JSON_WITH_SCHEMA:
        yield (
            "record.envelope with json_with_schema: the schema's name depends on which row the connector "
            "reads first after a restart"
        )


@dataclass(frozen=True, slots=True)
class RouterRecords:
    """Converts the rows of one table to the Kafka records that Debezium's Event Router would write.

    Call `unsupported_parts()` first to check that the table is supported. `run_id` identifies one run of the
    publishing process. It is written to the header `__debezium.context.runId`. `content_type` is the value of
    the content type header, if the connector adds one.
    """

    definition: Definition
    columns: Mapping[str, TableColumn]
    run_id: str
    content_type: str | None = None

    def record(self, texts: Mapping[str, str | None], payload: str | bytes | None) -> Record:
        """Build the Kafka record for a row.

        `texts` maps each name in `used_columns` to its value in PostgreSQL's text format, with times in UTC.
        Raises NoRecord if the record cannot be reproduced.
        """
        outbox = self.definition.outbox
        try:
            values = {name: _converted(self.columns[name], text) for name, text in texts.items()}
            key = self.columns[outbox.column("aggregate_id")]
            headers = [(name, _plain(value)) for name, value in self._headers(values)]
            if self.content_type and not self._is_tombstone(payload):
                headers.append((CONTENT_TYPE_HEADER, self.content_type.encode()))
            return Record(
                self.definition.kafka.topic_of(values[outbox.column("aggregate_type")]),
                _encoded(values[key.name], _schema(key), self.definition.record.key),
                self._value(payload, values),
                tuple(headers),
                self._timestamp_ms(values),
            )
        except (ValueError, RecursionError) as error:  # also a date or a number that Python cannot parse
            raise NoRecord(str(error)) from None

    def _headers(self, values: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
        if self.definition.record.context_headers:
            yield f"{CONTEXT}connectorLogicalName", self.definition.connect.topic_prefix
            yield f"{CONTEXT}taskId", "0"
            yield f"{CONTEXT}connectorName", "postgresql"
            yield RUN_ID, self.run_id
        yield "id", values[self.definition.outbox.column("id")]
        for placed in headers_of(self.definition):
            yield placed.name, values[placed.column]

    def _is_tombstone(self, payload: str | bytes | None) -> bool:
        record = self.definition.record
        if record.tombstone_on_empty:
            return payload is None or (isinstance(payload, str) and not payload.strip(_BLANK))
        return payload is None and not record.envelope

    def _value(self, payload: str | bytes | None, values: Mapping[str, Any]) -> bytes | None:
        record = self.definition.record
        column = self.columns[self.definition.outbox.column("payload")]
        value = _converted(column, payload)
        schema = _schema(column)
        if record.tombstone_on_empty and self._is_tombstone(payload):
            return None
        if record.expand_json and isinstance(value, str):
            value, schema = expand(value, column.name) or (value, schema)
        if isinstance(value, bytes) and record.value is not Encoding.PLAIN:
            value = b64encode(value).decode()
        if record.envelope:
            value = {"payload": value} | {placed.name: values[placed.column] for placed in record.envelope}
        return _encoded(value, schema, record.value)

    def _timestamp_ms(self, values: Mapping[str, Any]) -> int:
        name = self.definition.record.timestamp
        if not name or values[name] is None:
            return 0
        return int(values[name] // (1000 if _precision(self.columns[name]) > 3 else 1))


def _converted(column: TableColumn, text: str | bytes | None) -> Any:
    if text is None and column.default in _EMPTY_DEFAULTS:
        return _EMPTY_DEFAULTS[column.default]
    if text is None and column.default:
        raise NoRecord(f"column {column.name} is NULL, which Debezium replaces by the column's default")
    if not isinstance(text, str):
        return text
    kind = column.base_type
    if kind == _LOCAL:
        unit = timedelta(microseconds=1 if _precision(column) > 3 else 1000)
        return (datetime.fromisoformat(text) - _EPOCH) // unit
    if kind == _ZONED:
        digits = _precision(column)
        return re.sub(r"\.\d+", lambda fraction: fraction[0][: digits + 1] if digits else "", wire_time(text))
    if kind == "boolean":
        return text == "true"
    return int(text) if kind in INTEGER_TYPES else text


def _precision(column: TableColumn) -> int:
    given = re.search(r"\((\d)\)", column.sql_type)
    return int(given[1]) if given else 6


def _schema(column: TableColumn) -> ConnectSchema:
    kind, name = _SCHEMAS.get(column.base_type, ("bytes", ""))
    return {"type": kind, "optional": column.nullable, **({"name": name, "version": 1} if name else {})}


def _encoded(value: Any, schema: ConnectSchema, encoding: Encoding) -> bytes | None:
    if encoding is Encoding.PLAIN:
        return _plain(value)
    document = {"schema": schema, "payload": value} if encoding is Encoding.JSON_WITH_SCHEMA else value
    return dumps(document).encode()


def _plain(value: Any) -> bytes | None:
    if value is None or isinstance(value, bytes):
        return value
    return (value if isinstance(value, str) else dumps(value)).encode()

"""Point out the columns whose values consumers will not see as they were written.

These are notes rather than problems, because they follow from the defaults of Debezium and Kafka Connect. The
predictions are compared with real records in tests/integration/connect/test_column_notes.py.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from outbox_connectors.connector.config_view import View, passes_filters, understands_filters
from outbox_connectors.connector.record_format import JSON_CONVERTER
from outbox_connectors.connector.table_topics import router_of
from outbox_connectors.connector.versions import TYPE_SINCE
from outbox_connectors.findings import Finding, NextStep, Severity
from outbox_connectors.shared.text.quantities import some_of
from outbox_pipeline.database_checks import autocreate
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.postgres import read_rows
from outbox_pipeline.servers.postgres.captured_tables import CapturedTables

_SOURCE: Final = "measured on Debezium 2.7, 3.2, 3.6 and 3.7"
_CHANGES_FORMAT: Final = "This changes the format of records, so an update needs --accept-change"

# The types for which Debezium copies a column's DEFAULT into the schema of its records.
_WITH_DEFAULT: Final = {
    *("bool", "int2", "int4", "int8", "float4", "float8", "numeric", "bit", "varbit"),
    *("text", "varchar", "bpchar", "enum", "uuid", "json", "jsonb", "xml"),
    *("date", "time", "timestamp", "timestamptz", "interval"),
}
_KNOWN: Final = _WITH_DEFAULT.union(
    TYPE_SINCE,
    ("bytea", "char", "name", "oid", "money", "point", "timetz", "cidr", "inet", "macaddr", "macaddr8"),
    ("int4range", "int8range", "numrange", "daterange", "tsrange", "tstzrange"),
    ("citext", "hstore", "isbn", "ltree", "geography", "geometry"),
)
# Arrays of these types are left out even with include.unknown.datatypes.
_NEVER_IN_ARRAYS: Final = {"interval", "money", "name", "point", "refcursor", "varbit", "xml"}

_KEEP_NULL: Final = ("value.converter.replace.null.with.default", "false")  # Kafka 3.5 and later (KIP-581)
_KEEP_NULL_OF_CONFLUENT: Final = ("value.converter.ignore.default.for.nullables", "true")
_KEEP_NULL_BY_CONVERTER: Final = {
    "": _KEEP_NULL,  # the worker's converter, which is JsonConverter in most installations
    JSON_CONVERTER: _KEEP_NULL,
    "io.confluent.connect.avro.AvroConverter": _KEEP_NULL_OF_CONFLUENT,
}


@dataclass(frozen=True, slots=True)
class CapturedColumn:
    """A column of a captured table."""

    name: str  # schema.table.column
    type: str  # the name in pg_type, after resolving domains; "enum" for any enum; of an array, its elements'
    is_array: bool
    is_domain: bool  # of an array: its elements are
    has_modifier: bool  # such as the precision of a numeric
    is_nullable_with_default: bool


def read(conn: Connection, live: CapturedTables) -> list[CapturedColumn]:
    """Read the columns that the connector sends in change events. Reads only the catalogs, without locks."""
    if not understands_filters(live.config):
        return []

    view = View(live.config)
    oids = [
        table.oid
        for table in autocreate.listed_tables(live)
        if not (live.is_left_out(table) or (live.via_root and table.root != table.name))
        if not (view.is_heartbeat_table(table.name) or table.name == view.get("signal.data.collection"))
        if not router_of(view, table.name)
    ]

    # The column lists have the same syntax as the table lists.
    lists = {f"table.{kind}.list": view.get(f"column.{kind}.list") for kind in ("include", "exclude")}
    columns = read_rows(conn, CapturedColumn, "read_captured_columns", tables=oids)
    return [column for column in columns if passes_filters(lists, column.name)]


def findings(columns: Sequence[CapturedColumn], view: View) -> Iterator[Finding]:
    """Yield the notes about a connector's columns. Performs no I/O."""
    yield from _replaced_nulls(columns, view)
    yield from _unknown_types(columns, view)


def _replaced_nulls(columns: Sequence[CapturedColumn], view: View) -> Iterator[Finding]:
    converter = view.get("value.converter")
    names = [column.name for column in columns if _has_default_in_schema(column, view)]
    if not names or converter not in _KEEP_NULL_BY_CONVERTER:
        return

    key, value = _KEEP_NULL_BY_CONVERTER[converter]
    is_overridden = "value.converter" in view.config  # otherwise, Connect ignores the converter's options
    if is_overridden and (view.get(key).lower() == value or key in view.references):
        return

    cause = f"NULL in {some_of(names)} arrives as the column's DEFAULT"
    advice = f'if consumers need to see NULL, set {key}="{value}"'
    if not converter:
        cause = f"if the worker's converter is JsonConverter, {cause}"
    if not is_overridden:
        advice += (
            ". The option has no effect unless you also copy value.converter and its other options from the "
            "worker's configuration to the connector"
        )
    yield _note("null_as_default", cause, f"{advice}. {_CHANGES_FORMAT}", names).explained(
        "If the DEFAULT is a function such as now(), NULL arrives as a placeholder such as 0 or 1970-01-01"
    )


def _has_default_in_schema(column: CapturedColumn, view: View) -> bool:
    if not column.is_nullable_with_default or column.is_array or column.is_domain:
        return False
    if column.type == "numeric" and not column.has_modifier:  # by default a Struct, which gets no default
        return view.get("decimal.handling.mode").lower() in ("string", "double")
    return column.type in _WITH_DEFAULT


def _unknown_types(columns: Sequence[CapturedColumn], view: View) -> Iterator[Finding]:
    never = [column for column in columns if column.is_array and column.type in _NEVER_IN_ARRAYS]
    never = [column for column in never if not column.is_domain]
    if names := [column.name for column in never]:
        cause = f"records do not contain {some_of(names)}, because Debezium does not support such arrays"
        yield _note("unsupported_array", cause, "if consumers need the values, use text[] or jsonb", names)

    key = "include.unknown.datatypes"
    names = [column.name for column in columns if not _is_known(column, view) and column not in never]
    if names and not view.true(key) and key not in view.references:
        cause = f"records do not contain {some_of(names)}, because Debezium does not know the data type"
        advice = (
            f'if consumers need the values, set {key}="true". They then arrive as bytes, which JSON encodes '
            f"in base64. {_CHANGES_FORMAT}"
        )
        yield _note("unknown_type", cause, advice, names)


def _is_known(column: CapturedColumn, view: View) -> bool:
    if column.is_array and column.is_domain:
        return column.type == "enum"
    is_too_new = column.type in TYPE_SINCE and view.older_than(TYPE_SINCE[column.type])
    return column.type in _KNOWN and not is_too_new


def _note(code: str, cause: str, advice: str, columns: list[str]) -> Finding:
    return Finding(
        cause,
        NextStep(advice),
        code=code,
        severity=Severity.OK,
        source=_SOURCE,
        evidence={"columns": columns},
    )

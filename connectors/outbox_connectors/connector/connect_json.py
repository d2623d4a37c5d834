"""Reproduce the output of Connect's JsonConverter and the Event Router's JSON expansion, without I/O.

Measured on Debezium 3.7.0.Final with Kafka Connect 4.3.1 (tests/conformance/test_formats.py).
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Sequence
from decimal import Decimal
from typing import Any, Final, NoReturn

ConnectSchema = dict[str, Any]  # as JsonConverter prints it; the order of the members matters

_ESCAPED: Final = re.compile(r'[\x00-\x1f"\\\ud800-\udfff\U00010000-\U0010ffff]')
_SHORT_ESCAPES: Final = dict(zip('"\\\b\t\n\f\r', '"\\btnfr', strict=True))


class NoRecord(ValueError):
    """Raised if Debezium would fail on a row, or if the resulting Kafka record cannot be predicted."""


class _NotExpandable(ValueError):
    """Raised if Debezium's Event Router would keep a payload as a string, not convert it to a struct."""


def dumps(value: Any) -> str:
    """Serialize a value to JSON exactly as Kafka Connect's JsonConverter does.

    It adds no spaces, writes floats in Java's notation, and escapes characters such as emoji.
    """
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
    members = {name: _schema_of(one, f"{path}.{name}" if path else name) for name, one in value.items()}
    if members.get(""):
        raise _NotExpandable(path)  # a field of a schema needs a name
    fields = [{**schema, "field": name} for name, schema in members.items() if schema]
    return {"type": "struct", "fields": fields, "optional": True, **({"name": path} if path else {})}


def _item_schema(items: Sequence[Any], path: str) -> ConnectSchema:
    present = [item for item in items if item is not None]
    if len({_type_of(item) for item in present}) != 1:
        raise _NotExpandable(path)
    if not isinstance(present[0], dict):
        if schema := _schema_of(present[0], ""):
            return schema
        raise _NotExpandable(path)
    schemas = [schema for item in present if (schema := _schema_of(item, path))]
    fields: dict[str, ConnectSchema] = {}
    for field in (field for schema in schemas for field in schema["fields"]):
        if fields.setdefault(field["field"], field) != field:
            raise NoRecord(
                "an array in the payload holds objects in which the same field has different types"
            )
    alike = all(schema == schemas[0] for schema in schemas)
    return {**schemas[0], "fields": list(fields.values()), "optional": alike}


def _fitted(value: Any, schema: ConnectSchema) -> Any:
    """Return `value` reshaped to match `schema`, dropping extra members and setting missing ones to None."""
    if value is None and not schema["optional"]:
        raise NoRecord("an array in the payload mixes null with objects whose fields differ")
    if value is None:
        return None
    if _type_of(value) != schema["type"] or (schema["type"] == "double" and isinstance(value, int)):
        raise NoRecord("the payload has an integer beyond 64 bits, or nested arrays of different types")
    if isinstance(value, dict):
        return {field["field"]: _fitted(value.get(field["field"]), field) for field in schema["fields"]}
    return [_fitted(item, schema["items"]) for item in value] if isinstance(value, list) else value

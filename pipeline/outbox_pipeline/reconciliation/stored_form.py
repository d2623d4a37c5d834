"""Convert the checkpoint to and from JSON. Input is validated, because the monitoring role can modify it."""

from __future__ import annotations

import json
import struct
import zlib
from dataclasses import fields, is_dataclass
from enum import Enum
from functools import cache
from types import NoneType, UnionType
from typing import Any, Final, get_args, get_origin, get_type_hints

from outbox_pipeline.reconciliation.checkpoint import MAX_BIGINT, Checkpoint
from outbox_pipeline.reconciliation.expiry import LATEST_TIME
from outbox_pipeline.reconciliation.position_set import PositionSet
from outbox_pipeline.reconciliation.status import Outcome, ReasonCode
from outbox_pipeline.servers.state import format_number

FORMAT: Final = 3


class MalformedCheckpoint(ValueError):
    """The stored text is not a valid checkpoint. The message identifies the field, but omits its content."""


def document(checkpoint: Checkpoint) -> dict[str, Any]:
    """Convert a checkpoint to the JSON document that is stored."""
    return {**_to_json(checkpoint), "format": FORMAT}


def without_times(stored: dict[str, Any]) -> dict[str, Any]:
    """Remove the values that change with time alone, so that an idle pipeline causes no writes.

    The result is never stored. It is only used to detect changes since the last stored checkpoint.
    """
    positions = sorted({mark["position"] for mark in stored["marks"]})
    return {**stored, "marks": positions, "compared_until": stored["compared_until"] is not None}


def parse(text: str, where: str = "the checkpoint") -> Checkpoint:
    """Parse a stored checkpoint. `where` identifies its source in error messages.

    Raises UnknownFormat for an unsupported format number, and MalformedCheckpoint for other invalid input.
    """
    try:
        stored = json.loads(text)
        format_number.check(stored, FORMAT, where)
        stored["groups"] = [_with_known_reason(group) for group in stored.get("groups", ())]
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
        raise MalformedCheckpoint("state is not valid") from None

    checkpoint: Checkpoint = _from_json(Checkpoint, stored, "state")

    # The annotations cannot express these two conditions.
    for mark in checkpoint.marks:
        for name, ends in mark.ends.items():
            if name not in checkpoint.topics or len(ends) > len(checkpoint.topics[name].partitions):
                raise MalformedCheckpoint("state.marks refers to a partition that is not in state.topics")
    if any(len(pair) != 2 for pair in checkpoint.late):
        raise MalformedCheckpoint("state.late is not valid")
    return checkpoint


def _with_known_reason(group: dict[str, Any]) -> dict[str, Any]:
    """Map a reason code from a later release to OTHER, so that the group's events are not forgotten."""
    code = group.get("reason")
    if isinstance(code, str) and code not in list(ReasonCode):
        return {**group, "reason": ReasonCode.OTHER, "detail": code}
    return group


def _to_json(value: Any) -> Any:
    if isinstance(value, PositionSet):
        return value.encoded()
    if is_dataclass(value):
        names = (field.name for field in fields(value) if field.compare)  # the others are not stored
        return {name: _to_json(getattr(value, name)) for name in names}
    if isinstance(value, dict):
        return {key: _to_json(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_to_json(item) for item in value]
    return value.value if isinstance(value, Enum) else value


@cache
def _stored_fields(kind: type) -> dict[str, Any]:
    hints = get_type_hints(kind)
    return {field.name: hints[field.name] for field in fields(kind) if field.compare}


def _from_json(kind: Any, value: Any, path: str) -> Any:
    """Convert a JSON value to the type `kind`. `path` identifies the value in a MalformedCheckpoint."""
    origin, arguments = get_origin(kind), get_args(kind)
    if origin is UnionType:  # always `X | None`
        return None if value is None and NoneType in arguments else _from_json(arguments[0], value, path)
    if origin is list and isinstance(value, list):
        return [_from_json(arguments[0], item, path) for item in value]
    if origin is dict and isinstance(value, dict):
        return {
            _from_json(str, key, path): _from_json(arguments[1], item, path) for key, item in value.items()
        }

    try:
        if kind is PositionSet:
            return PositionSet.decoded(value)
        if kind in (Outcome, ReasonCode):
            return kind(value)
        if isinstance(kind, type) and is_dataclass(kind) and isinstance(value, dict):
            values = {}
            for name, hint in _stored_fields(kind).items():
                if name in value:
                    values[name] = _from_json(hint, value[name], f"{path}.{name}")
            return kind(**values)
    except MalformedCheckpoint:  # it is a ValueError too, and already names the inner field
        raise
    except (ValueError, TypeError, struct.error, zlib.error):
        raise MalformedCheckpoint(f"{path} is not valid") from None

    if not _is_valid_scalar(kind, value):
        raise MalformedCheckpoint(f"{path} is not valid")
    return value


def _is_valid_scalar(kind: Any, value: Any) -> bool:
    # isinstance would accept True and False as numbers.
    if kind is float and type(value) in (int, float):
        return bool(0 <= value <= LATEST_TIME)
    if kind is int and type(value) is int:
        return 0 <= value <= MAX_BIGINT
    return kind in (str, bool) and type(value) is kind

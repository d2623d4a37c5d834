"""Check that a connector's transformations and converters accept the records of Debezium's heartbeats.

A heartbeat's key is a Struct with the field `serverName`. Its value is a Struct with the field `ts_ms`.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from outbox_connectors.checks.finding_kinds import C, W, mistake
from outbox_connectors.checks.renamed_rules import CONVERTER
from outbox_connectors.connector.config_view import View
from outbox_connectors.connector.record_format import (
    DEFAULT_HEARTBEAT_PREFIX,
    DELEGATING_CONVERTERS,
    JSON_CONVERTER,
    ROUTER,
    debezium_heartbeat_topic,
    rejects_structs,
)
from outbox_connectors.connector.table_topics import (
    OF_KAFKA,
    TOPIC_ROUTERS,
    UNWRAP,
    heartbeat_bypass,
    transforms_of_topic,
)
from outbox_connectors.findings import Finding

_TURN_OFF: Final = 'set heartbeat.interval.ms="0"'
_LEAVE_UNCHANGED: Final = (ROUTER, UNWRAP, *TOPIC_ROUTERS, f"{OF_KAFKA}InsertHeader")
# Transformations that fail on a missing field: (the option that sets the field, the heartbeat's field).
_NEED_A_FIELD: Final = {
    f"{OF_KAFKA}ExtractField$Key": ("field", "serverName"),
    f"{OF_KAFKA}ExtractField$Value": ("field", "ts_ms"),
    f"{OF_KAFKA}ValueToKey": ("fields", "ts_ms"),
}


def _rejected_heartbeats(view: View) -> Iterator[Finding]:
    if (
        not view.heartbeats
        or not view.streams
        or any(key.startswith("transforms") for key in view.references)
    ):
        return

    prefix = view.get("topic.heartbeat.prefix", DEFAULT_HEARTBEAT_PREFIX)
    topic = debezium_heartbeat_topic(view.get("topic.prefix") or view.get("database.server.name"), prefix)
    for step in transforms_of_topic(view, topic):
        kind = view.option(step.alias, "type")
        if kind in _NEED_A_FIELD and step.is_certain:
            option, present = _NEED_A_FIELD[kind]
            if view.option(step.alias, option) not in ("", present):
                yield _rejection(view, f"transformation {step.alias} fails on a heartbeat", _bypass(view))
        if kind not in _LEAVE_UNCHANGED:
            return  # it may drop the heartbeat, or turn it into something that the converters accept

    for part in ("key", "value"):
        key = f"{part}.converter"
        converter = view.get(key)
        lacks_delegate = view.is_for_outbox and part == "value" and converter in DELEGATING_CONVERTERS
        is_covered = lacks_delegate or converter == CONVERTER  # by no_delegate and renamed_option
        if rejects_structs(view.config, part) and not is_covered:
            cause = f"{key} {converter.rpartition('.')[2]} cannot write a heartbeat"
            yield _rejection(view, cause, _other_converter(key, converter))


def _bypass(view: View) -> str:
    settings = heartbeat_bypass(view.config)
    if not settings:
        return f"exclude the heartbeat topic from the transformation with a predicate, or {_TURN_OFF}"
    assignments = ", ".join(f'{key}="{value}"' for key, value in settings.items())
    return f"let heartbeats pass unchanged: set {assignments}"


def _other_converter(key: str, converter: str) -> str:
    if "Byte" not in converter and converter not in DELEGATING_CONVERTERS:
        return f"{_TURN_OFF}, or use a converter that accepts a Struct, which changes the format of records"
    return (
        f'set {key}="{DELEGATING_CONVERTERS[0]}" and {key}.delegate.converter.type="{JSON_CONVERTER}", which '
        "write the same bytes and accept heartbeats (this update requires --accept-change). "
        "Alternatively, remove heartbeat.interval.ms"
    )


def _rejection(view: View, cause: str, advice: str) -> Finding:
    is_tolerated = view.get("errors.tolerance").lower() == "all"
    effect = "errors.tolerance=all drops each one" if is_tolerated else "the first one stops the task"
    return mistake(
        "heartbeat_rejected",
        W if is_tolerated else C,
        cause,
        advice,
        "measured on Kafka Connect 4.3.1",
        reason=effect,
        assumes=("topic.heartbeat.prefix", "errors.tolerance"),
        any_format=True,
    )


RULES: Final = (_rejected_heartbeats,)

"""Find the `record=` setting that reads a record which the consumer's own layout cannot. Performs no I/O."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Final

from confluent_kafka import Message

from outbox_connectors.shared.kafka.record_headers import read_headers
from outbox_consumers.errors import Reject, UnreadablePayload
from outbox_consumers.records.record_fields import RecordFields, has_schema
from outbox_consumers.records.record_layout import RecordLayout

_NAMES: Final = ("cloudevents-binary", "cloudevents-structured", "debezium", "debezium-changes")


def advise(message: Message, own: RecordLayout | None) -> str | None:
    """Return the Python text of a setting that gives the record's id, type and payload, or None."""
    for text, layout in _candidates(message, own):
        fields = RecordFields(message, layout)
        with suppress(Reject, UnreadablePayload):
            has_type = fields.text("type") not in (None, (message.topic() or "").encode())
            if has_type and fields.text("id") and not has_schema(fields.data()):
                return text
    return None


def is_wrapped(message: Message) -> bool:
    """Return whether Connect's JsonConverter has put a record's payload into an envelope or a string."""
    value = message.value() or b""
    with suppress(UnreadablePayload):
        if value.startswith(b'{"schema":{"type":'):  # jsonb would have spaces
            return has_schema(RecordFields(message, RecordLayout()).data())
        if value.startswith((b'"{', b'"[')):
            return not isinstance(RecordFields(message, RecordLayout.named("debezium")).data(), str)
    return False


def _candidates(message: Message, own: RecordLayout | None) -> Iterator[tuple[str, RecordLayout]]:
    headers = dict.fromkeys(name for name, _ in read_headers(message) or ())
    likely = [f"header:{name}" for name in headers if _may_be_type(name)]
    only = likely[:1] if len(likely) == 1 else []

    if own is not None and own.decode is None:  # a decoder may need a registry
        yield from (
            (f"type={location!r} in your RecordLayout", replace(own, type=location)) for location in only
        )
    for name in _NAMES:
        yield f"record={name!r}", RecordLayout.named(name)

    wrapped = RecordLayout.named("cloudevents-binary", value_encoding="connect_json")
    yield "record=RecordLayout.named('cloudevents-binary', value_encoding='connect_json')", wrapped
    for location in only:
        yield (
            f"record=RecordLayout.named('debezium', type={location!r})",
            RecordLayout.named("debezium", type=location),
        )


def _may_be_type(name: str) -> bool:
    flat = name.lower().replace("-", "").replace("_", "")
    return flat.endswith("type") and not flat.endswith("contenttype")

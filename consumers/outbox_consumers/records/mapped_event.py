"""Events read from Kafka records that have a custom RecordLayout."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime
from typing import Any

from confluent_kafka import Message

from outbox_connectors.event.payload_classes import to_json
from outbox_consumers.errors import IncompatiblePayload, Reject, UnreadablePayload, UsageError
from outbox_consumers.event import Event, decoded_text
from outbox_consumers.event_ids import IdentityRules, identity_of, unless_blank
from outbox_consumers.records.record_fields import RecordFields, parse_time
from outbox_consumers.records.record_layout import RecordLayout


class MappedEvent(Event):
    """An event whose fields are read according to a RecordLayout.

    If the id, type or key could not be read, `error` holds the exception, and reading `data` raises it. The
    event then has no type, and its id is derived from the record's topic, partition and offset.
    """

    __slots__ = ("_fields", "_raw_key", "error")

    def __init__(self, message: Message, layout: RecordLayout) -> None:
        """Wrap a record without reading its id and type.

        The caller must set them next: `identify` reads them from the record, `restore` takes them from a
        table row, and `fail` marks the record as unreadable.
        """
        self.message = message
        self.error: Exception | None = None
        self._fields = RecordFields(message, layout)
        self._raw_key = message.key()

    def identify(self, id_rules: IdentityRules) -> None:
        """Read the id, type and key from the record, storing any exception in `error` instead of raising."""
        fields = self._fields
        position = self.position
        try:
            with suppress(Reject):  # raised again if the handler reads `key`
                self._raw_key = fields.text("key") or self._raw_key
            self._raw_type = unless_blank(fields.text("type"))
            scope = id_rules.scope_of(position[0], fields.text("source"))
            self._packed_id, hashed = identity_of(
                fields.text("id"), scope, fields.headers(), position, id_rules
            )
        except Exception as error:
            self.fail(error, id_rules)
            return
        if hashed:
            self._id_text = hashed

    def fail(self, error: Exception, id_rules: IdentityRules) -> None:
        """Mark the record as unreadable: keep `error`, and give the event no type and a substitute id."""
        self.error = error
        self._raw_type = None
        self._packed_id = identity_of(None, "", self.record_headers, self.position, id_rules)[0]

    def restore(self, packed_id: bytes, raw_type: bytes, key: bytes | None) -> None:
        """Set the id, type and key that were stored in a table, without reading the record."""
        self._packed_id = packed_id
        self._raw_type = raw_type or None
        self._raw_key = key

    @property
    def raw_key(self) -> bytes | None:
        return self._raw_key

    @property
    def key(self) -> str:
        return decoded_text("key", self._fields.text("key")) or ""

    @property
    def version(self) -> int:
        text = self._fields.text("version")
        try:
            return int(text or 1)
        except ValueError:
            raise IncompatiblePayload(f"the version is not a number: {text!r}") from None

    @property
    def occurred_at(self) -> datetime | None:
        return parse_time(self._fields.text("occurred_at") or b"")

    def _parse(self) -> Any:
        if self.error is not None:
            raise self.error
        return self._fields.data()

    def _json(self) -> str | None:
        parsed = self._parse()
        try:
            return None if parsed is None else to_json(parsed)
        except (TypeError, ValueError, RecursionError) as error:
            raise UnreadablePayload(f"the payload of {self!r} cannot be converted to JSON: {error}") from None


def read_event(message: Message, id_rules: IdentityRules, layout: RecordLayout | None) -> Event:
    """Convert a Kafka record to an `Event`.

    An `Event` is returned even if the record is malformed. An exception is raised only if decoding
    fails for an external reason, such as an unreachable schema registry.
    """
    if layout is None:
        return Event._from_message(message, id_rules)
    event = MappedEvent(message, layout)
    event.identify(id_rules)
    if event.error is not None and not isinstance(event.error, Reject):
        raise event.error
    return event


def as_message(record: Any) -> Message:
    """Convert a confluent-kafka or aiokafka record to a Message. Raises UsageError for anything else."""
    if isinstance(record, Message):
        return record
    with suppress(AttributeError, TypeError):
        if isinstance(record.key, bytes | None) and isinstance(record.value, bytes | None):
            headers = list(record.headers or ())
            return Message(record.topic, record.partition, record.offset, record.key, record.value, headers)
    raise UsageError(
        f"a {type(record).__name__} is not a Kafka record with a key and value in bytes, "
        "which record= requires",
        remedy="pass the records of confluent-kafka or aiokafka, without deserializers",
    )

"""The event of a record that has another layout than our outbox's."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime
from typing import Any

from confluent_kafka import Message

from outbox_consumers.errors import Reject, UnreadablePayload, UsageError
from outbox_consumers.event import Event, decoded_text
from outbox_consumers.identity import IdentityRules, identity_of, unless_blank
from outbox_consumers.records.record_fields import RecordFields, parse_time
from outbox_consumers.records.record_layout import RecordLayout


class MappedEvent(Event):
    """An event whose fields are read as a RecordLayout describes them.

    `error` says why its id, type or key could not be read. Such an event has no type and an id derived from
    its position, and `data` raises the error.
    """

    __slots__ = ("_fields", "_raw_key", "error")

    def __init__(self, message: Message, layout: RecordLayout) -> None:
        """Wrap a record. The caller must then call `identify`, `fail` or `restore`."""
        self.message = message
        self.error: Exception | None = None
        self._fields = RecordFields(message, layout)
        self._raw_key = message.key()

    def identify(self, naming: IdentityRules) -> None:
        """Read id, type and key from the record. Never raises: see `error`."""
        fields, position = self._fields, self.position
        try:
            with suppress(Reject):  # raised again if the handler reads `key`
                self._raw_key = fields.text("key") or self._raw_key
            self._raw_type = unless_blank(fields.text("type"))
            scope = naming.scope_of(position[0], fields.text("source"))
            identity = identity_of(fields.text("id"), scope, fields.headers(), position)
        except Exception as error:
            self.fail(error)
            return
        self.packed_id = identity.packed
        if identity.text:
            self.id_text = identity.text

    def fail(self, error: Exception) -> None:
        """Mark the record as one that could not be read."""
        self.error, self._raw_type = error, None
        self.packed_id = identity_of(None, "", self.record_headers, self.position).packed

    def restore(self, packed_id: bytes, event_type: str, key: bytes | None) -> None:
        """Take id, type and key from the row in which the event is stored."""
        self.packed_id, self._raw_type, self._raw_key = packed_id, event_type.encode() or None, key

    @property
    def raw_key(self) -> bytes | None:
        """The key that the layout locates; the record's own key if there is none."""
        return self._raw_key

    @property
    def key(self) -> str:
        """The aggregate's id."""
        return decoded_text("key", self._fields.text("key")) or ""

    @property
    def version(self) -> int:
        """Version of the payload as it was written. 1 for a record without a version."""
        text = self._fields.text("version")
        try:
            return int(text or 1)
        except ValueError:
            raise UnreadablePayload(f"the version is not a number: {text!r}") from None

    @property
    def occurred_at(self) -> datetime | None:
        """When it happened, by the writer's clock (UTC). None for a record without a time."""
        return parse_time(self._fields.text("occurred_at") or b"")

    @property
    def data(self) -> Any:
        """The payload, decoded, in the version that the handler expects; None for a tombstone."""
        if self.error is not None:
            raise self.error
        if not hasattr(self, "_data"):
            data = self._fields.data()
            self._data = data if data is None else self._upcast(data)
        return self._data


def read_event(message: Message, naming: IdentityRules, layout: RecordLayout | None) -> Event:
    """Create an event from a record, even if the record is malformed.

    An error from one of the layout's decoders is raised unless it indicates a malformed record.
    """
    if layout is None:
        return Event.of(message, naming)
    event = MappedEvent(message, layout)
    event.identify(naming)
    if event.error is not None and not isinstance(event.error, Reject):
        raise event.error
    return event


def as_message(record: Any) -> Message:
    """Accept a record of confluent-kafka or aiokafka. Raises UsageError for anything else."""
    if isinstance(record, Message):
        return record
    with suppress(AttributeError, TypeError):
        if isinstance(record.key, bytes | None) and isinstance(record.value, bytes | None):
            headers = list(record.headers or ())
            return Message(record.topic, record.partition, record.offset, record.key, record.value, headers)
    raise UsageError(
        f"record= is set, but a {type(record).__name__} is not a Kafka record with key and value as bytes",
        remedy="pass the records of confluent-kafka or aiokafka, without deserializers",
    )

"""Count the events without a handler by type, and warn about types that are not declared as ignored."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Collection
from typing import Final

from confluent_kafka import Message

from outbox_connectors.shared.text.escaping import excerpt
from outbox_connectors.shared.text.shell import outboxctl

log = logging.getLogger("outbox_consumers")

# Producers can send arbitrary types, so their number and length are limited.
MAX_TYPES: Final = 100
MAX_NAME_BYTES: Final = 200
OTHER_TYPES: Final = "(other types)"


class SkippedTypes:
    """Counts skipped events since the consumer started. Only one thread writes, and reads need no lock."""

    def __init__(self) -> None:
        self._counts: Counter[tuple[str, bool]] = Counter()

    def counts(self) -> dict[tuple[str, bool], int]:
        """Return the number of skipped events, keyed by (event type, whether the type is ignored)."""
        return dict(self._counts)

    def note(
        self, record: Message, event_type: bytes, ignored: Collection[bytes], *, defers: bool = False
    ) -> None:
        """Count a skipped record, and warn on the first record of a type that is not ignored.

        `defers` is true if such events are owed to their first handler.
        """
        name = excerpt(event_type.decode("utf-8", "backslashreplace"), MAX_NAME_BYTES)
        declared = event_type in ignored
        if not declared and (name, False) not in self._counts:
            if len(self._counts) >= MAX_TYPES + len(ignored):
                name = OTHER_TYPES
            if (name, False) not in self._counts:
                _warn(name, record, defers=defers)
        self._counts[name, declared] += 1


def _warn(name: str, record: Message, *, defers: bool) -> None:
    verb = "deferring" if defers else "skipping"
    afterwards = (
        "which will then receive them" if defers else f"and redeliver the events with {outboxctl('rewind')}"
    )
    log.warning(
        "no handler for %s: %s such events, starting at record %s/%s/%s. If that is intended, add the "
        "type to app.ignore(...). Otherwise add a handler, %s",
        name, verb, record.topic(), record.partition(), record.offset(), afterwards,
    )  # fmt: skip

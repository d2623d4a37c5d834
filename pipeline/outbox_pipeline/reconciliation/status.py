"""Data classes for the results of the reconciliation."""

from __future__ import annotations

from dataclasses import asdict, dataclass, replace
from enum import Enum, StrEnum, auto
from typing import Any, Final
from uuid import UUID

from outbox_connectors.shared.text.shell import Command, outboxctl


class Awaited(Enum):
    """What keeps `ReconciliationStatus.compared_until` from moving."""

    OPEN_TRANSACTION = auto()
    PUBLISHER = auto()
    CATCHING_UP = auto()
    SERVER = auto()


_AWAITED: Final = {
    None: "",
    Awaited.OPEN_TRANSACTION: "an open transaction that writes to the outbox",
    Awaited.PUBLISHER: "the publisher",
    Awaited.CATCHING_UP: "the comparison with Kafka to catch up",
}


class Outcome(StrEnum):
    """The delivery status of a row."""

    DELIVERED = "delivered"  # its record was read from Kafka
    IN_FLIGHT = "in_flight"  # not found yet, and the publisher may still send it
    MISSING = "missing"  # the publisher has confirmed a later point, and the record is not there
    UNKNOWN = "unknown"  # not found, for a reason that may be harmless, such as retention
    SUPERSEDED = "superseded"  # not found, but its compacted topic has a later record of its key
    WRITTEN_OFF = "written_off"  # an operator has accepted its loss


class ReasonCode(StrEnum):
    """The reason for a row's outcome. The codes are stored; use `OutcomeCount.why` for display."""

    NONE = ""  # the publisher has simply passed the row
    OTHER = "other"  # a reason from a later release; the detail is that release's code
    TOPIC_DELETED = "topic_deleted"
    TOPIC_DELETED_WITHOUT_ROWS = "topic_deleted_without_rows"
    TOPIC_RENAMED = "topic_renamed"
    BEFORE_FIRST_LOOK = "before_first_look"
    EXPIRED_UNREAD = "expired_unread"
    REMOVED_EARLY = "removed_early"
    REMOVED_AFTER_DELIVERY = "removed_after_delivery"
    KEY_DELETED = "key_deleted"
    OLDER_RECORD = "older_record"
    OTHER_TOPIC = "other_topic"  # the detail says why records may be in another topic
    ROW_DELETED = "row_deleted"
    SHARED_POSITION = "shared_position"
    NO_ORDER = "no_order"
    COMPACTED = "compacted"
    OPERATOR = "operator"  # the detail is the reason that was given for the write-off


_SENTENCES: Final = {
    ReasonCode.NONE: "",
    ReasonCode.OTHER: "{detail}",
    ReasonCode.TOPIC_DELETED: "topic {topic} was deleted",
    ReasonCode.TOPIC_DELETED_WITHOUT_ROWS: (
        "topic {topic} was deleted or replaced after the events had been removed from the outbox (the "
        "count is an upper bound)"
    ),
    ReasonCode.TOPIC_RENAMED: (
        "kafka.topic was changed. According to the checkpoint, the events were delivered to the previous "
        "topic"
    ),
    ReasonCode.BEFORE_FIRST_LOOK: (
        "the events are older than all records with an event id that Kafka held when verification started"
    ),
    ReasonCode.EXPIRED_UNREAD: (
        "Kafka's retention removed the records from that period before they could be checked"
    ),
    ReasonCode.REMOVED_EARLY: (
        "the events predate the oldest record in their partition, but are within the retention period"
    ),
    ReasonCode.REMOVED_AFTER_DELIVERY: (
        "Kafka deleted the events' records early, for example after retention.ms was lowered. According to "
        "the checkpoint, the events were delivered"
    ),
    ReasonCode.KEY_DELETED: (
        "the events' keys were deleted from the compacted topic before delivery could be checked"
    ),
    ReasonCode.OLDER_RECORD: (
        "the records with the same ids may be older than the events. Either an id was reused or a clock is "
        "wrong"
    ),
    ReasonCode.OTHER_TOPIC: "{detail}",
    ReasonCode.ROW_DELETED: "the events' rows were deleted before their records were found in Kafka",
    ReasonCode.SHARED_POSITION: (
        "the events' rows have the same positions as other rows. Run {audit} to check these events"
    ),
    ReasonCode.NO_ORDER: "topic {topic} is compacted, and the order of the outbox rows is unknown",
    ReasonCode.COMPACTED: "topic {topic} is compacted",
    ReasonCode.OPERATOR: "{detail}",
}

# Rows with these outcomes must not be deleted, and the search for their records continues.
UNRESOLVED: Final = (Outcome.MISSING, Outcome.UNKNOWN)
# Why events are unknown although the checkpoint has seen their records.
ONCE_DELIVERED: Final = (
    ReasonCode.REMOVED_AFTER_DELIVERY,
    ReasonCode.TOPIC_RENAMED,
    ReasonCode.TOPIC_DELETED_WITHOUT_ROWS,
)


@dataclass(frozen=True, slots=True)
class OutboxRow:
    """A row, with the topic and the key to which it is routed."""

    id: UUID | int | str
    position: int | None
    topic: str
    key: str | None


@dataclass(frozen=True, slots=True)
class OutcomeCount:
    """Rows that are neither delivered nor in flight, and share an outcome, a topic and a reason."""

    outcome: Outcome
    topic: str
    reason: ReasonCode
    since: float  # epoch seconds
    count: int
    detail: str = ""  # see `ReasonCode`

    @property
    def why(self) -> str:
        """The reason as display text. Empty for missing rows that have no specific reason."""
        return _SENTENCES[self.reason].format(topic=self.topic, detail=self.detail, audit=outboxctl("audit"))

    def document(self) -> dict[str, Any]:
        codes = {"outcome": self.outcome.value, "reason": self.reason.value}
        return {**codes, "topic": self.topic, "why": self.why, "since": self.since, "count": self.count}


@dataclass(frozen=True, slots=True)
class ReconciliationStatus:
    """The result for a whole pipeline. Times are epoch seconds on the database server's clock.

    No row is still in flight if it is at or below `position`, or was committed before `compared_until`.
    `compared_until` is None until the first pass has ended.
    """

    unavailable: str = ""  # why rows cannot be compared; the counts of earlier steps still hold
    rows_kept: bool = True  # PostgreSQL refuses to delete rows; otherwise an event may have none
    kept_since: float | None = 0.0  # see `kept_rows.kept_since`
    fault: str = ""  # why an outbox cannot be verified although it is set up for that
    remedy: str = ""  # for `unavailable`, or else for rows that are not kept
    repair: tuple[Command, ...] = ()  # commands that fix the fault
    before_recovery: str = ""  # what must be done before `outboxctl recover` accepts this table
    delivered: int = 0
    in_flight: int = 0
    missing: int = 0
    missing_without_row: int = 0  # those of `missing` that cannot be published again
    unknown: int = 0
    superseded: int = 0
    written_off: int = 0
    groups: tuple[OutcomeCount, ...] = ()
    missing_ids: tuple[str, ...] = ()  # the first few
    position: int = 0
    compared_until: float | None = None
    at: float = 0.0  # when this status was taken
    awaited: Awaited | None = None
    awaited_server: str = ""  # for `Awaited.SERVER`: which one, and its error
    by_batch_numbers: bool = False  # the relay deletes what the broker confirmed; `delivered` is incomplete
    stored: bool = False  # whether the checkpoint is kept in the database
    started_over: str = ""  # why this process recently restarted the comparison from the beginning
    missing_scope: str = ""  # names the missing events in `write-off --scope`
    unknown_scope: str = ""  # the same for the unknown ones

    @property
    def waiting_for(self) -> str:
        """`awaited` as display text."""
        return _AWAITED.get(self.awaited, self.awaited_server)

    def awaiting_server(self, server: str) -> ReconciliationStatus:
        """Return this status for a comparison that waits for a server."""
        return replace(self, awaited=Awaited.SERVER, awaited_server=server)

    @property
    def covers_every_event(self) -> bool:
        """Whether every new event has a row that is compared with Kafka."""
        return self.rows_kept and not self.unavailable

    def had_rows_at(self, seen_at: float | None) -> bool:
        """Return whether all possibly lost events still have rows, for a failure first seen at `seen_at`."""
        return self.kept_since is not None and self.kept_since <= (seen_at or 0.0)

    def document(self) -> dict[str, Any]:
        """Return the status as values for JSON."""
        groups = [group.document() for group in self.groups]
        lists = {
            "groups": groups,
            "missing_ids": list(self.missing_ids),
            "repair": list(map(str, self.repair)),
        }
        fields = {"waiting_for" if name == "awaited" else name: value for name, value in asdict(self).items()}
        del fields["awaited_server"]
        return {**fields, "waiting_for": self.waiting_for, **lists}

"""A group's position in a partition, and the decision where a consumer continues. Nothing here does I/O."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, Self, TypeAlias
from urllib.parse import quote

from outbox_connectors.shared.kafka.committed_offsets import CommittedOffset
from outbox_consumers.processes.skipped_types import MAX_NAME_BYTES, OTHER_TYPES

Partition: TypeAlias = tuple[str, int]

# Producers can send arbitrary types. In each partition, those beyond this number share the debt OTHER_TYPES.
MAX_DEBTS: Final = 1000


def stored_name(event_type: bytes) -> str:
    """Return the name under which a type is stored. It is percent-encoded to fit any database encoding."""
    return quote(event_type[:MAX_NAME_BYTES])


def ignored_names(ignored: Collection[bytes]) -> frozenset[str]:
    """Return the stored names of ignored types. The name that the excess types share is stored as it is."""
    return frozenset(OTHER_TYPES if name == OTHER_TYPES.encode() else stored_name(name) for name in ignored)


@dataclass(frozen=True, slots=True)
class Debt:
    """The offsets between which a partition has events of one type that are owed to a handler."""

    first: int
    end: int  # after the last one
    since: int  # the lowest timestamp of their records, in milliseconds

    def __contains__(self, offset: int) -> bool:
        return self.first <= offset < self.end

    def joined(self, other: Debt) -> Debt:
        return Debt(min(self.first, other.first), max(self.end, other.end), min(self.since, other.since))

    def within(self, first: int, end: int) -> Debt | None:
        """Return the part of the debt that lies between these offsets, if there is one."""
        first, end = max(self.first, first), min(self.end, end)
        return Debt(first, end, self.since) if first < end else None


@dataclass(frozen=True, slots=True)
class Position:
    """All records before `offset` are finished, except for the events in `owed`."""

    topic_id: str
    offset: int
    epoch: int | None = None  # with this leader epoch, Kafka can tell whether it still has those records
    owed: Mapping[str, Debt] = field(default_factory=dict)  # by `stored_name`

    @classmethod
    def of_row(cls, topic_id: str, offset: int, epoch: int | None, owed: Mapping[str, Any]) -> Self:
        return cls(topic_id, offset, epoch, {name: Debt(*map(int, debt)) for name, debt in owed.items()})

    def moved_to(self, offset: int, epoch: int | None = None) -> Position:
        """Return the position at another offset. Records beyond it are yet to be read, so none is owed."""
        if epoch is None and offset == self.offset:
            epoch = self.epoch
        return Position(self.topic_id, offset, epoch, self.owed).owing_only(self.owed, 0, offset)

    def owing_only(self, names: Collection[str], first: int, end: int) -> Position:
        """Return the position with the debts of these types limited to the offsets from `first` to `end`."""
        limited = {
            name: debt.within(first, end) if name in names else debt for name, debt in self.owed.items()
        }
        return replace(self, owed={name: debt for name, debt in limited.items() if debt is not None})

    def owing_also(self, debts: Mapping[str, Debt]) -> Position:
        joined = {name: debt.joined(self.owed.get(name, debt)) for name, debt in debts.items()}
        return replace(self, owed={**self.owed, **joined})

    def without(self, names: Collection[str]) -> Position:
        return replace(self, owed={name: debt for name, debt in self.owed.items() if name not in names})

    def with_new_handlers(self, names: Collection[str]) -> Position:
        """Return the position after these types got their first handler. They may be among OTHER_TYPES."""
        shared = self.owed.get(OTHER_TYPES)
        if shared is None:
            return self
        return self.owing_also({name: shared for name in names if name not in self.owed})

    def first_unfinished(self, name: str) -> int:
        """Return the offset from which the handler of a type has yet to receive its events."""
        return self.owed[name].first if name in self.owed else self.offset

    def due(self, handled: Collection[str]) -> dict[str, Debt]:
        """Return the debts that code with handlers for these types has to pay."""
        return {name: debt for name, debt in self.owed.items() if name in handled}


def is_owed(debts: Mapping[str, Debt], event_type: bytes | None, offset: int) -> bool:
    """Return whether the record at this offset is part of the debt of its type."""
    debt = debts.get(stored_name(event_type or b""))
    return debt is not None and offset in debt


def choose_position(
    committed: CommittedOffset, saved: Position | None, topic_id: str, *, is_new: bool = False
) -> Position | None:
    """Return where a group continues in a partition, or None if it has to go back to its start.

    An offset that a person or another program has set wins. The copy of a position may come from another
    database, or from this one before it lost commits. It is used only if the group `is_new` to the inbox.
    """
    if saved is not None and saved.topic_id != topic_id:
        saved = None
    if committed.overrides_position(topic_id) or (is_new and saved is None and committed.is_in(topic_id)):
        return (saved or Position(topic_id, 0)).moved_to(committed.offset, committed.epoch)
    return saved


def back_to_starts(topic_id: str, starts: Mapping[str, int], held: range, now: int) -> Position:
    """Return the position from which each handler receives the events since its own start, and no older ones.

    `starts` has an offset for at least one type, `held` has the offsets that Kafka still holds, and `now` is
    in milliseconds. The group has been at the latest start, so records that expired before it are no loss.
    """
    offset = min(max(starts.values()), held.stop)
    debts = {name: Debt(start, offset, now) for name, start in starts.items()}
    return Position(topic_id, offset, owed=debts).owing_only(debts, held.start, offset)

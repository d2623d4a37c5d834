"""Keep a consumer that was renamed, split or merged from applying old events again.

The inbox records events per consumer name, so a consumer with a new name would treat old events as new. If
another consumer of the inbox has handled the same event type and topic, the user must therefore declare how
the two are related before this consumer can start. The table `<inbox>_group` records what each consumer has
handled. `ConsumerName.examine` runs at startup and in `outboxctl check`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from itertools import product
from typing import Any, Final
from urllib.parse import quote, unquote, unquote_to_bytes

import psycopg
from psycopg.rows import dict_row
from psycopg.types.json import Jsonb

from outbox_connectors.shared.text.quantities import some_of
from outbox_connectors.shared.text.shell import ShellVariable, command
from outbox_consumers import sql
from outbox_consumers.errors import RenamedConsumer
from outbox_consumers.inbox.claims import cursor_of, inbox_incomplete
from outbox_consumers.loop.application_command import application_argument, with_django_settings
from outbox_consumers.loop.handled_events import (
    ALL_TYPES,
    HandledEvents,
    TopicAndType,
    describe_events,
    pairs_include,
)

# Appended to a former name that was merged into another consumer. `distinct_from` does not let such a name
# start again, because its old code may already contain that declaration.
MERGED_SUFFIX: Final = " (merged)"
# Functions that return the consumers which a project lists together. The Django app adds one.
CONSUMER_LISTS: set[Callable[[], Sequence[ConsumerName]]] = set()


@dataclass(frozen=True, slots=True)
class StoredGroup:
    """A row of `<inbox>_group`."""

    consumer: str
    cluster_id: str
    group_id: str
    starts: Mapping[str, Any]  # by topic, for every topic that the group has ever read
    topics: frozenset[str]  # the names and regular expressions of the last start; empty if not recorded
    handlers: frozenset[str]  # the event types of the last start
    removed_types: frozenset[str]  # had a handler at one start and none at a later one
    awaited_types: frozenset[str]  # taken over from another name since the last start
    split_off: Mapping[str, frozenset[TopicAndType]]  # by the name that took them over
    sends_webhooks: bool
    distinct_from: Sequence[str]
    former_names: Sequence[str]
    unknown_types: Mapping[bytes, int]  # by type: the lowest timestamp of a skipped record, in milliseconds
    ignored_types: frozenset[bytes]  # as of the last start
    lost_since: datetime | None  # set while the group has halted because its database lost commits

    def reads(self, cluster_id: str, topics: Collection[str]) -> bool:
        """Return whether the group has read one of these topics."""
        return self.cluster_id == cluster_id and any(topic in self.starts for topic in topics)

    def is_reader_of(self, topic: str) -> bool:
        """Return whether the group has read a topic and was still subscribed to it when it last started."""
        subscribed = HandledEvents(self.topics, self.handlers)
        return topic in self.starts and (not self.topics or subscribed.has_topic(topic))

    @property
    def current_events(self) -> set[TopicAndType]:
        """The topics and types that the group handled at its last start, excluding any split off later."""
        pairs = product(filter(self.is_reader_of, self.starts), self.handlers)
        return {pair for pair in pairs if not self._has_split_off(*pair)}

    def has_handled(self, topic: str, event_type: str) -> bool:
        """Return whether the group has ever handled this topic and type, and has not split them off."""
        return self._ever_handled.includes(topic, event_type) and not self._has_split_off(topic, event_type)

    def shared_with(self, handled: HandledEvents) -> set[TopicAndType]:
        """Return the topics and types in `handled` that this group has ever handled and not split off."""
        return {pair for pair in handled.shared_with(self._ever_handled) if not self._has_split_off(*pair)}

    def settled_types(self, others: Sequence[StoredGroup]) -> set[str]:
        """Return the event types for which the relationship between this consumer and `others` is known.

        A type qualifies if both consumers have handled it from the same topic, or if its handler was moved
        from this consumer to the other.
        """
        common = {pair for other in others for pair in other.shared_with(self._ever_handled)}
        given = {pair[1] for other in others for pair in self.split_off.get(other.consumer, ())}
        received = {pair[1] for other in others for pair in other.split_off.get(self.consumer, ())}
        both_have_handled = {pair[1] for pair in common if self.has_handled(*pair)}
        return (both_have_handled - received) | (given - self.handlers)

    @property
    def _ever_handled(self) -> HandledEvents:
        # Removed handlers are included, because the consumer that loses a handler may be deployed first.
        # If no handlers are recorded, the group may have handled any type.
        types = (self.handlers or frozenset({ALL_TYPES})) | self.removed_types
        return HandledEvents(self.topics.union(self.starts), types)

    def _has_split_off(self, topic: str, event_type: str) -> bool:
        still_handles = event_type in self.handlers and self.is_reader_of(topic)
        return any(
            pairs_include(part, topic, event_type) and not (still_handles and name in self.distinct_from)
            for name, part in self.split_off.items()
        )


def read_groups(conn: psycopg.Connection[Any], table: str) -> list[StoredGroup]:
    """Read the groups of all consumers of an inbox."""
    groups = []
    cursor = psycopg.Cursor(conn, row_factory=dict_row)
    for row in cursor.execute(sql.of(table)["read_groups"], {"webhooks": sql.WEBHOOKS_CONSUMER}):
        for column in ("topics", "handlers", "removed_types", "awaited_types"):
            row[column] = _decoded(row[column])
        row["split_off"] = _read_split_off(row["split_off"])
        row["unknown_types"] = {
            unquote_to_bytes(name): at for name, at in row["unknown_types"].items() if isinstance(at, int)
        }
        row["ignored_types"] = frozenset(unquote_to_bytes(str(name)) for name in row["ignored_types"])
        if row["lost_since"] is not None:
            row["lost_since"] = datetime.fromtimestamp(row["lost_since"], UTC)
        groups.append(StoredGroup(**row))
    return groups


def encoded(names: Iterable[str]) -> list[str]:
    """Percent-encode topics or event types, so that they can be stored in any database encoding."""
    return sorted(quote(name, safe="*") for name in names)


def _decoded(stored: object) -> frozenset[str]:
    return (
        frozenset(unquote(str(name)) for name in stored) if isinstance(stored, list | dict) else frozenset()
    )


def stored_split_off(split_off: Mapping[str, Collection[TopicAndType]]) -> Jsonb:
    """Return the value of the column `split_off`."""
    return Jsonb(
        {
            name: [{"topics": encoded([topic]), "types": encoded([kind])} for topic, kind in sorted(part)]
            for name, part in split_off.items()
            if part
        }
    )


def _read_split_off(stored: Mapping[str, Any]) -> dict[str, frozenset[TopicAndType]]:
    split_off = {}
    for name, parts in stored.items():
        pairs: set[TopicAndType] = set()
        for part in parts if isinstance(parts, list) else [parts]:  # an earlier version stored only one
            if isinstance(part, dict):
                pairs.update(product(_decoded(part.get("topics")), _decoded(part.get("types"))))
        split_off[name] = frozenset(pairs)
    return split_off


@dataclass(frozen=True, slots=True)
class ConsumerName:
    """A consumer's name in an inbox, and the events that its code handles."""

    name: str
    table: str
    handled: HandledEvents
    distinct_from: Sequence[str]
    sends_webhooks: bool
    reference: Callable[[], str | None]  # returns MODULE:APP

    def handled_in(self, topics: Iterable[str]) -> HandledEvents:
        """Return a copy of `handled` that also lists the existing topics that match its patterns."""
        return replace(self.handled, topics=self.handled.topics.union(topics))

    def admit(self, conn: psycopg.Connection[Any], topics: Collection[str]) -> str | None:
        """Call `examine` at startup. The caller must call `record_handlers` in the same transaction.

        If two consumers start to handle the same events at the same moment, the second must see the first. A
        consumer with new handlers or topics therefore takes a lock until the end of the transaction. Other
        consumers do not wait for that lock.
        """
        own = self._own(self._read_groups(conn))
        if first_handled(product(self.handled.topics, self.handled.types), own):
            inbox = sql.table(self.table).as_string(None)
            cursor_of(conn).execute(sql.get("lock_new_handlers"), {"inbox": inbox})
        return self.examine(conn, topics)

    def examine(self, conn: psycopg.Connection[Any], topics: Collection[str]) -> str | None:
        """Raise RenamedConsumer if the consumer must not start. Returns a warning or None; writes nothing.

        `topics` lists the existing topics that the consumer reads. Raises InboxUnusable if a table lacks a
        column.
        """
        groups = self._read_groups(conn)
        self.refuse_outdated_code(conn)
        self._require_awaited_handlers(self._own(groups))

        overlaps = self.find_overlaps(groups, topics)
        if undeclared := self._without_declared(overlaps, groups):
            closest = closest_names(undeclared)
            alike = [name for name in closest if undeclared[name] & undeclared[closest[0]]]
            shared = set().union(*(undeclared[name] for name in alike))
            raise RenamedConsumer(
                f"{self.name} handles {describe_events(shared)} for the first time, "
                f"like {', '.join(alike)}, and could apply these events twice",
                remedy=self._describe_choices(alike, sorted(undeclared), groups),
            )

        cautions = (self._find_caution(name, shared, groups) for name, shared in overlaps.items())
        return next(filter(None, cautions), None)

    def find_overlaps(
        self, groups: Sequence[StoredGroup], topics: Collection[str]
    ) -> dict[str, set[TopicAndType]]:
        """Return the events that are new to this consumer but were handled by others, keyed by consumer name.

        Types in `settled_types` are left out. The inbox does not store which types a topic contains, so these
        types would otherwise be reported again for every added topic.
        """
        handled, own = self.handled_in(topics), self._own(groups)
        overlaps: dict[str, set[TopicAndType]] = {}
        for group in groups:
            if first := first_handled(group.shared_with(handled), own):
                settled = group.settled_types(own)
                if shared := {pair for pair in first if pair[1] not in settled}:
                    overlaps.setdefault(group.consumer, set()).update(shared)
        return overlaps

    def refuse_outdated_code(self, conn: psycopg.Connection[Any]) -> None:
        """Raise RenamedConsumer if `outboxctl inbox rename` has moved these events to another consumer."""
        values = {
            "consumer": self.name,
            "merged": self.name + MERGED_SUFFIX,
            "distinct_from": list(self.distinct_from),
        }
        ((later, split_off),) = cursor_of(conn).execute(sql.of(self.table)["find_successors"], values)
        if later is not None:
            raise RenamedConsumer(
                f"the consumer {self.name} was renamed to {later} or merged into it, "
                "and would apply events a second time",
                remedy=f"deploy {later} instead, or go back by stopping {later} and running "
                f"`{self._take_over_command(later, self._read_groups(conn))}`",
            )

        for name, part in _read_split_off(split_off or {}).items():
            shared = set().union(*(self.handled.shared_with(HandledEvents.of(pair)) for pair in part))
            if shared and name not in self.distinct_from:
                groups = self._read_groups(conn)
                successor = _find_successor(name, min(shared), groups)
                raise RenamedConsumer(
                    f"{self.name} still handles {describe_events(shared)}, which {successor} has taken over, "
                    "so both would apply these events",
                    remedy=f"deploy {self.name} without these handlers, or go back by stopping both "
                    f"and running `{self._take_over_command(successor, groups)}`",
                )

    def record_handlers(self, conn: psycopg.Connection[Any], group_key: Mapping[str, str]) -> None:
        """Store the topics and event types in the row of the consumer's group. Does not commit."""
        # The statements that count and forget deliveries find the consumers that send webhooks by this path.
        handler = {"path": sql.WEBHOOKS_CONSUMER} if self.sends_webhooks else {}
        values = {
            "handlers": Jsonb(dict.fromkeys(encoded(self.handled.types), handler)),
            "topics": encoded(self.handled.topics),
            "distinct_from": list(self.distinct_from),
        }
        cursor_of(conn).execute(sql.of(self.table)["record_handlers"], {**group_key, **values})

    def _read_groups(self, conn: psycopg.Connection[Any]) -> list[StoredGroup]:
        try:
            return read_groups(conn, self.table)
        except psycopg.errors.UndefinedColumn as error:
            raise inbox_incomplete(self.table, error) from None

    def _own(self, groups: Iterable[StoredGroup]) -> list[StoredGroup]:
        return [group for group in groups if group.consumer == self.name]

    def _require_awaited_handlers(self, own: Iterable[StoredGroup]) -> None:
        """Raise RenamedConsumer if the consumer has no handler for events that it has taken over."""
        for group in own:
            given_away = {event_type for part in group.split_off.values() for _, event_type in part}
            missing = group.awaited_types - given_away - self.handled.types
            if missing and ALL_TYPES not in self.handled.types:
                raise RenamedConsumer(
                    f"{self.name} has taken over {some_of(sorted(missing))}, "
                    "but this code has no handler for these events and would skip them",
                    remedy="deploy the code with which `outboxctl inbox rename` was run",
                )

    def _find_caution(
        self, other: str, shared: Collection[TopicAndType], groups: Sequence[StoredGroup]
    ) -> str | None:
        theirs = [group for group in groups if group.consumer == other]
        if self.sends_webhooks or any(group.sends_webhooks for group in theirs):
            return None

        start = f"{self.name} handles {describe_events(shared)} for the first time, like {other}."
        cautions = []
        if any(other in group.distinct_from for group in self._own(groups)):  # declared for other events
            cautions.append(
                f"That is correct if both are meant to apply these events. If they were moved from {other}, "
                f"they are applied twice unless you first run `{self._take_over_command(other, groups)}`."
            )
        if any(self.name in group.split_off for group in theirs):
            cautions.append(
                f"Events that {other} applied before `outboxctl inbox rename` copied its ids are skipped."
            )
        return " ".join([start, *cautions]) if cautions else None

    def _without_declared(
        self, overlaps: Mapping[str, set[TopicAndType]], groups: Sequence[StoredGroup]
    ) -> dict[str, set[TopicAndType]]:
        declared = {*self.distinct_from, *(g.consumer for g in groups if self._is_declared_by(g, groups))}
        remaining = {name: shared for name, shared in overlaps.items() if name not in declared}
        if not remaining:
            return {}

        # Consumers that are listed together may both apply the events for which both have a handler. If the
        # other consumer no longer has a handler that this one has, that handler was moved.
        for other in self._listed_together():
            if other.name in remaining:
                remaining[other.name] = {
                    pair for pair in remaining[other.name] if not other.handled.includes(*pair)
                }
        return {name: shared for name, shared in remaining.items() if shared}

    def _is_declared_by(self, other: StoredGroup, groups: Sequence[StoredGroup]) -> bool:
        """Return whether another consumer's stored `distinct_from` covers the new events of this consumer.

        The declaration covers the first events that the two consumers share, because either consumer may
        start first. It does not cover events added later, because the other consumer's code may since have
        been merged into this one.
        """
        if self.name not in other.distinct_from:
            return False
        return other.sends_webhooks or not other.settled_types(self._own(groups))

    def _listed_together(self) -> list[ConsumerName]:
        lists = [read_list() for read_list in CONSUMER_LISTS]
        return [other for listed in lists if self.name in {one.name for one in listed} for other in listed]

    def _describe_choices(
        self, closest: Sequence[str], others: Sequence[str], groups: Sequence[StoredGroup]
    ) -> str:
        other = closest[0] if len(closest) == 1 else "one of them"
        theirs = [group for group in groups if group.consumer in closest]
        can_split = not self.sends_webhooks and not any(group.sends_webhooks for group in theirs)
        if can_split and self._lacks_handlers_of(theirs):
            split = self._rename_command(closest, split=True)
            choices = [f"if these handlers were moved from {other}, stop both and run `{split}`"]
            choices.append(f"if this consumer replaces {other} entirely, leave out --split")
        else:
            choices = [
                f"if this consumer replaces {other}, stop both and run `{self._rename_command(closest)}`"
            ]
            if can_split:
                choices.append(f"if {other} keeps running, add --split to that command")

        variable = (self.reference() or "app").rpartition(":")[2]
        declaration = f"{variable}.distinct_from({', '.join(map(repr, others))})"
        choices.append(f"if both are meant to apply these events, add {declaration} to its code")
        return "; ".join(choices)

    def _lacks_handlers_of(self, groups: Iterable[StoredGroup]) -> bool:
        return any(not self.handled.includes(*pair) for group in groups for pair in group.current_events)

    def _take_over_command(self, other: str, groups: Sequence[StoredGroup]) -> str:
        theirs = [group for group in groups if group.consumer == other]
        continues = (
            self._lacks_handlers_of(theirs)
            or any(self.name + MERGED_SUFFIX in group.former_names for group in theirs)
            or common_events(self._own(groups), theirs)
        )
        return self._rename_command([other], split=bool(continues))

    def _rename_command(self, others: Sequence[str], *, split: bool = False) -> str:
        former = others[0] if len(others) == 1 else ShellVariable("FORMER_NAME", "what it was called")
        application = application_argument(self.reference())
        rename = command("outboxctl inbox rename {} --from {}", application, former)
        return with_django_settings(f"{rename} --split" if split else rename)


def first_handled(pairs: Iterable[TopicAndType], groups: Sequence[StoredGroup]) -> set[TopicAndType]:
    """Return the pairs of topic and type that none of the groups has handled."""
    return {pair for pair in pairs if not any(group.has_handled(*pair) for group in groups)}


def common_events(some: Iterable[StoredGroup], others: Sequence[StoredGroup]) -> set[TopicAndType]:
    """Return the topics and types that both sets of groups handled at their last start."""
    theirs = {pair for group in others for pair in group.current_events}
    return {pair for group in some for pair in group.current_events if pair in theirs}


def closest_names(overlaps: Mapping[str, set[TopicAndType]]) -> list[str]:
    """Return the likely former names of a consumer.

    A name is omitted if its shared events are a strict subset of another name's shared events.
    """
    return sorted(
        name for name, shared in overlaps.items() if not any(shared < more for more in overlaps.values())
    )


def _find_successor(name: str, events: TopicAndType, groups: Sequence[StoredGroup]) -> str:
    """Follow later renames and splits to find the current owner of events that `name` took over."""
    for _ in groups:  # limits the search, because stored rows could form a cycle
        name = min((group.consumer for group in groups if name in group.former_names), default=name)
        parts = [part for group in groups if group.consumer == name for part in group.split_off.items()]
        later = [taker for taker, part in parts if pairs_include(part, *events)]
        if not later:
            break
        name = later[0]
    return name

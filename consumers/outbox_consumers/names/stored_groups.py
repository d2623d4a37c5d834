"""Read what `<inbox>_group` stores about each consumer: its groups, and the history of its handlers."""

from __future__ import annotations

import json
import sys
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import product
from typing import Any, Final, TypeAlias
from urllib.parse import quote, unquote, unquote_to_bytes

import psycopg
from psycopg.rows import dict_row
from psycopg.types.json import Jsonb

from outbox_connectors.connector.config_view import matches
from outbox_connectors.shared.text.escaping import excerpt
from outbox_consumers import sql
from outbox_consumers.errors import InboxUnusable
from outbox_consumers.inbox.claims import cursor_of, inbox_incomplete
from outbox_consumers.names.handled_events import TopicAndType
from outbox_consumers.positions.position import Debt, Partition, Position
from outbox_consumers.positions.saved_positions import GroupKey

FORMAT: Final = 4  # of the JSON in a group's row and positions
NOT_STARTED: Final = sys.maxsize  # the first offset of a handler that has not read a partition yet
MAX_PATTERN_CHARACTERS: Final = 10_000
MATCHING_SECONDS: Final = 3.0  # for all stored patterns of one consumer


@dataclass(slots=True)
class PatternMatcher:
    """Evaluates a consumer's stored topic patterns, which any role may have written, within a time limit."""

    seconds_left: float = MATCHING_SECONDS

    def may_match(self, pattern: str, topic: str, *, if_invalid: bool) -> bool:
        """Return whether the pattern matches the topic. Also return True if it is too costly to find out."""
        if self.seconds_left <= 0 or len(pattern) > MAX_PATTERN_CHARACTERS:
            return True

        began, anywhere = time.monotonic(), f".*(?:{pattern}).*"
        found = matches(anywhere, topic)
        if found is None:  # an invalid pattern fails for the empty text too, but a slow one does not
            found = if_invalid or matches(anywhere, "") is not None
        self.seconds_left -= time.monotonic() - began
        return found


@dataclass(frozen=True, slots=True)
class HandlerHistory:
    """What a consumer has done with one event type from one topic."""

    topic_id: str = ""
    starts: Mapping[int, int] = field(default_factory=dict)  # by partition: the lowest offset that it read
    has_events: bool = False  # false until the type occurs, for a consumer that has several topics
    was_removed: bool = False  # whether the consumer has since run without the handler
    taken_from: str = ""  # the consumer from which `outboxctl inbox rename` took it

    def first_offset(self, topic_id: str, partition: int) -> int:
        return self.starts.get(partition, NOT_STARTED) if self.topic_id in ("", topic_id) else 0

    def reading_from(self, topic_id: str, offsets: Mapping[int, int]) -> HandlerHistory:
        """Return the history after the handler has started at these offsets. A start never moves forward."""
        lower = {number: at for number, at in offsets.items() if at < self.first_offset(topic_id, number)}
        return replace(self, topic_id=topic_id, starts={**self.starts, **lower}) if lower else self


History: TypeAlias = dict[TopicAndType, HandlerHistory]


@dataclass(frozen=True, slots=True)
class StoredGroup:
    """A row of `<inbox>_group`."""

    consumer: str
    cluster_id: str
    group_id: str
    starts: Mapping[str, Any]  # by topic, for every topic that the group has ever read
    topics: frozenset[str]  # the names and regular expressions of the last start; empty if not recorded
    handlers: frozenset[str]  # the event types of the last start
    awaited_types: frozenset[str]  # taken over from another name since the last start
    history: History  # the same in all groups of a consumer; without the events that were split off
    sends_webhooks: bool
    former_names: Sequence[str]
    unknown_types: Mapping[bytes, int]  # skipped by unknown="skip": the lowest timestamp, in milliseconds
    ignored_types: frozenset[bytes]  # as of the last start
    owing: Mapping[Partition, Position]  # the positions that have debts
    matcher: PatternMatcher = field(default_factory=PatternMatcher, compare=False)
    format: int = FORMAT  # if it is higher, only the group's key has been read

    @property
    def key(self) -> GroupKey:
        return GroupKey(self.consumer, self.cluster_id, self.group_id)

    @property
    def owed_types(self) -> dict[bytes, int]:
        """The types that are owed to a handler, each with the lowest timestamp of such a record."""
        since: dict[bytes, int] = {}
        for position in self.owing.values():
            for name, debt in position.owed.items():
                event_type = unquote_to_bytes(name)
                since[event_type] = min(debt.since, since.get(event_type, debt.since))
        return since

    def debts_in(self, partition: Partition, topic_id: str) -> Mapping[str, Debt]:
        position = self.owing.get(partition)
        return position.owed if position is not None and position.topic_id == topic_id else {}

    def reads(self, cluster_id: str, topics: Collection[str]) -> bool:
        """Return whether the group has read one of these topics."""
        return self.cluster_id == cluster_id and any(topic in self.starts for topic in topics)

    def is_reader_of(self, topic: str) -> bool:
        """Return whether the group has read a topic and was still subscribed to it when it last started."""
        return topic in self.starts and (not self.topics or self._subscribes_to(topic, if_invalid=True))

    def has_handled(self, topic: str, event_type: str) -> bool:
        """Return whether the consumer has had a handler for these events, and has not split them off."""
        return (topic, event_type) in self.history or self.handles(topic, event_type)

    def handles(self, topic: str, event_type: str) -> bool:
        """Return whether the group handled these events at its last start, and has not split them off.

        The history has no entries for a pattern, or for a matching topic that the group has yet to find.
        """
        if event_type not in self.handlers:
            return False
        if topic in self.starts:
            return (topic, event_type) in self.history and self.is_reader_of(topic)
        return self._subscribes_to(topic, if_invalid=False)  # no consumer can run with an invalid pattern

    def _subscribes_to(self, topic: str, *, if_invalid: bool) -> bool:
        patterns = (name for name in self.topics if name.startswith("^"))
        return topic in self.topics or any(
            self.matcher.may_match(pattern, topic, if_invalid=if_invalid) for pattern in patterns
        )


def groups_of(consumer: str, groups: Iterable[StoredGroup]) -> list[StoredGroup]:
    """Return the groups that belong to a consumer name. Raises the error of `require_readable`."""
    own = [group for group in groups if group.consumer == consumer]
    require_readable(own)
    return own


def history_of(groups: Iterable[StoredGroup]) -> History:
    """Return the history of the consumer that has these groups."""
    return {pair: handler for group in groups for pair, handler in group.history.items()}


def current_events(groups: Iterable[StoredGroup]) -> set[TopicAndType]:
    """Return the topics and types that the groups handled at their last start, and have not split off."""
    return {pair for group in groups for pair in group.history if group.handles(*pair)}


def history_since(began: Sequence[Any]) -> HandlerHistory:
    """Return the history of a handler that started with its group. `began` is an entry of `starts`."""
    topic_id, offsets = began
    return HandlerHistory(topic_id, dict(enumerate(offsets)))


def read_groups(conn: psycopg.Connection[Any], table: str) -> list[StoredGroup]:
    """Read the groups of all consumers of an inbox. Raises InboxUnusable if the table lacks a column."""
    cursor = psycopg.Cursor(conn, row_factory=dict_row)
    try:
        rows = cursor.execute(sql.of(table)["read_groups"], {"webhooks": sql.WEBHOOKS_CONSUMER})
    except psycopg.errors.UndefinedColumn as error:
        raise inbox_incomplete(table, error) from None

    groups = []
    matchers: defaultdict[str, PatternMatcher] = defaultdict(PatternMatcher)
    for row in rows:
        # Any role may have written the row.
        with suppress(AttributeError, KeyError, OverflowError, RecursionError, TypeError, ValueError):
            groups.append(_group_from(row | {"matcher": matchers[row["consumer"]]}))
    return groups


def write_history(conn: psycopg.Connection[Any], table: str, consumer: str, history: History) -> None:
    """Store a consumer's history in the rows of all its groups. The caller must have locked them."""
    values = {"consumer": consumer, "history": Jsonb(pack_history(history)), "format": FORMAT}
    cursor_of(conn).execute(sql.of(table)["write_history"], values)


def pack_history(history: History) -> dict[str, Any]:
    """Return a history in its stored form, which does not grow with the product of topics and types.

    A consumer has each handler for all of its topics, and handlers that were deployed together have the same
    starts. Such handlers share one entry. A pair of topic and type is listed only if it has occurred.
    """
    rows: defaultdict[str, list[tuple[Any, ...]]] = defaultdict(list)  # by type
    occurring: defaultdict[str, list[str]] = defaultdict(list)
    for (topic, event_type), handler in sorted(history.items()):
        starts = tuple(sorted(handler.starts.items()))
        rows[event_type].append((topic, handler.topic_id, starts, handler.was_removed, handler.taken_from))
        if handler.has_events:
            occurring[encoded(topic)].append(encoded(event_type))

    alike: defaultdict[tuple[Any, ...], list[str]] = defaultdict(list)
    for event_type, of_type in rows.items():
        alike[tuple(of_type)].append(encoded(event_type))

    handlers = []
    for of_types, types in alike.items():
        topics = {
            encoded(topic): [topic_id, dict(starts), was_removed, encoded(taken_from)]
            for topic, topic_id, starts, was_removed, taken_from in of_types
        }
        handlers.append({"types": types, "topics": topics})
    return {"handlers": handlers, "occurring": occurring}


def unpack_history(stored: Mapping[str, Any]) -> History:
    """Reverse `pack_history`."""
    history: History = {}
    for entry in stored["handlers"]:
        types = [unquote(event_type) for event_type in entry["types"]]
        for topic, (topic_id, starts, was_removed, taken_from) in entry["topics"].items():
            handler = HandlerHistory(topic_id, _starts_from(starts), False, was_removed, unquote(taken_from))
            history |= dict.fromkeys(product([unquote(topic)], types), handler)

    for topic, types in stored["occurring"].items():
        for pair in product([unquote(topic)], map(unquote, types)):
            history[pair] = replace(history[pair], has_events=True)
    return history


def encoded(name: str) -> str:
    """Percent-encode a topic, an event type or a name, so that it can be stored in any database encoding."""
    return quote(name, safe="*")


def require_readable(groups: Iterable[StoredGroup]) -> None:
    """Raise InboxUnusable if a later release has stored one of these groups in a new format."""
    for group in groups:
        if group.format > FORMAT:
            raise InboxUnusable(
                f"the inbox has the state of consumer {excerpt(group.consumer)} in format {group.format}, "
                f"but this release reads only formats up to {FORMAT}",
                remedy="upgrade outbox-pipeline",
            )


def _group_from(row: dict[str, Any]) -> StoredGroup:
    if row["format"] > FORMAT:
        row |= dict.fromkeys(("starts", "handlers", "unknown_types"), "{}")
        row |= dict.fromkeys(("history", "handler_history", "owing"))

    for column in ("starts", "handlers", "history", "handler_history", "unknown_types", "owing"):
        row[column] = json.loads(row[column] or "null")
    row["starts"] = {
        topic: [topic_id, list(map(int, offsets))] for topic, (topic_id, offsets) in row["starts"].items()
    }
    for column in ("topics", "handlers", "awaited_types"):
        row[column] = frozenset(unquote(str(name)) for name in row[column])
    row["unknown_types"] = {
        unquote_to_bytes(name): at for name, at in row["unknown_types"].items() if isinstance(at, int)
    }
    row["ignored_types"] = frozenset(unquote_to_bytes(str(name)) for name in row["ignored_types"])
    row["owing"] = {
        (topic, number): Position.of_row(topic_id, offset, None, owed)
        for topic, number, topic_id, offset, owed in row["owing"] or ()
    }

    # A process of an earlier release can still write the former column. It may know further handlers.
    packed = row.pop("handler_history")
    former = _former_history(row) if packed is None or row["history"] is not None else {}
    row["history"] = former if packed is None else former | unpack_history(packed)
    return StoredGroup(**row)


def _former_history(row: Mapping[str, Any]) -> History:
    """Read the column `history`, in which earlier releases have an entry for each topic and type."""
    if row["history"] is None:  # the group has not started since an upgrade added the column
        pairs = product(row["starts"], row["handlers"])
        return {pair: replace(history_since(row["starts"][pair[0]]), has_events=True) for pair in pairs}

    return {
        (unquote(topic), unquote(event_type)): HandlerHistory(
            stored["topic_id"],
            _starts_from(stored["starts"]),
            stored["has_events"],
            stored["was_removed"],
            unquote(stored["taken_from"]),
        )
        for topic, by_type in row["history"].items()
        for event_type, stored in by_type.items()
    }


def _starts_from(stored: Mapping[str, Any]) -> dict[int, int]:
    return {int(number): int(offset) for number, offset in stored.items()}

"""Decide whether a consumer may start, so that a renamed consumer or a moved handler applies no event again.

The inbox records events per consumer name. Before a consumer handles an event type from a topic for the first
time, it therefore looks at each other name that has handled these events. That name is no obstacle if the new
handler lists it in `distinct_from`, or if this process defines a consumer with that name which handles the
events with another function. Anything else is treated as a move, and needs `outboxctl inbox rename`.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

import psycopg

from outbox_connectors.shared.text.quantities import some_of
from outbox_connectors.shared.text.shell import ShellVariable, outboxctl
from outbox_consumers import sql
from outbox_consumers.errors import RenamedConsumer
from outbox_consumers.inbox.claims import cursor_of
from outbox_consumers.names.application_command import application_argument, with_django_settings
from outbox_consumers.names.handled_events import (
    CONSUMER_IMPORTS,
    HandledEvents,
    TopicAndType,
    describe_events,
    find_defined,
    is_same_function,
)
from outbox_consumers.names.stored_groups import (
    StoredGroup,
    current_events,
    groups_of,
    history_of,
    read_groups,
    require_readable,
)

MERGED_SUFFIX: Final = " (merged)"  # marks a former name that was merged into a consumer that already existed

EventsByName: TypeAlias = Mapping[str, set[TopicAndType]]


@dataclass(frozen=True, slots=True)
class ConsumerName:
    """A consumer's name in an inbox, and the events that its code handles.

    The argument `topics` of the methods lists the existing topics that the consumer reads.
    """

    name: str
    table: str
    handled: HandledEvents
    sends_webhooks: bool
    reference: Callable[[], str | None]  # returns MODULE:APP

    def admit(self, conn: psycopg.Connection[Any], topics: Collection[str]) -> None:
        """Call `examine` at startup. The caller must record the handlers in the same transaction.

        If two consumers start to handle the same events at the same moment, the second must see the first. A
        consumer with new handlers or topics therefore takes a lock until the end of the transaction.
        """
        if self._first_handled(read_groups(conn, self.table), topics):
            inbox = sql.table(self.table).as_string(None)
            cursor_of(conn).execute(sql.get("lock_new_handlers"), {"inbox": inbox})
        self.lock_groups(conn)
        self.examine(conn, topics)

    def lock_groups(self, conn: psycopg.Connection[Any]) -> None:
        """Lock the rows of the consumer's groups. Waits for an `outboxctl inbox rename` that is under way."""
        cursor_of(conn).execute(sql.of(self.table)["lock_groups"], {"names": [self.name]})

    def examine(self, conn: psycopg.Connection[Any], topics: Collection[str] = ()) -> None:
        """Raise RenamedConsumer if the consumer must not start. Writes nothing."""
        groups = read_groups(conn, self.table)
        self._refuse_former_name(groups)
        self._require_awaited_handlers(groups_of(self.name, groups))
        if obstacles := self.find_obstacles(groups, topics):
            raise self._refusal(obstacles, groups)

    def find_obstacles(self, groups: Sequence[StoredGroup], topics: Collection[str] = ()) -> EventsByName:
        """Return the other names that keep this consumer from starting, each with the events in question."""
        new = self._first_handled(groups, topics)
        if new:
            require_readable(groups)

        # A consumer of several topics has each handler for all of them, but most types occur in only one.
        occurring = {pair for group in groups for pair, past in group.history.items() if past.has_events}
        located = {event_type for _, event_type in occurring}
        elsewhere = {pair for pair in new - occurring if pair[1] in located}
        absent = {pair for pair in elsewhere if not pair[0].startswith("^")}  # a pattern has no history

        obstacles: dict[str, set[TopicAndType]] = {}
        for group in groups:
            if group.consumer != self.name and group.sends_webhooks == self.sends_webhooks:
                for pair in new - absent:
                    if group.has_handled(*pair) and not self.is_distinct_from(group.consumer, pair):
                        obstacles.setdefault(group.consumer, set()).add(pair)
        return obstacles

    def is_distinct_from(self, other: str, events: TopicAndType) -> bool:
        """Return whether the code shows that both consumers are meant to apply these events."""
        ours = self.handled.find(*events)
        if ours is None or self.sends_webhooks:  # all Webhooks of an inbox send to the same endpoints
            return False
        if other in ours.distinct_from:
            return True
        theirs = filter(None, (handled.find(*events) for handled in find_defined(other)))
        return any(not is_same_function(ours.function, route.function) for route in theirs)

    def _first_handled(self, groups: Sequence[StoredGroup], topics: Collection[str]) -> set[TopicAndType]:
        own = groups_of(self.name, groups)
        pairs = self.handled.pairs({*topics, *(topic for group in groups for topic in group.starts)})
        return {pair for pair in pairs if not any(group.has_handled(*pair) for group in own)}

    def _refuse_former_name(self, groups: Sequence[StoredGroup]) -> None:
        # A name that has its own row is in use, so no role can stop it by writing to another consumer's row.
        successors = [group for group in groups if self.name in group.former_names]
        if not successors or any(group.handlers for group in groups_of(self.name, groups)):
            return

        later = successors[0].consumer
        was_merged = self.name + MERGED_SUFFIX in successors[0].former_names
        undo = self._rename_command([later], split=was_merged or self._leaves_work([later], groups))
        raise RenamedConsumer(
            f"the consumer {self.name} was renamed to {later} or merged into it, "
            "and would apply events a second time",
            remedy=f"deploy {later} instead, or go back by stopping {later} and running `{undo}`",
        )

    def _require_awaited_handlers(self, own: Iterable[StoredGroup]) -> None:
        for group in own:
            if missing := group.awaited_types - self.handled.types:
                raise RenamedConsumer(
                    f"{self.name} has taken over {some_of(sorted(missing))}, "
                    "but this code has no handler for these events and would skip them",
                    remedy=f"deploy the code with which `{outboxctl('inbox rename')}` was run",
                )

    def _refusal(self, obstacles: EventsByName, groups: Sequence[StoredGroup]) -> RenamedConsumer:
        for other, events in obstacles.items():
            history = history_of(groups_of(other, groups))
            if moved := {pair for pair in events & history.keys() if history[pair].taken_from == self.name}:
                undo = self._rename_command([other], split=self._leaves_work([other], groups))
                return RenamedConsumer(
                    f"{self.name} still handles {describe_events(moved)}, which {other} has taken over, "
                    "so both would apply these events",
                    choices=[
                        f"if this is old code, deploy {self.name} without these handlers",
                        f"to move the handlers to {self.name} again, stop both consumers and run `{undo}`",
                        *self._describe_sharing({other: moved}),
                    ],
                )

        likely = _likely_former_names(obstacles)
        events = set().union(*(obstacles[name] for name in likely))
        detail = ""
        if len(likely) == 1 and (defined := find_defined(likely[0])):
            is_kept = any(handled.find(*pair) for handled in defined for pair in events)
            detail = f" ({likely[0]} {'uses the same function' if is_kept else 'no longer handles them'})"
        return RenamedConsumer(
            f"{self.name} handles {describe_events(events)} for the first time, "
            f"like {', '.join(likely)}, and could apply these events twice{detail}",
            choices=[*self._describe_sharing(obstacles), *self._describe_moves(likely, groups)],
        )

    def _describe_sharing(self, obstacles: EventsByName) -> Iterator[str]:
        if self.sends_webhooks:
            return

        if absent := ", ".join(sorted(name for name in obstacles if not find_defined(name))):
            place = 'OUTBOX["CONSUMERS"]' if CONSUMER_IMPORTS else "your package's __init__.py"
            yield f"if the other consumer ({absent}) belongs to this program, import it too, in {place}"

        names = json.dumps(sorted(obstacles), ensure_ascii=False)
        types = some_of(sorted({event_type for events in obstacles.values() for _, event_type in events}))
        yield (
            f"if the handler of {types} does different work than {', '.join(sorted(obstacles))} does or did, "
            f"add distinct_from={names} to its decorator"
        )

    def _describe_moves(self, others: Sequence[str], groups: Sequence[StoredGroup]) -> Iterator[str]:
        other = others[0] if len(others) == 1 else "one of them"
        moved = f"if some handlers were moved here from {other}"
        replaced = f"if {other} was renamed to {self.name} or merged into it"

        split = self._leaves_work(others, groups)
        step = self._rename_command(others, split=split)
        yield f"{moved if split else replaced}, stop both consumers and run `{step}`"
        if not self.sends_webhooks and not any(map(find_defined, others)):
            yield f"{replaced}, leave out --split" if split else f"{moved}, add --split"

    def _leaves_work(self, others: Collection[str], groups: Sequence[StoredGroup]) -> bool:
        """Return whether the other consumers are still needed after this one has taken over their events."""
        theirs = current_events(group for group in groups if group.consumer in others)
        new = self._first_handled(groups, ())
        return not self.sends_webhooks and (any(map(find_defined, others)) or not theirs <= new)

    def _rename_command(self, others: Sequence[str], *, split: bool) -> str:
        former = others[0] if len(others) == 1 else ShellVariable("FORMER_NAME", "what it was called")
        application = application_argument(self.reference())
        rename = outboxctl("inbox rename {} --from {} {}", application, former, ["--split"] if split else [])
        return str(with_django_settings(rename))


def _likely_former_names(obstacles: EventsByName) -> list[str]:
    """Return the obstacles that share the most events with a consumer, and overlap with each other."""
    names = sorted(
        name for name in obstacles if not any(obstacles[name] < more for more in obstacles.values())
    )
    return [name for name in names if obstacles[name] & obstacles[names[0]]]

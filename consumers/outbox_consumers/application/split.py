"""Move some event types or topics to another consumer. The original consumer keeps the rest.

The receiving consumer gets a copy of the ids of the events that it takes over. The inbox does not store the
type of an applied event, so the types are read from Kafka. Dead letters, parked events and jobs move to the
consumer that handles them. As in a rename, the tables are updated in one transaction, and the group's offsets
are set just before the commit. An interrupted split can be repeated.

The two consumers cannot simply share one name, because parked events, jobs and unknown types are stored by
name.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import psycopg
from psycopg.types.json import Jsonb

from outbox_connectors.errors import AccessDenied, Failed, Refused, UsageError
from outbox_connectors.shared.postgres.drivers import PackedIds
from outbox_connectors.shared.text.formatting import OnProgress
from outbox_consumers import sql
from outbox_consumers.application import Application, rename, rename_plan
from outbox_consumers.application.consumer_topics import open_consumer_topics
from outbox_consumers.application.receiver import (
    event_reader,
    group_of,
    open_topics,
    receiver_of,
    undecodable,
)
from outbox_consumers.application.rename_plan import RenamePlan
from outbox_consumers.consumer import Consumer
from outbox_consumers.errors import MissingTopic
from outbox_consumers.inbox.claims import Inbox, OwnStatements, cursor_of
from outbox_consumers.kafka.offsets import starts_in
from outbox_consumers.loop.event_reader import decoder_error
from outbox_consumers.names.handled_events import describe_events, find_defined
from outbox_consumers.names.stored_groups import (
    StoredGroup,
    current_events,
    encoded,
    groups_of,
    history_of,
    write_history,
)


def plan_split(app: Application, conn: psycopg.Connection[Any], former_name: str) -> RenamePlan:
    """Plan to split `app` off from `former_name`, without changing anything.

    The plan is empty if the split is already done. Raises UsageError or Failed if there is nothing for `app`
    to take over. Raises Refused if `app` has already handled these events, uses the same group as
    `former_name`, or cannot take the unfinished events. Raises InboxUnusable as `plan_rename` does.
    """
    receiver = _receiver_to_split(app)
    groups = rename.read_all_groups(app, conn, former_name)
    former, own = groups_of(former_name, groups), groups_of(app.name, groups)
    if not former:
        raise rename.unknown_name(app, former_name, groups)
    _refuse_unsuitable(receiver, former)

    name = receiver._consumer_name(app.table)
    readers, shared, new = rename.compare_handlers(receiver, former, own)
    received = [pair for pair, handler in history_of(own).items() if handler.taken_from == former_name]

    # A release may also add handlers for events that the other consumer keeps. Those are not moved.
    obstacles = name.find_obstacles(groups)
    moved = obstacles.get(former_name)
    is_awaited = any(event_type in group.awaited_types for group in own for _, event_type in received)
    if received and not moved and (is_awaited or not new):
        return RenamePlan(former_name, rename_plan.FormerRows(), [], own, is_split=True)
    if not new:
        raise _nothing_to_take_over(app.name, former_name, has_handled=bool(shared))

    distinct = {pair for pair in new if name.is_distinct_from(former_name, pair)}
    taken_over = new - distinct if moved else new
    copies = {pair for pair in new if any(other.find(*pair) for other in find_defined(former_name))}
    kept = taken_over & (distinct | copies)
    if kept and rename.count_rows(app, conn, former_name, rename.select_rows(conn, kept, own)).unfinished:
        raise Refused(
            f"{former_name} has unfinished events of {describe_events(kept)}, which both consumers need",
            remedy="let it finish them, retry or discard the failed ones, and run this again",
        )

    # A topic that is only added for other handlers is read from its beginning.
    topics = {topic for topic, _ in {*(moved or new), *current_events(own)}}
    readers = [replace(one, starts={t: one.starts[t] for t in topics & one.starts.keys()}) for one in readers]
    return RenamePlan(
        former_name,
        rename.count_taken_over(app, conn, former_name, rename.select_rows(conn, taken_over, own)),
        former,
        own,
        is_split=True,
        readers=readers,
        offsets_from=readers[0] if len(readers) == 1 else None,
        doubt=f"{former_name} still has a handler for {describe_events(kept)}" if kept else "",
        taken_over=taken_over,
        to_take_over=set().union(*obstacles.values()),
        reads_again=len(readers) > 1 or rename.may_have_skipped(readers, taken_over),
    )


def split(app: Application, conn: psycopg.Connection[Any], plan: RenamePlan, on_progress: OnProgress) -> None:
    """Execute a split and commit. See `rename.taking_over`."""
    receiver = _receiver_to_split(app)
    statements = sql.of(app.table)

    with rename.taking_over(app, conn, plan) as resumption:
        _add_group(receiver, conn, plan)
        rename.take_over_handlers(receiver, conn, plan, resumption)

        former_history = history_of(plan.former_groups)
        kept = {pair: handler for pair, handler in former_history.items() if pair not in plan.taken_over}
        write_history(conn, app.table, plan.former_name, kept)

        # An event may have a row under both names. Only that of the former name is kept.
        values = {
            **rename.name_parameters(app, plan.former_name),
            **rename.select_rows(conn, plan.taken_over, plan.own_groups),
            "others": PackedIds.of(_find_other_ids(receiver, conn, plan, on_progress)),
        }
        cursor_of(conn).execute(statements["rename_drop_repeated"], values)
        for step in ("rename_sort_again", "rename_split_rows", "rename_split_claims", "rename_copy_window"):
            cursor_of(conn).execute(statements[step], values)


def _receiver_to_split(app: Application) -> Consumer:
    receiver = receiver_of(app)
    if receiver is None or receiver._sends_webhooks:
        raise UsageError(
            f"{app!r} cannot be split off", remedy="specify a Consumer, or a DurableInbox with topics"
        )
    return receiver


def _refuse_unsuitable(receiver: Consumer, former: Sequence[StoredGroup]) -> None:
    former_name = former[0].consumer
    if any(group.sends_webhooks for group in former):
        raise UsageError(f"{former_name} sends webhooks and cannot be split", remedy="check --from")
    if group_of(receiver) in {group.group_id for group in former}:
        raise Refused(
            f"both consumers would be in group {group_of(receiver)} and would miss each other's partitions",
            remedy=f'give {receiver.name} another "group.id" in kafka={{...}}',
        )


def _nothing_to_take_over(name: str, former_name: str, *, has_handled: bool) -> Failed | Refused:
    if has_handled:
        return Refused(
            f"{name} has already run with these handlers, and the ids of {former_name} could make it skip "
            "events",
            remedy=f"if that was a mistake, merge {name} into {former_name} with code that has the handlers "
            "of both, and then run this again",
        )
    return Failed(
        f"{former_name} does not handle any event type of {name} from the same topic",
        remedy=f"check --from; if {name} only handles new events, start it without this command",
    )


def _find_other_ids(
    receiver: Consumer, conn: psycopg.Connection[Any], plan: RenamePlan, on_progress: OnProgress
) -> list[bytes]:
    """Read the former name's topics, and return the ids of its events that are not taken over.

    Copies of these ids would make the consumer's other handlers skip events, also after a later rewind.
    Raises Failed if the decoder fails.
    """
    inbox, settings = Inbox(plan.former_name, receiver.table), receiver._settings
    ids: set[bytes] = set()
    for topic in sorted({topic for group in plan.former_groups for topic in group.starts}):
        moved = {event_type.encode() for its_topic, event_type in plan.taken_over if its_topic == topic}
        with (
            suppress(AccessDenied, MissingTopic),
            open_consumer_topics(settings, [topic], on_progress) as topics,
        ):
            reader = event_reader(receiver, topics)
            for records in topics.read(topics.offsets):
                events = [reader.identify(record) for record in records]
                for event in events:
                    if (error := decoder_error(event)) is not None:
                        raise undecodable(event, error)
                claimed = inbox.find_handled(OwnStatements(conn), events)
                ids |= claimed.difference(event._packed_id for event in events if event.raw_type in moved)
    return list(ids)


def _add_group(receiver: Consumer, conn: psycopg.Connection[Any], plan: RenamePlan) -> None:
    with open_topics(receiver) as topics:
        is_latest = receiver._offset_rules.starts_at_end(is_new=not plan.own_groups)
        starts = starts_in(topics.topic_ids, topics.offsets, latest=True) if is_latest else {}
        for topic in {topic for group in plan.readers for topic in group.starts}:
            starts[topic] = min(group.starts[topic] for group in plan.readers if topic in group.starts)

    awaited = {event_type for group in plan.former_groups for event_type in group.awaited_types}
    values = {
        **rename.name_parameters(receiver, plan.former_name),
        "passed_on": Jsonb({encoded(kind): {} for _, kind in plan.taken_over if kind in awaited}),
        "cluster": topics.listing.cluster_id,
        "group": group_of(receiver),
        "starts": Jsonb(starts),
        "subscription": sorted({encoded(topic) for topic, _ in plan.taken_over}),
    }
    cursor_of(conn).execute(sql.of(receiver.table)["rename_add_group"], values)

"""Move some event types or topics to another consumer. The original consumer keeps the rest.

The inbox does not store the type of an applied event, so the receiving consumer gets a copy of all ids. The
copy omits events that the receiving consumer still has to apply with its existing handlers. Dead letters,
parked events and jobs move to the consumer that handles them. As in a rename, the tables are updated in one
transaction, and the group's offsets are set just before the commit. An interrupted split can be repeated.

The two consumers cannot simply share one name, because parked events, jobs and unknown types are stored by
name.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import psycopg
from psycopg.types.json import Jsonb

from outbox_connectors.errors import Failed, Refused, UsageError
from outbox_consumers import sql
from outbox_consumers.application import Application, rename
from outbox_consumers.application.positions import (
    earliest_starts,
    find_positions,
    find_unread_ids,
    set_offsets,
)
from outbox_consumers.application.topics import group_of, open_topics, receiver_of
from outbox_consumers.consumer import Consumer
from outbox_consumers.inbox.claims import cursor_of
from outbox_consumers.loop.consumer_name import StoredGroup, encoded, first_handled
from outbox_consumers.loop.handled_events import TopicAndType


@dataclass(frozen=True, slots=True)
class SplitPlan:
    """The rows, events and offsets that a split transfers to the new name."""

    former_name: str
    rows: rename.FormerRows
    former_groups: Sequence[StoredGroup]
    taken_over: Collection[TopicAndType]
    starts: Mapping[str, Any]  # where the former name began to read the new name's topics
    offsets_from: StoredGroup | None  # None: its offsets may be too far, so the topics are read again


def plan_split(app: Application, conn: psycopg.Connection[Any], former_name: str) -> SplitPlan | None:
    """Plan to split `app` off from `former_name`, without changing anything.

    Returns None if the split is already done. Raises UsageError or Failed if there is nothing for `app` to
    take over. Raises Refused if `app` has already handled these events, uses the same group as `former_name`,
    or could not run the jobs. Raises InboxUnusable in the same cases as `plan_rename`.
    """
    receiver = _receiver_to_split(app)
    groups = rename.read_all_groups(app, conn, former_name)
    former = [group for group in groups if group.consumer == former_name]
    own = [group for group in groups if group.consumer == app.name]
    if not former:
        raise rename.unknown_name(app, former_name, groups)
    _refuse_unsuitable(receiver, former)

    with open_topics(receiver) as topics:
        readers = [group for group in former if group.reads(topics.listing.cluster_id, topics.topic_ids)]
    name = receiver._consumer_name(app.table)
    taken_over = name.find_overlaps(groups, topics.topic_ids).get(former_name, set())
    if not taken_over:
        if own and any(app.name in group.split_off for group in former):
            return None
        handled = name.handled_in(topics.topic_ids)
        raise _nothing_to_take_over(app.name, former_name, any(g.shared_with(handled) for g in former))

    starts = {topic: start for topic, start in earliest_starts(readers).items() if topic in topics.topic_ids}
    has_usable_offsets = len(readers) == 1 and not _may_have_skipped(readers[0], taken_over)
    rows = rename.count_taken_over(app, conn, former_name, rename.select_rows(conn, taken_over, own))
    return SplitPlan(
        former_name, rows, former, taken_over, starts, readers[0] if has_usable_offsets else None
    )


def split(app: Application, conn: psycopg.Connection[Any], plan: SplitPlan) -> None:
    """Execute a split and commit. Only the rows of the two names are locked.

    Raises Refused, and leaves the inbox as it was, if a process runs under either name.
    """
    receiver = _receiver_to_split(app)
    statements = sql.of(app.table)

    with conn.transaction():
        own = rename.lock_groups(app, conn, plan.former_name, plan.former_groups)
        if first_handled(plan.taken_over, own) != set(plan.taken_over):
            raise Refused(f"{app.name} was started meanwhile", remedy="run this again")

        positions = find_positions(
            receiver, conn, plan.former_groups, own, plan.taken_over, from_start=plan.offsets_from is None
        )
        rename.forget_skipped_types(app, conn, own, plan.taken_over)
        _record_split(receiver, conn, plan)

        # An event may have a row under both names. Only that of the former name is kept.
        values = {
            **rename.name_parameters(app, plan.former_name),
            **rename.select_rows(conn, plan.taken_over, own),
            "unread": find_unread_ids(receiver, own, plan.taken_over),
        }
        cursor_of(conn).execute(statements["rename_drop_repeated"], values)
        for step in ("rename_sort_again", "rename_split_rows", "rename_split_claims", "rename_copy_window"):
            cursor_of(conn).execute(statements[step], values)

        rename.refuse_running(app, conn, plan.former_name, plan.former_groups)
        set_offsets(receiver, positions, own)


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


def _nothing_to_take_over(name: str, former_name: str, has_handled: bool) -> Failed | Refused:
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


def _may_have_skipped(group: StoredGroup, events: Collection[TopicAndType]) -> bool:
    return any(name in group.removed_types or name.encode() in group.unknown_types for _, name in events)


def _record_split(receiver: Consumer, conn: psycopg.Connection[Any], plan: SplitPlan) -> None:
    with open_topics(receiver) as topics:
        values = {
            **rename.name_parameters(receiver, plan.former_name),
            "cluster": topics.listing.cluster_id,
            "group": group_of(receiver),
            "starts": Jsonb(plan.starts),
            "subscription": encoded({topic for topic, _ in plan.taken_over}.union(plan.starts)),
        }
    cursor_of(conn).execute(sql.of(receiver.table)["rename_add_group"], values)
    rename.record_taken_over(receiver, conn, plan.taken_over)

    split_off = rename.read_split_off(receiver, conn, plan.former_name)
    split_off.setdefault(receiver.name, set()).update(plan.taken_over)
    rename.write_split_off(receiver, conn, plan.former_name, split_off)

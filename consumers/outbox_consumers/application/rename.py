"""Rename or merge consumers, by moving the inbox rows and offsets of a former name to a new name.

The inbox's tables are updated in one transaction, and the group's offsets are set just before the commit. An
interrupted rename therefore leaves all rows under the former name, and can be repeated.

If both names have claimed an event, the state under the former name is kept, unless the new name has applied
the event.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Final, TypeAlias

import psycopg
from psycopg.rows import class_row
from psycopg.types.json import Jsonb

from outbox_connectors.errors import Failed, Refused, nearest
from outbox_connectors.shared.text.shell import outboxctl
from outbox_consumers import durable, sql
from outbox_consumers.application import Application
from outbox_consumers.application.positions import Resumption, find_resumption, read_positions, resume
from outbox_consumers.application.receiver import group_of, open_topics, receiver_of
from outbox_consumers.application.rename_plan import FormerRows, RenamePlan
from outbox_consumers.consumer import Consumer
from outbox_consumers.failures.dead_letter import storable
from outbox_consumers.inbox import retention, row_security
from outbox_consumers.inbox.claims import cursor_of
from outbox_consumers.names.consumer_name import MERGED_SUFFIX, EventsByName
from outbox_consumers.names.handled_events import ALL_TYPES, TopicAndType
from outbox_consumers.names.stored_groups import (
    StoredGroup,
    current_events,
    encoded,
    groups_of,
    history_of,
    read_groups,
    write_history,
)
from outbox_consumers.positions.position import stored_name

# The parameters `topics` and `types` of a statement, which select dead letters, parked events and jobs.
RowSelection: TypeAlias = Mapping[str, list[str] | None]

_ALL_ROWS: Final[RowSelection] = {"topics": None, "types": None}


def plan_rename(app: Application, conn: psycopg.Connection[Any], former_name: str) -> RenamePlan:
    """Plan the rename of `former_name` to `app`, without changing anything.

    The plan is empty if the rename is already done. Raises Failed if `former_name` is not in the inbox, and
    Refused if it has jobs that `app` cannot run. Raises InboxUnusable if the database role cannot write the
    rows of both consumers.
    """
    groups = read_all_groups(app, conn, former_name)
    former, own = groups_of(former_name, groups), groups_of(app.name, groups)
    was_renamed = any(former_name in group.former_names for group in own)
    rows = count_rows(app, conn, former_name)

    receiver = receiver_of(app)
    if receiver is None or not former:
        doubt = "" if was_renamed else f"the handlers of {former_name} and {app.name} cannot be compared"
        plan = RenamePlan(former_name, rows, former, own, doubt=doubt)
        if plan.is_empty and not was_renamed:
            raise unknown_name(app, former_name, groups)
        return plan

    name = receiver._consumer_name(app.table)
    obstacles = name.find_obstacles(groups)
    readers, _, new = compare_handlers(receiver, former, own)
    count_taken_over(app, conn, former_name, select_rows(conn, new, own))  # rejects stranded jobs

    common = current_events(own) & current_events(former)
    return RenamePlan(
        former_name,
        rows,
        former,
        own,
        readers=readers,
        offsets_from=None if own and len(readers) > 1 else _find_replaced_group(receiver, readers),
        doubt=_find_doubt(app.name, former_name, obstacles),
        taken_over=new,
        to_take_over=set().union(*obstacles.values()),
        left_out={pair for pair in current_events(readers) if not name.handled.find(*pair)},
        common=common,
        is_level=not common or _is_level(receiver, conn, own, former, common),
        reads_again=bool(own) and may_have_skipped(readers, new),
    )


def rename(app: Application, conn: psycopg.Connection[Any], plan: RenamePlan) -> None:
    """Execute a rename or a merge, and commit. See `taking_over`."""
    statements = sql.of(app.table)
    names = {**name_parameters(app, plan.former_name), **_ALL_ROWS}
    cursor = cursor_of(conn)
    receiver = receiver_of(app)

    with taking_over(app, conn, plan) as resumption:
        if receiver is not None and plan.own_groups and plan.former_groups:
            _merge_groups(receiver, conn, plan, resumption)
        else:
            _move_groups(app, conn, plan)

        # Of an event that both names have claimed, only the rows of one may remain.
        for step in ("rename_drop_superseded", "rename_drop_repeated", "rename_drop_claims"):
            cursor.execute(statements[step], names)

        for step in ("rename_sort_again", "rename_rows", "rename_copy_window"):
            cursor.execute(statements[step], names)
        if _has_workers(app, conn):
            cursor.execute(statements["rename_workers"], names)


def compare_handlers(
    receiver: Consumer, former: Sequence[StoredGroup], own: Sequence[StoredGroup]
) -> tuple[list[StoredGroup], set[TopicAndType], set[TopicAndType]]:
    """Return the former groups that have read the consumer's topics, and two sets of its events.

    The first set has the events that the former name has handled. The second has those of them that the
    consumer did not handle at its last start.
    """
    with open_topics(receiver) as topics:
        readers = [group for group in former if group.reads(topics.listing.cluster_id, topics.topic_ids)]
    pairs = receiver._handled.pairs(topics.topic_ids)
    shared = {pair for pair in pairs if any(group.has_handled(*pair) for group in former)}
    return readers, shared, {pair for pair in shared if not any(group.handles(*pair) for group in own)}


def may_have_skipped(groups: Sequence[StoredGroup], events: Collection[TopicAndType]) -> bool:
    """Return whether the groups have run without a handler for some of these events."""
    was_removed = any(handler.was_removed for pair, handler in history_of(groups).items() if pair in events)
    passed = {kind for group in groups for kind in (*group.unknown_types, *group.owed_types)}
    return was_removed or any(kind.encode() in passed for _, kind in events)


def read_all_groups(app: Application, conn: psycopg.Connection[Any], former_name: str) -> list[StoredGroup]:
    """Read the inbox's groups. Raises InboxUnusable if the role cannot write the rows of both names."""
    for name in (former_name, app.name):  # row security would otherwise hide rows without an error
        row_security.check_consumer(conn, app.table, name)
    return read_groups(conn, app.table)


def unknown_name(app: Application, former_name: str, groups: Sequence[StoredGroup]) -> Failed:
    """Return the error for a former name that is not in the inbox."""
    others = {group.consumer for group in groups} - {app.name}
    return Failed(
        f"{app.table} has nothing under the name {former_name}",
        remedy=nearest(former_name, others) if others else f"list the names with {outboxctl('inbox status')}",
    )


def name_parameters(app: Application, former_name: str) -> dict[str, object]:
    """Return the former and the new consumer name as SQL statement parameters."""
    return {
        "old": former_name,
        "old_parked": former_name + sql.PARKED_SUFFIX,
        "new": app.name,
        "new_parked": app.name + sql.PARKED_SUFFIX,
    }


def select_rows(
    conn: psycopg.Connection[Any], pairs: Collection[TopicAndType], own: Sequence[StoredGroup] = ()
) -> RowSelection:
    """Build a filter for the rows of the given topics and event types.

    The filter also matches jobs added by `put`, if none of the `own` groups has a handler for their type.
    """
    known_types = {event_type for group in own for event_type in group.handlers}
    put = {("", event_type) for _, event_type in pairs if event_type not in known_types}  # have no topic
    selected = sorted({*pairs, *put})
    return {
        "topics": [topic for topic, _ in selected],
        "types": [storable(event_type, conn) for _, event_type in selected],
    }


def count_taken_over(
    app: Application, conn: psycopg.Connection[Any], former_name: str, selection: RowSelection
) -> FormerRows:
    """Count the rows that `app` takes over. Raises Refused if these include jobs that it cannot run."""
    rows = count_rows(app, conn, former_name, selection)
    if rows.jobs and isinstance(app, Consumer):
        raise Refused(
            f"{former_name} has unfinished jobs of these types, and {app.name} has no workers to run them",
            remedy=f"let {former_name} finish them, retry or discard the dead ones, and run this again",
        )
    return rows


def count_rows(
    app: Application, conn: psycopg.Connection[Any], former_name: str, selection: RowSelection = _ALL_ROWS
) -> FormerRows:
    """Count the rows under the former name. `selection` filters every count except the number of ids."""
    values = {**name_parameters(app, former_name), **selection}
    cursor = psycopg.Cursor(conn, row_factory=class_row(FormerRows))
    with conn.transaction():
        conn.execute(sql.get("rename_lift_time_limits"))
        (counts,) = cursor.execute(sql.of(app.table)["rename_count"], values)
    return counts


@contextmanager
def taking_over(app: Application, conn: psycopg.Connection[Any], plan: RenamePlan) -> Iterator[Resumption]:
    """Run the block in a transaction without time limits. Then move the group's positions, and commit.

    Only the rows of the two names are locked. Raises Refused, and leaves the inbox as it was, if a process
    runs under either name, or if a handler would receive events from before its start.
    """
    receiver = receiver_of(app)
    with conn.transaction():
        cursor_of(conn).execute(sql.get("rename_lift_time_limits"))
        cursor_of(conn).execute(sql.of(app.table)["lock_groups"], {"names": [plan.former_name, app.name]})
        groups = read_groups(conn, app.table)
        planned = [*plan.former_groups, *plan.own_groups]
        if groups_of(plan.former_name, groups) + groups_of(app.name, groups) != planned:
            raise Refused("a consumer was started or renamed in the meantime", remedy="run this again")

        resumption = find_resumption(receiver, conn, plan) if receiver else Resumption({})
        yield resumption

        refuse_running(app, conn, plan)
        if receiver and resumption.positions:
            resume(receiver, conn, plan, resumption)


def refuse_running(app: Application, conn: psycopg.Connection[Any], plan: RenamePlan) -> None:
    """Raise Refused if a process runs under either name.

    Both servers are queried, because processes behind a pooler are not registered in PostgreSQL, and job
    workers are not members of a Kafka group.
    """
    statement = sql.of(app.table)["rename_find_running"]
    running = {name for (name,) in cursor_of(conn).execute(statement, name_parameters(app, plan.former_name))}
    if _has_workers(app, conn):
        running |= durable.workers(conn, app.table).keys() & {plan.former_name, app.name}
    if running:
        raise Refused(f"{min(running)} is running", remedy="stop all of its processes, and run this again")

    receiver = receiver_of(app)
    if receiver is not None:
        with open_topics(receiver) as topics:
            for group_id in sorted({group_of(receiver), *(group.group_id for group in plan.former_groups)}):
                topics.refuse_members(group_id)


def take_over_handlers(
    receiver: Consumer, conn: psycopg.Connection[Any], plan: RenamePlan, resumption: Resumption
) -> None:
    """Add the handlers that the consumer takes over to its history. A merge adds all others too.

    Its next start must have these handlers, and must apply the events that the former name has not applied.
    """
    ours, theirs = history_of(plan.own_groups), history_of(plan.former_groups)
    history = ours if plan.is_split else theirs | ours
    for pair in theirs.keys() & plan.taken_over:
        history[pair] = replace(theirs[pair], was_removed=False, taken_from=plan.former_name)
    for pair in plan.common:
        history[pair] = ours[pair].reading_from(theirs[pair].topic_id, theirs[pair].starts)
    write_history(conn, receiver.table, receiver.name, history)

    types = {event_type for _, event_type in plan.taken_over} - {ALL_TYPES}
    awaited = {encoded(event_type): {"awaited": True} for event_type in types}
    values = {"new": receiver.name, "group": group_of(receiver), "handlers": Jsonb(awaited)}
    cursor_of(conn).execute(sql.of(receiver.table)["rename_await_handlers"], values)
    _forget_skipped_types(conn, receiver.table, plan.own_groups, plan.taken_over)

    reason = f"taken over from {plan.former_name}"
    retention.forget(conn, receiver.table, receiver.name, reason, ids=resumption.obsolete)


def _forget_skipped_types(
    conn: psycopg.Connection[Any],
    table: str,
    groups: Sequence[StoredGroup],
    applied: Collection[TopicAndType],
) -> None:
    """Stop reporting an event type as unknown if `applied` includes it for all of a group's topics."""
    for group in groups:
        types = {kind for _, kind in applied if all((topic, kind) in applied for topic in group.starts)}
        values = {"consumer": group.consumer, "types": [stored_name(kind.encode()) for kind in types]}
        cursor_of(conn).execute(sql.of(table)["unknown_types_remove"], values)


def _has_workers(app: Application, conn: psycopg.Connection[Any]) -> bool:
    """Return whether `app` uses the table of workers. A Consumer's role has no privileges on that table."""
    return not isinstance(app, Consumer) and not durable.missing(conn, app.table)


def _find_replaced_group(receiver: Consumer, readers: Sequence[StoredGroup]) -> StoredGroup | None:
    """Return the former group that read the consumer's topics.

    Returns None if there is no such group, or if the consumer keeps that group's id.
    """
    group_ids = [group.group_id for group in readers]
    if not readers or group_of(receiver) in group_ids:
        return None
    if len(readers) > 1:
        raise Refused(
            f"{readers[0].consumer} has read these topics in several groups: {', '.join(group_ids)}",
            remedy='set "group.id" in kafka={...} to the group to keep, and run this again',
        )
    return readers[0]


def _find_doubt(name: str, former_name: str, obstacles: EventsByName) -> str:
    if former_name not in obstacles:
        return f"{name} does not need to take over any events from {former_name} in order to start"
    if closer := sorted(other for other in obstacles if obstacles[former_name] < obstacles[other]):
        return f"{name} has more event types in common with {', '.join(closer)} than with {former_name}"
    return ""


def _is_level(
    receiver: Consumer,
    conn: psycopg.Connection[Any],
    own: Sequence[StoredGroup],
    former: Sequence[StoredGroup],
    common: Collection[TopicAndType],
) -> bool:
    """Return whether both consumers have equal offsets and no unfinished work for the `common` events."""
    for name in (receiver.name, former[0].consumer):
        if count_rows(receiver, conn, name, select_rows(conn, common, own)).unfinished:
            return False

    ours, theirs = (read_positions(receiver, conn, groups) for groups in (own, former))
    topics = {topic for topic, _ in common}
    return all(
        offset == theirs.get(partition) for partition, offset in ours.items() if partition[0] in topics
    )


def _merge_groups(
    receiver: Consumer, conn: psycopg.Connection[Any], plan: RenamePlan, resumption: Resumption
) -> None:
    """Combine the groups and the handlers of both names."""
    # Delete the former name's data about the events that the consumer's own handlers are responsible for.
    _forget_skipped_types(conn, receiver.table, plan.former_groups, current_events(plan.own_groups))
    values = {
        **name_parameters(receiver, plan.former_name),
        **select_rows(conn, {*plan.taken_over, *plan.common}),
        "unread": resumption.own,
    }
    cursor_of(conn).execute(sql.of(receiver.table)["rename_drop_others"], values)

    _move_groups(receiver, conn, plan)
    take_over_handlers(receiver, conn, plan, resumption)


def _move_groups(app: Application, conn: psycopg.Connection[Any], plan: RenamePlan) -> None:
    """Move the locked `<inbox>_group` rows and their positions to the new name, and record former names."""
    former_names = {plan.former_name}
    for group in (*plan.former_groups, *plan.own_groups):
        former_names.update(group.former_names)
    if plan.own_groups:
        former_names.add(plan.former_name + MERGED_SUFFIX)

    receiver = receiver_of(app)
    replaced = plan.offsets_from
    values = {
        **name_parameters(app, plan.former_name),
        "former_names": sorted(former_names - {app.name}),
        "cluster": replaced.cluster_id if replaced else None,
        "old_group": replaced.group_id if replaced else None,
        "new_group": group_of(receiver) if receiver else None,
    }
    for step in ("rename_drop_groups", "rename_groups", "rename_positions"):
        cursor_of(conn).execute(sql.of(app.table)[step], values)

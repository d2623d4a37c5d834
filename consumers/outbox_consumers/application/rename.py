"""Rename or merge consumers, by moving the inbox rows and offsets of a former name to a new name.

The inbox's tables are updated in one transaction, and the group's offsets are set just before the commit. An
interrupted rename therefore leaves all rows under the former name, and can be repeated.

If both names have claimed an event, the state under the former name is kept, unless the new name has applied
the event.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

import psycopg
from psycopg.rows import class_row
from psycopg.types.json import Jsonb

from outbox_connectors.errors import Failed, Refused, nearest
from outbox_consumers import durable, sql
from outbox_consumers.application import Application
from outbox_consumers.application.positions import (
    find_positions,
    find_unread_ids,
    read_lowest_positions,
    set_offsets,
)
from outbox_consumers.application.topics import group_of, open_topics, receiver_of
from outbox_consumers.consumer import Consumer
from outbox_consumers.failures.dead_letter import storable
from outbox_consumers.inbox import row_security
from outbox_consumers.inbox.claims import cursor_of
from outbox_consumers.loop.consumer_name import (
    MERGED_SUFFIX,
    ConsumerName,
    StoredGroup,
    common_events,
    encoded,
    read_groups,
    stored_split_off,
)
from outbox_consumers.loop.handled_events import ALL_TYPES, TopicAndType, pairs_include
from outbox_consumers.loop.unknown_types import stored_name

# The parameters `topics` and `types` of a statement, which select dead letters, parked events and jobs.
RowSelection: TypeAlias = Mapping[str, list[str] | None]

_ALL_ROWS: Final[RowSelection] = {"topics": None, "types": None}


@dataclass(frozen=True, slots=True)
class FormerRows:
    """The numbers of rows that the inbox holds under the former name."""

    ids: int
    dead_letters: int
    parked: int
    jobs: int
    under_both_names: int  # ids that the new name has claimed too


@dataclass(frozen=True, slots=True)
class RenamePlan:
    """The rows and consumer groups that a rename will move."""

    former_name: str
    rows: FormerRows
    former_groups: Sequence[StoredGroup]
    replaced_group: StoredGroup | None  # gives its offsets to the application's group, whose id is another
    doubt: str  # why the names may belong to two different consumers, or empty
    taken_over: Collection[TopicAndType] = ()  # handled by the former name, and now first by the new one
    left_out: Collection[TopicAndType] = ()  # handled by the former name, and not by the new one
    common: Collection[TopicAndType] = ()  # both names have been handling these
    is_level: bool = True  # both names have finished the same events of `common`
    reads_again: bool = False  # a merged consumer has run without a handler that is taken over

    @property
    def is_empty(self) -> bool:
        return not (self.former_groups or self.rows.ids or self.rows.jobs)


def plan_rename(app: Application, conn: psycopg.Connection[Any], former_name: str) -> RenamePlan:
    """Plan the rename of `former_name` to `app`, without changing anything.

    The plan is empty if the rename is already done. Raises Failed if `former_name` is not in the inbox, and
    Refused if it has jobs that `app` cannot run. Raises InboxUnusable if the database role cannot write the
    rows of both consumers.
    """
    groups = read_all_groups(app, conn, former_name)
    former = [group for group in groups if group.consumer == former_name]
    own = [group for group in groups if group.consumer == app.name]
    was_renamed = any(former_name in group.former_names for group in own)
    rows = count_rows(app, conn, former_name)

    receiver = receiver_of(app)
    if receiver is None or not former:
        doubt = "" if was_renamed else f"the handlers of {former_name} and {app.name} cannot be compared"
        plan = RenamePlan(former_name, rows, former, None, doubt)
        if plan.is_empty and not was_renamed:
            raise unknown_name(app, former_name, groups)
        return plan

    name = receiver._consumer_name(app.table)
    with open_topics(receiver) as topics:
        readers = [group for group in former if group.reads(topics.listing.cluster_id, topics.topic_ids)]
    overlaps = name.find_overlaps(groups, topics.topic_ids)
    taken_over = overlaps.get(former_name, set())
    count_taken_over(app, conn, former_name, select_rows(conn, taken_over, own))  # rejects stranded jobs

    common = common_events(own, former)
    return RenamePlan(
        former_name,
        rows,
        former,
        None if own and len(readers) > 1 else _find_replaced_group(receiver, readers),
        _find_doubt(name, former_name, overlaps, has_run=bool(own)),
        taken_over,
        {pair for group in readers for pair in group.current_events if not name.handled.includes(*pair)},
        common,
        not common or _is_level(receiver, conn, own, former, common),
        bool(own) and any(kind not in group.handlers for group in readers for _, kind in taken_over),
    )


def rename(app: Application, conn: psycopg.Connection[Any], plan: RenamePlan) -> None:
    """Execute a rename and commit. Only the rows of the two names are locked.

    Raises Refused, and leaves the inbox as it was, if a process runs under either name.
    """
    statements = sql.of(app.table)
    names = name_parameters(app, plan.former_name) | dict(_ALL_ROWS)
    cursor = cursor_of(conn)
    receiver = receiver_of(app)

    with conn.transaction():
        own = lock_groups(app, conn, plan.former_name, plan.former_groups)
        positions = {}
        if receiver is not None and plan.former_groups:
            events = {*plan.taken_over, *plan.common}
            positions = find_positions(
                receiver, conn, plan.former_groups, own, events, from_start=plan.reads_again
            )
            if own:
                _prepare_merge(receiver, conn, plan, own)

        _move_groups(app, conn, plan, own)
        if own and receiver is not None:
            kept = {pair for group in own for pair in group.current_events}
            record_taken_over(receiver, conn, plan.taken_over, kept)

        # Of an event that both names have claimed, only the rows of one may remain.
        for step in ("rename_drop_superseded", "rename_drop_repeated", "rename_drop_claims"):
            cursor.execute(statements[step], names)

        for step in ("rename_sort_again", "rename_rows", "rename_copy_window"):
            cursor.execute(statements[step], names)
        if _has_workers(app, conn):
            cursor.execute(statements["rename_workers"], names)

        refuse_running(app, conn, plan.former_name, plan.former_groups)
        if receiver is not None:
            set_offsets(receiver, positions, own)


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
        remedy=nearest(former_name, others) if others else "list the names with outboxctl inbox status",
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


def lock_groups(
    app: Application, conn: psycopg.Connection[Any], former_name: str, planned: Sequence[StoredGroup]
) -> list[StoredGroup]:
    """Lock the groups of both names, and return the groups of `app`.

    This disables the time limits of the open transaction. Raises Refused if the groups of the former name
    differ from `planned`.
    """
    cursor_of(conn).execute(sql.get("rename_lift_time_limits"))
    cursor_of(conn).execute(sql.of(app.table)["rename_lock_groups"], name_parameters(app, former_name))

    groups = read_groups(conn, app.table)
    if [group for group in groups if group.consumer == former_name] != planned:
        raise Refused(
            f"{former_name} was started or renamed while this command was running", remedy="run this again"
        )
    return [group for group in groups if group.consumer == app.name]


def refuse_running(
    app: Application, conn: psycopg.Connection[Any], former_name: str, former_groups: Sequence[StoredGroup]
) -> None:
    """Raise Refused if a process runs under either name.

    Both servers are queried, because processes behind a pooler are not registered in PostgreSQL, and job
    workers are not members of a Kafka group.
    """
    statement = sql.of(app.table)["rename_find_running"]
    running = {name for (name,) in cursor_of(conn).execute(statement, name_parameters(app, former_name))}
    if _has_workers(app, conn):
        running |= durable.workers(conn, app.table).keys() & {former_name, app.name}
    if running:
        raise Refused(f"{min(running)} is running", remedy="stop all of its processes, and run this again")

    receiver = receiver_of(app)
    if receiver is not None:
        with open_topics(receiver) as topics:
            for group_id in sorted({group_of(receiver), *(group.group_id for group in former_groups)}):
                topics.refuse_members(group_id)


def forget_skipped_types(
    app: Application,
    conn: psycopg.Connection[Any],
    groups: Sequence[StoredGroup],
    applied: Collection[TopicAndType],
) -> None:
    """Stop reporting an event type as unknown if `applied` includes it for all of a group's topics."""
    for group in groups:
        types = {kind for _, kind in applied if all((topic, kind) in applied for topic in group.starts)}
        values = {"consumer": group.consumer, "types": [stored_name(kind.encode()) for kind in types]}
        cursor_of(conn).execute(sql.of(app.table)["unknown_types_remove"], values)


def record_taken_over(
    receiver: Consumer,
    conn: psycopg.Connection[Any],
    taken_over: Collection[TopicAndType],
    kept: Collection[TopicAndType] = (),
) -> None:
    """Record the events that the consumer takes over.

    These events and the `kept` events are also removed from the consumer's `split_off` column.
    """
    types = {event_type for _, event_type in taken_over} - {ALL_TYPES}
    awaited = {event_type: {"awaited": True} for event_type in encoded(types)}
    values = {"new": receiver.name, "group": group_of(receiver), "handlers": Jsonb(awaited)}
    cursor_of(conn).execute(sql.of(receiver.table)["rename_await_handlers"], values)

    split_off = read_split_off(receiver, conn, receiver.name)
    for name, part in split_off.items():
        split_off[name] = {pair for pair in part if not pairs_include({*taken_over, *kept}, *pair)}
    write_split_off(receiver, conn, receiver.name, split_off)


def read_split_off(
    receiver: Consumer, conn: psycopg.Connection[Any], consumer: str
) -> dict[str, set[TopicAndType]]:
    """Return the events that were split off from a consumer, keyed by the name that took them over."""
    split_off: dict[str, set[TopicAndType]] = {}
    for group in read_groups(conn, receiver.table):
        if group.consumer == consumer:
            for name, part in group.split_off.items():
                split_off.setdefault(name, set()).update(part)
    return split_off


def write_split_off(
    receiver: Consumer,
    conn: psycopg.Connection[Any],
    consumer: str,
    split_off: Mapping[str, Collection[TopicAndType]],
) -> None:
    """Store the events that were split off from a consumer in the rows of all its groups."""
    values = {"consumer": consumer, "new": receiver.name, "split_off": stored_split_off(split_off)}
    cursor_of(conn).execute(sql.of(receiver.table)["rename_set_split_off"], values)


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


def _find_doubt(
    name: ConsumerName, former_name: str, overlaps: Mapping[str, set[TopicAndType]], *, has_run: bool
) -> str:
    if former_name not in overlaps:
        if has_run:
            return f"both have already run, and {name.name} gains no new event type from {former_name}"
        return f"{name.name} handles none of the events of {former_name}"
    if former_name in name.distinct_from:
        return f"{name.name} is declared distinct from {former_name}"

    closer = [other for other in overlaps if overlaps[former_name] < overlaps[other]]
    if closer := sorted(set(closer).difference(name.distinct_from)):
        return f"{name.name} has more event types in common with {', '.join(closer)} than with {former_name}"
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
        rows = count_rows(receiver, conn, name, select_rows(conn, common, own))
        if rows.dead_letters or rows.parked or rows.jobs:
            return False

    ours, theirs = (read_lowest_positions(receiver, groups) for groups in (own, former))
    topics = {topic for topic, _ in common}
    return all(
        offset == theirs.get(partition) for partition, offset in ours.items() if partition[0] in topics
    )


def _prepare_merge(
    receiver: Consumer, conn: psycopg.Connection[Any], plan: RenamePlan, own: Sequence[StoredGroup]
) -> None:
    """Delete each consumer's data about the events that the other consumer is responsible for."""
    kept = {pair for group in own for pair in group.current_events}
    forget_skipped_types(receiver, conn, own, plan.taken_over)
    forget_skipped_types(receiver, conn, plan.former_groups, kept)

    events = {*plan.taken_over, *plan.common}
    values = {
        **name_parameters(receiver, plan.former_name),
        **select_rows(conn, events),
        "unread": find_unread_ids(receiver, own, events),
    }
    cursor_of(conn).execute(sql.of(receiver.table)["rename_drop_others"], values)


def _move_groups(
    app: Application, conn: psycopg.Connection[Any], plan: RenamePlan, own: Sequence[StoredGroup]
) -> None:
    """Move the locked `<inbox>_group` rows to the new name, and record the former names in them."""
    all_names = {plan.former_name, app.name}
    for group in (*plan.former_groups, *own):
        all_names.update(group.former_names)
    if own:
        all_names.add(plan.former_name + MERGED_SUFFIX)

    receiver = receiver_of(app)
    replaced = plan.replaced_group
    values = {
        **name_parameters(app, plan.former_name),
        "all_names": sorted(all_names),
        "former_names": sorted(all_names - {app.name}),
        "cluster": replaced.cluster_id if replaced else None,
        "old_group": replaced.group_id if replaced else None,
        "new_group": group_of(receiver) if receiver else None,
    }
    for step in ("rename_drop_groups", "rename_groups"):
        cursor_of(conn).execute(sql.of(app.table)[step], values)

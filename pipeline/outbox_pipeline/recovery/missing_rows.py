"""Find the rows that the reconciliation reports as missing, and publish them or write them off."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from itertools import chain
from typing import Any

from outbox_connectors.definition import Definition
from outbox_connectors.errors import Failed, Refused, UsageError
from outbox_connectors.shared.text.formatting import OnProgress, count
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.auditing.audit import MAX_LISTED
from outbox_pipeline.events import replay
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.maintenance import prune
from outbox_pipeline.provision import preflight
from outbox_pipeline.reconciliation import (
    Comparison,
    OutboxRow,
    Outcome,
    Reconciler,
    ResumePoint,
    compaction,
    compare,
    delivery,
)
from outbox_pipeline.reconciliation.checkpoint import OutcomeGroup
from outbox_pipeline.reconciliation.position_set import PositionSet
from outbox_pipeline.reconciliation.status import UNRESOLVED
from outbox_pipeline.relay import dead_letters
from outbox_pipeline.servers import time_limits
from outbox_pipeline.servers.kafka import open_administrator, topics
from outbox_pipeline.servers.postgres import auxiliary_tables, live_table, outbox_shape, snapshots
from outbox_pipeline.servers.state import gap_table, publisher
from outbox_pipeline.servers.state.gap_table import Gap
from outbox_pipeline.servers.state.publisher import Publisher
from outbox_pipeline.servers.state.relay_names import relay_names
from outbox_pipeline.servers.state.scope import LossKind, ScopePart
from outbox_pipeline.switching import older_rows, switch

RATE = 5000.0  # events per second
POLL_SECONDS = 0.1
SETTLE_SECONDS = 10.0


@snapshots.repeated_after_rewrite
def find(
    pipeline: Pipeline,
    *,
    since: datetime | None = None,
    after: int | None = None,
    until: int | None = None,
    wait: float | None = None,
    include_unknown: bool = False,
    resume_at: ResumePoint | None = None,
) -> list[OutboxRow]:
    """Return the missing rows of a pipeline or shard in order, optionally limited to a position range.

    The range excludes `after` and includes `until`. If the publisher is running, `wait` is the number of
    seconds it is given to confirm its rows. Without `wait`, the publisher must be stopped, and every row that
    is not in Kafka is treated as missing. `include_unknown` adds rows with an unknown delivery status, unless
    they could overwrite a newer value in a compacted topic. Raises Unreachable if a server does not respond.

    Heartbeats are sent during the wait, because an idle slot would not advance otherwise. With `resume_at`,
    rows that are delivered according to the checkpoint are skipped, so the caller must run a full comparison
    afterwards.
    """
    definition = pipeline.definition
    with compare(
        definition,
        since=since,
        after=after,
        shard=definition.shard,
        final=wait is None,
        wait=wait or 0.0,
        send_heartbeat=None if wait is None else delivery.heartbeat_sender(pipeline.conn, definition),
        lock_holder=pipeline.conn.info.backend_pid,  # slots prove nothing under another session's lock
        resume_at=resume_at,
        on_progress=pipeline.on_progress,
    ) as comparison:
        has_start = since is not None or after is not None
        rows = find_publishable(pipeline, comparison, include_unknown=include_unknown, has_start=has_start)
    return [row for row in rows if until is None or (row.position or 0) <= until]


def find_publishable(
    pipeline: Pipeline, comparison: Comparison, *, include_unknown: bool, has_start: bool
) -> list[OutboxRow]:
    """Given a comparison, return the rows that a recovery should publish, in order.

    These are the missing rows, plus any unknown rows that the stored checkpoint lists as missing.
    `include_unknown` adds the other unknown rows. In either case, an unknown row is left out if it could
    overwrite a later row with the same key in a compacted topic. May query PostgreSQL and Kafka.

    Rows that may be older than an adopted connector are left out with a warning, unless `include_unknown` is
    set, or the user has said where to start (`has_start`).
    """
    rows = _find_missing_or_unknown(pipeline, comparison, include_unknown=include_unknown)
    if include_unknown or has_start or comparison.checkpoint.relayed:
        return rows

    older = list(
        chain.from_iterable(comparison.session().read_batches(older_rows.find(pipeline, comparison)))
    )
    if older:
        pipeline.on_progress(
            f"warning: {count(len(older), 'row')} up to position {older[-1].position} may be older than the "
            "connector, and will not be published. If consumers have received them in another way, run "
            f"{outboxctl('write-off')}. Otherwise, run {outboxctl('recover --include-unknown')}"
        )
    held_back = set(older)
    return [row for row in rows if row not in held_back]


def _find_missing_or_unknown(
    pipeline: Pipeline, comparison: Comparison, *, include_unknown: bool
) -> list[OutboxRow]:
    missing = list(chain.from_iterable(comparison.rows(Outcome.MISSING)))
    if not comparison.status.unknown:
        return missing

    rows = list(chain.from_iterable(comparison.rows(Outcome.MISSING, Outcome.UNKNOWN)))
    if not include_unknown:
        # After a sequence restart, a comparison cannot use the checkpoint, so its alarm would never clear.
        with Reconciler(pipeline.definition.whole, store=False) as reconciler:
            alarmed = {row.id for row in chain(missing, *reconciler.rows(Outcome.MISSING))}
        rows = [row for row in rows if row.id in alarmed]
        if len(rows) == len(missing):
            return missing

    # Hold back an unknown row if it would overwrite a later row with the same key in a compacted topic.
    held_back = set(compaction.find_followed_by_others(pipeline.conn, pipeline.definition, rows))
    if held_back:
        held_back.difference_update(chain.from_iterable(comparison.rows(Outcome.MISSING)))
    return [row for row in rows if row not in held_back]


@contextmanager
def prevent_overtaking(
    pipeline: Pipeline, rows: list[OutboxRow], *, include_unknown: bool = False
) -> Iterator[list[OutboxRow]]:
    """Yield the subset of `rows` that is safe to publish while the publisher is running.

    In a compacted topic, publishing an old row would overwrite a newer value for its key. If any row belongs
    to such a topic, the publisher is paused until the block exits, and the rows are compared again. A relay
    is paused by terminating its workers' sessions and locking them out, which may take three minutes.
    """
    definition = pipeline.definition
    if not (rows and compaction.find_compacted_topics(definition, (row.topic for row in rows))):
        yield rows
        return

    relayed = publisher.read_current(pipeline.conn, definition) is Publisher.RELAY
    if not (relayed or definition.connect.has_api):
        raise Refused(
            "must not run while rows are published to a compacted topic, or newer records may be overwritten",
            where=f"connector {pipeline.connector}",
            remedy=f"stop or delete it in the service that runs it, then run {outboxctl('recover')} again",
        )

    pipeline.on_progress(
        "pausing the publisher, so that old rows cannot overwrite newer ones in a compacted topic"
    )
    with ExitStack() as paused:
        if relayed:
            paused.enter_context(switch.keep_workers_out(pipeline.conn, relay_names(definition)))
        else:
            for shard in definition.shards:
                paused.callback(pipeline.client.resume, shard.connect.connector)
                _pause(pipeline, shard.connect.connector)

        wanted = {row.id for row in rows}
        first_position = min(row.position or 0 for row in rows)
        still_missing = find(pipeline, after=first_position - 1, include_unknown=include_unknown)
        yield [row for row in still_missing if row.id in wanted]


def _pause(pipeline: Pipeline, name: str) -> None:
    pipeline.client.pause(name)
    awaited = f"the task of connector {name} to pause"
    for _ in time_limits.poll(time_limits.SLOT_DETACH, POLL_SECONDS, awaited, pipeline.on_progress):
        status = pipeline.client.status(name)
        if status is None or all(task.state != "RUNNING" for task in status.tasks):
            return
    raise Failed("the task did not pause in time", where=f"connector {name}", remedy="run the command again")


def publish(
    pipeline: Pipeline, cause: str, rows: list[OutboxRow], *, rate: float = RATE, dead: dict[str, str] | None
) -> int:
    """Publish rows in order, record `cause` in the replay log, and return how many were published.

    A row that can never be published becomes a dead letter, and `dead` maps its id to the reason. If `dead`
    is None, Failed is raised instead.

    Missing topics are created if `apply` created the connector. Rows that could overwrite a newer record in a
    compacted topic are skipped with a warning.
    """
    definition, on_progress = pipeline.definition, pipeline.on_progress
    on_progress(definition.about(f"{len(rows):,} rows are not in any topic"))
    if not rows:
        return 0

    held_back = {row.id for row in compaction.find_possibly_superseded(pipeline.conn, definition, rows)}
    if held_back:
        on_progress(
            f"warning: {len(held_back):,} of them are not published, because their compacted topic may have "
            f"a newer record for the same key. Use {outboxctl('replay')} or {outboxctl('write-off')} for "
            "these rows"
        )
        rows = [row for row in rows if row.id not in held_back]
    if not rows:
        return 0

    if definition.ownership.our_connector:
        _create_topics(definition, rows, on_progress)

    def set_aside(event_id: str, why: str) -> None:
        dead_letters.add(pipeline.conn, definition, event_id, why)
        on_progress(f"dead letter {event_id}: {why}")
        if dead is not None:
            dead[event_id] = why

    selection = replay.Selection([row.id for row in rows])
    undeliverable = None if dead is None else set_aside
    reason = f"recover: {cause}"
    clock_is_ahead = prune.read_clock(pipeline.conn) > datetime.now(UTC)
    published = replay.replay(pipeline, selection, reason, rate=rate, undeliverable=undeliverable)

    if clock_is_ahead:
        # The database's clock is ahead, so the records may appear older than their rows and be mistaken for
        # records of earlier rows. To avoid that, mark the rows as found in the stored checkpoint.
        sent = (row.position for row in rows if row.position and str(row.id) not in (dead or ()))
        with Reconciler(definition) as reconciler:
            reconciler.note_published(PositionSet.of(sent))
    return published


def _create_topics(definition: Definition, rows: list[OutboxRow], on_progress: OnProgress) -> None:
    """Create any missing topics for these rows, skipping names that Kafka would reject."""
    kafka = definition.kafka
    names = topics.TopicNames(open_administrator(kafka))
    needed = dict.fromkeys(row.topic for row in rows)
    possible = [name for name in needed if not names.why_impossible(name)]
    absent = [name for name, state in topics.inspect(kafka, possible).items() if state is None]

    for name in topics.create(kafka, [kafka.spec_of(name) for name in absent]):
        on_progress(f"topic {name}: created")


def publish_all(shard: Pipeline, cause: str, *, since: datetime | None) -> int:
    """Publish the missing rows of a shard whose connector is stopped, and return their number.

    A row that can never be published is moved to the dead letters.
    """
    return publish(shard, cause, find(shard, since=since), dead={})


@dataclass(frozen=True, slots=True)
class WriteOff:
    """The result of a write-off or its dry run. Events without a row are counted but not listed by id."""

    events: int = 0
    ids: tuple[str, ...] = ()  # at most MAX_LISTED, unless the user specified more
    gaps: tuple[Gap, ...] = ()
    rows: PositionSet = field(default_factory=PositionSet)  # the numbers of the events that have a row
    alarms: tuple[OutcomeGroup, ...] = ()  # what the checkpoint reports of the events
    newer_gaps: tuple[Gap, ...] = ()  # stay open, because their cause recurred during the write-off

    def document(self) -> dict[str, Any]:
        return {
            "events": self.events,
            "ids": list(self.ids),
            "gaps": [gap.document() for gap in self.gaps],
            "newer_gaps": [gap.document() for gap in self.newer_gaps],
        }


def write_off(
    pipeline: Pipeline,
    reason: str,
    *,
    ids: Sequence[str] = (),
    only_unknown: bool = False,
    scope: Sequence[ScopePart] = (),
    shown: WriteOff | None = None,
    dry_run: bool = False,
) -> WriteOff:
    """Write off lost events and gaps.

    `ids` or `scope` selects the losses. By default, all missing and unknown events and all gaps are selected.
    A recovery never publishes written-off events, and their rows may be pruned. `shown` is the dry-run result
    that the user confirmed.

    Raises Refused and writes nothing off if the losses no longer match `scope` or `shown`, or if an event in
    `ids` is neither missing nor unknown. `only_unknown` is also rejected while a recovery could still publish
    missing events.

    This function waits up to two minutes for the pipeline's lock. It may compare all rows with Kafka,
    waiting up to SETTLE_SECONDS for rows in flight. Rows, checkpoint and gaps are committed separately. A
    `dry_run` returns what would be written off, and stores nothing.
    """
    conn, definition = pipeline.conn, pipeline.definition
    if not reason.strip():
        raise UsageError("a write-off needs a reason", remedy="pass --reason")

    shape = outbox_shape.read(conn, definition.outbox)
    wanted = {shape.parse_id(text) for text in ids}
    only_unknown = only_unknown or any(part.kind is LossKind.UNKNOWN for part in scope)
    outcomes = (Outcome.UNKNOWN,) if only_unknown else UNRESOLVED

    with pipeline.hold_lock(), Reconciler(definition, store=not dry_run) as reconciler, ExitStack() as opened:
        # A gap that prevents the connector from resuming cannot be written off until a recovery has repaired
        # it.
        gaps = [
            gap for gap in gap_table.read_open_gaps(conn, definition, of_groups=True) if not gap.needs_repair
        ]

        # First collect the stored losses, which are the gaps and the checkpoint's alarms.
        if scope:
            losses = _read_losses_in_scope(reconciler, gaps, scope)
        elif wanted:
            losses = WriteOff()
        else:
            losses = WriteOff(
                gaps=() if only_unknown else tuple(gaps), alarms=tuple(reconciler.read_losses(*outcomes))
            )
        losses = replace(losses, events=reconciler.count_without_row(losses.alarms))

        # Then add the events that still have a row. These are checked against Kafka.
        comparison = None
        has_rows = "id" in shape.columns and live_table.read(conn, definition.outbox.table) is not None
        if has_rows and (only_unknown or not scope):
            comparison = opened.enter_context(_open_comparison(pipeline, dry_run=dry_run))
            opened.callback(comparison.update_checkpoint, reconciler)  # even if the write-off is refused
            numbers = comparison.numbers(*outcomes)
            if scope:
                numbers &= _read_numbers_of(losses.alarms, comparison, reconciler)
            losses = _add_rows(losses, comparison, numbers, wanted, only_unknown=only_unknown)
            if only_unknown and (losses.rows or losses.alarms):
                _refuse_while_recoverable(comparison, reconciler)

        if shown is not None and losses != shown:
            raise out_of_date()
        if dry_run:
            return losses

        if comparison and losses.rows:
            _refuse_without_table(pipeline, comparison)
            comparison.write_off(conn, losses.rows, reason)
        opened.close()  # stores the comparison's result in the checkpoint
        reconciler.write_off(reason, losses.alarms)
        gap_table.close(conn, definition, losses.gaps, f"written off: {reason}")
    return replace(losses, newer_gaps=_read_newer_gaps(pipeline, losses.gaps, gaps))


def _read_newer_gaps(pipeline: Pipeline, closed: Sequence[Gap], before: Sequence[Gap]) -> tuple[Gap, ...]:
    """Return the new gaps (not in `before`) that have the same code as a `closed` gap."""
    codes, ids = {gap.code for gap in closed}, {gap.id for gap in before}
    now = gap_table.read_open_gaps(pipeline.conn, pipeline.definition, of_groups=True)
    return tuple(gap for gap in now if gap.code in codes and gap.id not in ids)


def out_of_date() -> Refused:
    """Return the error for a write-off whose losses have changed since they were shown."""
    return Refused(
        "the losses have changed or been resolved since they were shown",
        where="write-off",
        remedy=f"nothing was written off; run {outboxctl('status')}, and follow the step that it prints now",
    )


def _read_losses_in_scope(
    reconciler: Reconciler, gaps: Sequence[Gap], scope: Sequence[ScopePart]
) -> WriteOff:
    """Return the losses in a scope. Raises Refused if any of them has changed since it was shown.

    A scope part of kind MISSING is rejected if any of its events still has a row.
    """
    named_gaps = tuple(gap for gap in gaps if gap.scope in scope)
    alarms: list[OutcomeGroup] = []
    for part in set(scope).difference(gap.scope for gap in named_gaps):
        losses = reconciler.read_losses_in(part) if part.kind in (LossKind.MISSING, LossKind.UNKNOWN) else []
        if not losses or (part.kind is LossKind.MISSING and _count_with_row(reconciler, losses)):
            raise out_of_date()
        alarms += losses
    return WriteOff(gaps=named_gaps, alarms=tuple(alarms))


def _count_with_row(reconciler: Reconciler, losses: Sequence[OutcomeGroup]) -> int:
    return sum(group.counted().count for group in losses) - reconciler.count_without_row(losses)


def _open_comparison(pipeline: Pipeline, *, dry_run: bool) -> AbstractContextManager[Comparison]:
    """Compare all rows, waiting for rows in flight. Writes heartbeats unless this is a dry run."""
    conn, definition = pipeline.conn, pipeline.definition
    send_heartbeat = None if dry_run else delivery.heartbeat_sender(conn, definition)
    return compare(
        definition, wait=SETTLE_SECONDS, send_heartbeat=send_heartbeat, lock_holder=conn.info.backend_pid
    )


def _read_numbers_of(
    losses: Sequence[OutcomeGroup], comparison: Comparison, reconciler: Reconciler
) -> PositionSet:
    """Map the rows of the checkpoint's unknown `losses` to their row numbers in `comparison`.

    A row's number is its position, unless the comparison numbers rows by physical location. See `Rows`.
    """
    positions = PositionSet.union(group.positions for group in losses)
    if comparison.session().state.sequence is not None:
        return positions
    rows = chain.from_iterable(reconciler.rows(Outcome.UNKNOWN))
    return comparison.session().read_numbers_of([row.id for row in rows if (row.position or 0) in positions])


def _add_rows(
    losses: WriteOff,
    comparison: Comparison,
    numbers: PositionSet,
    wanted: Collection[object],
    *,
    only_unknown: bool,
) -> WriteOff:
    """Return a copy of `losses` that also includes the rows with the given `numbers`, and their ids.

    If `wanted` is not empty, only the rows with those ids are added. Raises Refused if a wanted id is not
    among the rows. `only_unknown` affects only the wording of that error.
    """
    if wanted:
        numbers &= comparison.session().read_numbers_of(list(wanted))
    listed = delivery.first_ids(comparison.session().read_batches(numbers), max(MAX_LISTED, len(wanted)))
    _refuse_others(set(map(str, wanted)).difference(listed), only_unknown=only_unknown)
    return replace(losses, events=losses.events + len(numbers), ids=tuple(listed), rows=numbers)


def _refuse_while_recoverable(comparison: Comparison, reconciler: Reconciler) -> None:
    """Raise Refused if any rows are missing, because they could be written off along with unknown rows."""
    missing = comparison.status.missing or _count_with_row(
        reconciler, reconciler.read_losses(Outcome.MISSING)
    )
    if missing:
        raise Refused(
            f"{count(missing, 'event is', 'events are')} known to be missing, and can still be published",
            where="write-off",
            remedy=f"nothing was written off; run {outboxctl('recover')} first",
        )


def _refuse_without_table(pipeline: Pipeline, comparison: Comparison) -> None:
    """Raise Refused if the table of write-offs does not exist, and check the role's rights on it."""
    table = auxiliary_tables.name(pipeline.definition.outbox.table, "write_off")
    if "write_off" not in comparison.session().state.present:
        remedy = f"run {outboxctl('apply')}, or {outboxctl('relay --init')} if you use the relay"
        raise Refused("does not exist, so no write-off can be stored", where=f"table {table}", remedy=remedy)
    preflight.check_table_rights(pipeline.conn, table.schema, {table.name: ("SELECT", "INSERT")})


def _refuse_others(ids: Collection[str], *, only_unknown: bool) -> None:
    if ids:
        raise Refused(
            f"is not {'unknown' if only_unknown else 'missing'}, so it cannot be written off",
            where=f"event {min(ids)}",
            remedy=f"nothing was changed; {outboxctl('write-off --dry-run')} without --id lists the events",
        )

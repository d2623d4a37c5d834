"""`outboxctl replay` and `prune`: publish retained rows again, and remove those that were delivered."""

from __future__ import annotations

from typing import Any

import click

from outbox_connectors.errors import UsageError
from outbox_connectors.shared.text.formatting import count
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline import copies
from outbox_pipeline.cli import Invocation, output, pass_invocation
from outbox_pipeline.cli.options import FiniteRange, moment, since_option
from outbox_pipeline.cli.output import CommandResult, Lines
from outbox_pipeline.events import replay
from outbox_pipeline.maintenance import prune, routine
from outbox_pipeline.servers.postgres import outbox_shape
from outbox_pipeline.servers.postgres.outbox_shape import OutboxShape
from outbox_pipeline.servers.state import publisher
from outbox_pipeline.servers.state.publisher import Publisher


@click.command("replay")
@click.option("--id", "ids", metavar="ID", multiple=True, help="Id of an event. Repeatable.")
@since_option
@click.option("--until", metavar="TIME", help="Select only events that occurred before this time (ISO 8601).")
@click.option("--aggregate-type", metavar="TYPE", help="Only events of this aggregate type.")
@click.option("--aggregate", nargs=2, metavar="TYPE ID", help="Only events of this aggregate.")
@click.option("--reason", required=True, metavar="TEXT", help="Reason, recorded in the replay log.")
@click.option(
    "--rate",
    type=FiniteRange(min=1),
    default=1000.0,
    show_default=True,
    help="Maximum number of events to publish per second.",
)
@click.option("--dry-run", is_flag=True, help="Show how many events would be published and change nothing.")
@pass_invocation
def replay_(
    invocation: Invocation,
    /,
    reason: str,
    rate: float,
    dry_run: bool,
    **conditions: Any,
) -> CommandResult:
    """Publish retained events again, with the same ids.

    Consumers skip the events that they have already applied.

    Select the events by id, time, aggregate type or aggregate. An event must match every option that you
    give. In a compacted topic, replaying only older events would overwrite newer ones. For such topics,
    --until is ignored, and --id also publishes the newest event with the same key.

    If an id is unknown, or the relay has not published its event yet, the command publishes nothing and
    exits 1.

    The user, selection, time and reason are recorded in the table OUTBOX_replay, where OUTBOX is the name of
    the outbox table.
    """
    with invocation.open_pipeline() as pipeline:
        selection = _selection(outbox_shape.read(pipeline.conn, pipeline.definition.outbox), **conditions)

        relayed = publisher.read_current(pipeline.conn, pipeline.definition) is Publisher.RELAY
        copies.refuse_copy(pipeline, ask_connect=not relayed)

        if selection.ids:
            replay.check_ids(pipeline, selection.ids)
        selection = replay.add_newest_of_keys(pipeline, selection)
        published = replay.replay(pipeline, selection, reason, rate=rate, dry_run=dry_run)

    document = {"events": published, "published": not dry_run, "selection": str(selection)}
    events = "1 event" if published == 1 else f"{published:,} events"
    return CommandResult(document, [f"{events} {'would be ' if dry_run else ''}published again"])


def _selection(
    shape: OutboxShape,
    *,
    ids: tuple[str, ...],
    since: str | None,
    until: str | None,
    aggregate_type: str | None,
    aggregate: tuple[str, str] | None,
) -> replay.Selection:
    if aggregate and aggregate_type is not None:
        raise UsageError("--aggregate and --aggregate-type cannot be used together")
    selected_type, aggregate_id = aggregate or (aggregate_type, None)
    start = moment(since)
    end = moment(until, "--until")
    if start and end and end <= start:
        raise UsageError(f"--until {until} is not after --since {since}")

    event_ids = [shape.parse_id(event_id) for event_id in ids]
    return replay.Selection(event_ids or None, start, selected_type, aggregate_id, end)


@click.command("prune")
@click.option("--dry-run", is_flag=True, help="Show what would be done and change nothing.")
@pass_invocation
def prune_(invocation: Invocation, dry_run: bool) -> CommandResult:
    """Remove old, delivered rows, and create daily partitions.

    This is all the maintenance that an outbox needs. Schedule it at least once a day, as the table's owner,
    unless outboxctl watch or the relay already does the maintenance. Only rows older than outbox.retention
    are removed.

    An old row is removed if its record is found in Kafka, it is superseded in a compacted topic, or it was
    written off. If its record was verified earlier but has since expired, the row is removed only from the
    relay's history table, unless outbox.prune_expired is set. All other rows are kept.

    In a table partitioned by day, whole partitions are dropped. Otherwise rows are deleted in small batches.

    The command is refused (exit code 7) if none of the old rows is known to be delivered. It warns if a
    long-running transaction would prevent VACUUM from removing the deleted rows.
    """
    with invocation.open_pipeline() as pipeline:
        done = routine.run(pipeline, dry_run=dry_run)

    document = {**done.pruned.document(), "created_partitions": list(done.created), "dry_run": dry_run}
    lines = list(_pruned_lines(done.pruned, dry_run))
    if done.created:
        lines.append(f"{count(len(done.created), 'daily partition')} {'would be ' if dry_run else ''}created")
    return CommandResult(document, lines)


def _pruned_lines(done: prune.PruneResult, dry_run: bool) -> Lines:
    verb = "would be removed" if dry_run else "removed"
    yield (
        f"{done.rows:,} rows {verb}, {len(done.partitions)} daily partitions dropped, "
        f"{done.freed_bytes:,} bytes freed, {done.reusable_bytes:,} bytes reusable for new rows"
    )

    if done.stopped:
        yield output.warning_line(f"stopped early: {done.stopped}")
    if undecided := done.unverified - done.expired:
        yield output.warning_line(
            f"{undecided:,} old rows are kept: they are not known to be delivered; run {outboxctl('audit')}"
        )
    if done.expired:
        yield output.warning_line(
            f"{done.expired:,} old rows are kept: their records have expired from Kafka, and the checkpoint "
            f"is the only evidence of their delivery; {prune.EXPIRED_REMEDY}"
        )

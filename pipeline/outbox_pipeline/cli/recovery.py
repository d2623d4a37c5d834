"""`outboxctl recover`, `write-off` and `replay`: publish events again, or accept their loss."""

from __future__ import annotations

from typing import Any, TextIO

import click

from outbox_connectors.errors import ExitCode, UsageError
from outbox_pipeline.cli import Invocation, output, pass_invocation
from outbox_pipeline.cli.audit import audit_lines, id_lines
from outbox_pipeline.cli.cutover import delivered_until_option
from outbox_pipeline.cli.options import FiniteRange, dry_run_option, moment, since_option
from outbox_pipeline.cli.output import Result
from outbox_pipeline.operations import missing_rows, recover, replay
from outbox_pipeline.operations.audit import MAX_LISTED
from outbox_pipeline.servers import outbox_shape
from outbox_pipeline.servers.outbox_shape import EventId, OutboxShape


@click.command("recover")
@since_option
@click.option(
    "--rate",
    type=FiniteRange(min=1),
    default=recover.RATE,
    show_default=True,
    help="Maximum number of events to publish per second.",
)
@click.option(
    "--settle",
    type=FiniteRange(min=0),
    default=recover.SETTLE_SECONDS,
    show_default=True,
    help="Longest wait, in seconds, for the connector to confirm the events in flight.",
)
@delivered_until_option
@dry_run_option()
@pass_invocation
def recover_(
    invocation: Invocation,
    since: str | None,
    rate: float,
    settle: float,
    delivered_until: int | None,
    dry_run: bool,
) -> Result:
    """Publish the missing events, and repair a lost slot or a restore.

    If the connector cannot resume, stops it and recreates the slot. Publishes the missing rows in their
    original order, but none that a compacted topic has superseded or that may have expired. A row that Kafka
    refuses becomes a dead letter. Ends with an audit, and with its exit code. If the command is
    interrupted, run it again.
    """
    begin = moment(since)
    with invocation.pipeline() as pipeline:
        found = recover.plan(pipeline)
        output.progress(f"{found.title}: {found.cause}")
        for number, step in enumerate(found.steps, 1):
            output.progress(f"  {number}. {step}")
        if dry_run:
            rows = recover.preview(pipeline, found, since=begin, after=delivered_until)
            listed = [str(one) for one in rows[:MAX_LISTED]]
            document = {**found.document(), "missing": listed, "missing_count": len(rows), "dry_run": True}
            title = f"{len(rows):,} events are known to be missing now, and would be published"
            return Result(document, [title, *id_lines("missing", listed, len(rows))])
        done = recover.recover(
            pipeline, since=begin, delivered_until=delivered_until, rate=rate, settle_seconds=settle
        )
    lines = list(audit_lines(done.report, f"{done.published:,} events published; "))
    if done.report.unexpected:
        why = "unexpected records have no row in the outbox: their rows were pruned, or lost in a restore"
        lines.append(output.warning_line(why))
    return Result(done.document(), lines, done.exit_code)


@click.command("write-off")
@click.option("--reason", required=True, help="Why the loss is accepted. It is stored.")
@click.option("--id", "ids", multiple=True, metavar="ID", help="Only this event. Repeatable.")
@click.option(
    "--only-unknown", is_flag=True, help="Only events of which it is not known whether they were delivered."
)
@click.option("--dry-run", is_flag=True, help="Show what would be written off and change nothing.")
@pass_invocation
def write_off_(
    invocation: Invocation, reason: str, ids: tuple[str, ...], only_unknown: bool, dry_run: bool
) -> Result:
    """Accept the loss of missing events, with a reason.

    Writes off every event that is missing or unknown, and every gap. They are no longer reported, outboxctl
    recover does not publish them, and outboxctl prune removes their rows when they are old enough.
    """
    with invocation.pipeline() as pipeline:
        done = missing_rows.write_off(pipeline, reason, ids=ids, only_unknown=only_unknown, dry_run=dry_run)
    title = f"{done.events:,} events {'would be ' if dry_run else ''}written off"
    lines = [title, *id_lines("event", done.ids, done.events), *(f"gap: {gap}" for gap in done.gaps)]
    return Result({**done.document(), "dry_run": dry_run}, lines)


@click.command("replay")
@click.option("--id", "ids", metavar="ID", multiple=True, help="Id of an event. Repeatable.")
@click.option(
    "--ids-from", type=click.File("r"), help="File with one event id per line; - is standard input."
)
@since_option
@click.option("--until", metavar="TIME", help="Only events that occurred before this time (ISO 8601).")
@click.option("--aggregate-type", metavar="TYPE", help="Only events of this aggregate type.")
@click.option("--aggregate", nargs=2, metavar="TYPE ID", help="Only events of this aggregate.")
@click.option("--for-group", metavar="GROUP", help="Replace the records that expired unread by this group.")
@click.option("--accept-loss", is_flag=True, help="With --for-group: end the verdict though events are gone.")
@click.option("--reason", required=True, metavar="TEXT", help="Reason, stored in the log of replays.")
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
    for_group: str | None,
    accept_loss: bool,
    reason: str,
    rate: float,
    dry_run: bool,
    **conditions: Any,
) -> Result:
    """Publish retained events again, with the same ids.

    Consumers skip the events that they have already applied.

    Select the events by id, time, aggregate type or aggregate; an event must match every option that you
    give. --until is ignored if a topic is compacted, where older events alone would undo newer ones.

    --for-group ends the verdict records_expired. If fewer events are retained than have expired, the verdict
    stays and the command exits 5.

    The user, selection, time and reason are recorded in the table OUTBOX_replay, where OUTBOX is the name of
    the outbox table.
    """
    if accept_loss and not for_group:
        raise UsageError("--accept-loss needs --for-group")
    if for_group and any(conditions[name] for name in ("ids", "ids_from", "aggregate")):
        raise UsageError("--for-group cannot select single events", remedy="run what status prints")
    with invocation.pipeline() as pipeline:
        selection = _selection(outbox_shape.read(pipeline.conn, pipeline.definition.outbox), **conditions)
        expired = replay.expired_in(pipeline, for_group, selection) if for_group else {}
        if for_group and not expired:
            output.warning(f"no expired records of group {for_group} are known for this selection")
        count, gone = replay.replace_expired(
            pipeline, selection, expired, reason, accept_loss=accept_loss, rate=rate, dry_run=dry_run
        )
    document = {"events": count, "published": not dry_run, "selection": str(selection), "not_retained": gone}
    events = "1 event" if count == 1 else f"{count:,} events"
    lines = [f"{events} {'would be ' if dry_run else ''}published again"]
    if accept_loss or not gone:
        return Result(document, lines)
    problem = (
        f"at least {gone:,} of the expired events are not in the outbox, or not selected: restore their "
        "rows and run the command again, or add --accept-loss"
    )
    return Result(document, lines, ExitCode.CRITICAL, [output.error_line(problem)])


def _selection(
    shape: OutboxShape,
    *,
    ids: tuple[str, ...],
    ids_from: TextIO | None,
    since: str | None,
    until: str | None,
    aggregate_type: str | None,
    aggregate: tuple[str, str] | None,
) -> replay.Selection:
    if aggregate and aggregate_type is not None:
        raise UsageError("--aggregate and --aggregate-type cannot be used together")
    kind, key = aggregate or (aggregate_type, None)
    start = moment(since)
    end = moment(until, "--until")
    if start and end and end <= start:
        raise UsageError(f"--until {until} is not after --since {since}")
    named = [*map(shape.parse_id, ids), *(_ids(ids_from, shape) if ids_from else ())]
    return replay.Selection(named if ids or ids_from else None, start, kind, key, end)


def _ids(file: TextIO, shape: OutboxShape) -> list[EventId]:
    found = []
    for number, line in enumerate(file, 1):
        if line.strip():
            try:
                found.append(shape.parse_id(line.strip()))
            except UsageError as error:
                raise UsageError(error.problem, where=f"{file.name}:{number}") from None
    return found

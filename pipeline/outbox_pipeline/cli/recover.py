"""`outboxctl recover` and `outboxctl write-off`: publish missing events, or accept their loss."""

from __future__ import annotations

import click

from outbox_connectors.errors import ExitCode
from outbox_pipeline.cli import Invocation, output, pass_invocation
from outbox_pipeline.cli.audit import show, show_ids
from outbox_pipeline.cli.finite_range import FiniteRange
from outbox_pipeline.cli.moments import moment
from outbox_pipeline.cli.switch import delivered_until_option
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.operations import recover, write_off
from outbox_pipeline.operations.audit_report import MAX_LISTED
from outbox_pipeline.servers import postgres


@click.command("recover")
@click.option("--since", metavar="TIME", help="Only events that occurred at or after this time (ISO 8601).")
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
@click.option("--dry-run", is_flag=True, help="Show what would be done and change nothing.")
@pass_invocation
def recover_(
    invocation: Invocation,
    since: str | None,
    rate: float,
    settle: float,
    delivered_until: int | None,
    dry_run: bool,
) -> int:
    """Publish the missing events, and repair a lost slot or a restore.

    If the connector cannot resume, stops it and recreates the slot. Publishes the missing rows in their
    original order, but none that a compacted topic has superseded or that may have expired. A row that Kafka
    refuses becomes a dead letter. Ends with an audit, and with its exit code. If the command is
    interrupted, run it again.
    """
    definition = invocation.definition()
    begin = None if since is None else moment(since)
    with (
        postgres.as_admin(definition, "outboxctl recover") as conn,
        ConnectClient(definition.connect) as client,
    ):
        found = recover.plan(conn, client, definition)
        _show(found)
        if dry_run:
            rows = recover.preview(conn, definition, found, since=begin, after=delivered_until)
            if invocation.json:
                listed = [str(one) for one in rows[:MAX_LISTED]]
                counts = {"missing": listed, "missing_count": len(rows)}
                output.json_document({**found.document(), **counts, "dry_run": True})
            else:
                output.line(f"{len(rows):,} events are known to be missing now, and would be published")
                show_ids("missing", [str(one) for one in rows[:MAX_LISTED]], len(rows))
            return ExitCode.OK
        done = recover.recover(
            conn,
            client,
            definition,
            since=begin,
            delivered_until=delivered_until,
            rate=rate,
            settle_seconds=settle,
            say=output.progress,
        )
    report = done.report
    if invocation.json:
        output.json_document(done.document())
    else:
        show(report, f"{done.published:,} events published; ")
        if report.unexpected:
            output.warning(
                "unexpected records have no row in the outbox: their rows were pruned, or lost in a restore"
            )
    return done.exit_code


def _show(found: recover.RecoveryPlan) -> None:
    output.progress(f"{found.title}: {found.cause}")
    for number, step in enumerate(found.steps, 1):
        output.progress(f"  {number}. {step}")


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
) -> int:
    """Accept the loss of missing events, with a reason.

    Writes off every event that is missing or unknown, and every gap. They are no longer reported, outboxctl
    recover does not publish them, and outboxctl prune removes their rows when they are old enough.
    """
    definition = invocation.definition()
    with postgres.as_admin(definition, "outboxctl write-off") as conn:
        done = write_off.write_off(
            conn, definition, reason, ids=ids, only_unknown=only_unknown, dry_run=dry_run, say=output.progress
        )
    if invocation.json:
        output.json_document({**done.document(), "dry_run": dry_run})
        return ExitCode.OK
    output.line(f"{done.events:,} events {'would be ' if dry_run else ''}written off")
    show_ids("event", done.ids, done.events)
    for gap in done.gaps:
        output.line(f"gap: {gap}")
    return ExitCode.OK

"""`outboxctl recover`: repair a pipeline after a lost slot, a failover or a restore."""

from __future__ import annotations

import click

from outbox_connectors.errors import ExitCode
from outbox_pipeline.cli import Invocation, output, pass_invocation
from outbox_pipeline.cli.audit import meanwhile, still_open
from outbox_pipeline.cli.finite_range import FiniteRange
from outbox_pipeline.cli.moments import moment
from outbox_pipeline.cli.switch import delivered_until_option
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.operations import recover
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
    help="Seconds to wait for events in flight before they count as missing.",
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
    """Repair a pipeline after a lost slot, a failover, a restore or a bad row.

    Stops the connector, recreates the slot, and publishes the rows missing from Kafka in their original
    order. A row that Kafka refuses becomes a dead letter. Then starts the connector and compares the event
    ids in the outbox and the topics. If the command is interrupted, run it again. Exits 5 if an event is
    still missing.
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
            if invocation.json:
                output.json_document({**found.document(), "dry_run": True})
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
        output.line(
            f"{done.published:,} events published; written {report.written:,}  "
            f"delivered {report.delivered:,}  missing {report.missing:,}  "
            f"duplicated {report.duplicated:,}  unexpected {report.unexpected:,}"
            f"{meanwhile(report)}"
        )
        if done.dead_letters:
            output.warning(
                f"rows set aside because they can never be published: {len(done.dead_letters):,}; "
                "see outboxctl dead-letters outbox list"
            )
        if report.unexpected:
            output.warning(
                "unexpected records have no row in the outbox: their rows were pruned, or lost in a restore"
            )
        still_open(report)
    return done.exit_code


def _show(found: recover.RecoveryPlan) -> None:
    output.progress(f"{found.title}: {found.cause}")
    for number, step in enumerate(found.steps, 1):
        output.progress(f"  {number}. {step}")

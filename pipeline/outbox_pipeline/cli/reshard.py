"""`outboxctl reshard`: change the number of slots and connectors of a live outbox."""

from __future__ import annotations

import click

from outbox_connectors.definition import MAX_SHARDS
from outbox_connectors.errors import ExitCode
from outbox_pipeline.cli import Invocation, output, pass_invocation
from outbox_pipeline.cli.moments import moment
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.operations import reshard
from outbox_pipeline.servers import postgres


@click.command("reshard")
@click.argument("shards", type=click.IntRange(1, MAX_SHARDS))
@click.option(
    "--since",
    metavar="TIME",
    help="If an old slot is lost during resharding, recover only events from this time on (ISO 8601).",
)
@click.option(
    "--dry-run",
    is_flag=True,
    help="Show the steps and how long they would block writes to the outbox. Change nothing.",
)
@pass_invocation
def reshard_(invocation: Invocation, shards: int, since: str | None, dry_run: bool) -> int:
    """Distribute the events of a live outbox across SHARDS slots and connectors.

    No event is lost, and each aggregate keeps its order. Delivery pauses while the connectors are replaced.
    If the command is interrupted, run it again.

    You must also set postgres.shards to SHARDS in the definition file, either before or after this command.
    Then restart outboxctl watch.
    """
    definition, waited = invocation.definition(), None
    begin = None if since is None else moment(since)
    with (
        postgres.as_admin(definition, "outboxctl reshard") as conn,
        ConnectClient(definition.connect) as client,
        reshard.locked(conn, definition, output.progress),
    ):
        planned = reshard.plan(conn, client, definition, shards)
        show = output.line if dry_run and not invocation.json else output.progress
        for number, step in enumerate(planned.steps(), 1):
            show(f"{number}. {step}")
        show(planned.writers_wait)
        if not dry_run:
            waited = reshard.reshard(conn, client, planned, since=begin, say=output.progress)
    if invocation.json:
        output.json_document({**planned.document(), "dry_run": dry_run, "writers_waited_seconds": waited})
    elif not dry_run:
        edit = "" if definition.postgres.shards == shards else f"set postgres.shards: {shards} and "
        output.line(f"shards: {shards}, all delivering; {edit}restart outboxctl watch")
    return ExitCode.OK

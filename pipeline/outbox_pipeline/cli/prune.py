"""`outboxctl prune`: remove old rows that are proven delivered."""

from __future__ import annotations

import click

from outbox_connectors.errors import ExitCode
from outbox_pipeline.cli import Invocation, output, pass_invocation
from outbox_pipeline.operations import prune
from outbox_pipeline.servers import postgres


@click.command("prune")
@click.option("--dry-run", is_flag=True, help="Show what would be removed and change nothing.")
@pass_invocation
def prune_(invocation: Invocation, dry_run: bool) -> int:
    """Remove delivered rows that are older than outbox.keep.

    A row is removed only if its record was found on Kafka, a compacted topic has superseded it, or it was
    written off. In a table partitioned by day, whole partitions are dropped. Otherwise rows are deleted in
    small batches.

    The command is refused (exit code 7) if none of the old rows can be proven delivered. It is also
    refused if a long-running transaction would prevent VACUUM from removing the deleted rows.
    """
    definition = invocation.definition()
    with postgres.as_admin(definition, "outboxctl prune") as conn:
        now = prune.read_clock(conn)
        done = prune.prune(conn, definition, now, dry_run=dry_run, say=output.progress)
    if invocation.json:
        output.json_document({**done.document(), "dry_run": dry_run})
        return ExitCode.OK
    verb = "would be removed" if dry_run else "removed"
    output.line(
        f"{done.rows:,} rows {verb}, {len(done.partitions)} daily partitions dropped, "
        f"{done.freed_bytes:,} bytes freed, {done.reusable_bytes:,} bytes reusable for new rows"
    )
    if done.stopped:
        output.warning(f"stopped early: {done.stopped}")
    if done.unproven:
        output.warning(
            f"{done.unproven:,} old rows are kept: they are not known to be delivered; run outboxctl audit"
        )
    return ExitCode.OK

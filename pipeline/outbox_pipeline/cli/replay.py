"""`outboxctl replay`: publish retained events again."""

from __future__ import annotations

from typing import TextIO

import click

from outbox_connectors.errors import ExitCode, UsageError
from outbox_pipeline.cli import Invocation, output, pass_invocation
from outbox_pipeline.cli.finite_range import FiniteRange
from outbox_pipeline.cli.moments import moment
from outbox_pipeline.operations import replay
from outbox_pipeline.servers import outbox_shape, postgres
from outbox_pipeline.servers.outbox_shape import EventId, OutboxShape


@click.command("replay")
@click.option("--id", "ids", metavar="ID", multiple=True, help="Id of an event. Repeatable.")
@click.option(
    "--ids-from", type=click.File("r"), help="File with one event id per line; - is standard input."
)
@click.option("--since", metavar="TIME", help="Only events that occurred at or after this time (ISO 8601).")
@click.option("--aggregate", nargs=2, metavar="TYPE ID", help="Only events of this aggregate.")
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
    ids: tuple[str, ...],
    ids_from: TextIO | None,
    since: str | None,
    aggregate: tuple[str, str] | None,
    reason: str,
    rate: float,
    dry_run: bool,
) -> int:
    """Publish retained events again, with the same ids.

    Consumers skip the events that they have already applied.

    Select the events with --id, --ids-from, --since or --aggregate. If you combine ids, a time and an
    aggregate, an event must match all of them.

    The user, selection, time and reason are recorded in the table OUTBOX_replay, where OUTBOX is the name of
    the outbox table.
    """
    definition = invocation.definition()
    kind, key = aggregate or (None, None)
    start = None if since is None else moment(since)
    with postgres.as_admin(definition, "outboxctl replay") as conn:
        shape = outbox_shape.read(conn, definition.outbox)
        named = [*map(shape.parse_id, ids), *(_ids(ids_from, shape) if ids_from else ())]
        selection = replay.Selection(named if ids or ids_from else None, start, kind, key)
        count = replay.replay(
            conn, definition, selection, reason, rate=rate, dry_run=dry_run, say=output.progress
        )
    if invocation.json:
        output.json_document({"events": count, "published": not dry_run, "selection": str(selection)})
    else:
        events = "1 event" if count == 1 else f"{count:,} events"
        output.line(f"{events} {'would be ' if dry_run else ''}published again")
    return ExitCode.OK


def _ids(file: TextIO, shape: OutboxShape) -> list[EventId]:
    found = []
    for number, line in enumerate(file, 1):
        if line.strip():
            try:
                found.append(shape.parse_id(line.strip()))
            except UsageError as error:
                raise UsageError(error.problem, where=f"{file.name}:{number}") from None
    return found

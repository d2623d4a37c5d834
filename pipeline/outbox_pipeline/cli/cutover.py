"""`outboxctl switch` and `reshard`: change the publisher or the slots of a live outbox."""

from __future__ import annotations

import click

from outbox_connectors.definition import MAX_SHARDS
from outbox_connectors.errors import Unreachable, UsageError
from outbox_connectors.shared.text.shell import outboxctl, sentence
from outbox_pipeline import copies, reshard
from outbox_pipeline.cli import Invocation, output, pass_invocation
from outbox_pipeline.cli.options import dry_run_option, moment
from outbox_pipeline.cli.output import CommandResult
from outbox_pipeline.servers.state.publisher import read_evidence
from outbox_pipeline.switching import switch, take_over

_START_RELAY = sentence("the relay is the publisher now: start {}", outboxctl("relay"))
_START_WATCH = sentence(
    "the connector is the publisher now: stop the relay's service, and run {} as a service. The watch sends "
    "heartbeats and compares the outbox with Kafka",
    outboxctl("watch"),
)
_STEPS = {
    "relay": "move published rows to the history table, stop the connector, drop its slot",
    "cdc": "stop the relay's workers, create a slot, let the relay publish the earlier rows, "
    "start the connector",
}

delivered_until_option = click.option(
    "--delivered-until",
    type=click.IntRange(0, 2**63 - 1),
    metavar="POSITION",
    help="Treat rows up to this value of the outbox's position column as delivered, and do not publish "
    "them. Use this when their delivery cannot be verified, because Kafka has already deleted the "
    "records or the records have no event id.",
)


@click.command("switch")
@click.option(
    "--to",
    "publisher",
    type=click.Choice(["relay", "cdc"]),
    required=True,
    help="New publisher: relay, or cdc for the connector.",
)
@delivered_until_option
@click.option(
    "--published",
    metavar="CONDITION",
    help="Take over from your own poller. The value is a SQL condition that matches the rows that the "
    "poller has already published.",
)
@dry_run_option()
@pass_invocation
def switch_(
    invocation: Invocation, publisher: str, delivered_until: int | None, published: str | None, dry_run: bool
) -> CommandResult:
    """Switch a live outbox from the connector to the relay, or back.

    No event is lost: each one is published by either the connector or the relay. If the command is
    interrupted, run it again.

    After switching with --to relay, start the relay yourself by running outboxctl relay. With --to cdc,
    the command stops the relay's workers and starts the connector for you. Then stop the relay's service,
    and start outboxctl watch.

    Use --to relay --published to take over a table from your own poller. Stop the poller first. The rows that
    the poller has already published are moved to the table OUTBOX_legacy. Kafka Connect is not needed.
    """
    if delivered_until is not None and publisher != "relay":
        raise UsageError("--delivered-until requires --to relay")
    if published is not None:
        if publisher != "relay" or delivered_until is not None:
            raise UsageError("--published requires --to relay, and cannot be used with --delivered-until")
        return _take_over_from_poller(invocation, published, dry_run)
    with invocation.open_pipeline() as pipeline:
        try:
            copies.refuse_copy(pipeline, ask_connect=publisher == "cdc" or not switch.is_relayed(pipeline))
        except Unreachable:
            switch.check_relay(pipeline)  # a pipeline that has never had a connector may have no Connect
            raise
        if dry_run:
            (switch.check_to_relay if publisher == "relay" else switch.check_to_cdc)(pipeline)
            relayed = read_evidence(pipeline.conn, pipeline.definition).rows_wait_for_relay
            document = {
                "publisher": publisher,
                "now": "relay" if relayed else "cdc",
                "plan": _STEPS[publisher],
            }
            line = f"publisher now: {'relay' if relayed else 'connector'}; steps: {_STEPS[publisher]}"
            return CommandResult(document, [line])
        if publisher == "relay":
            rows = switch.move_to_relay(pipeline, delivered_until=delivered_until)
        else:
            rows = switch.move_to_cdc(pipeline)
    line = str(_START_RELAY if publisher == "relay" else _START_WATCH)
    return CommandResult({"publisher": publisher, "rows": rows}, [line])


def _take_over_from_poller(invocation: Invocation, condition: str, dry_run: bool) -> CommandResult:
    definition = invocation.load_definition()
    with invocation.open_pipeline() as pipeline:
        copies.refuse_copy(pipeline, ask_connect=False)
        found = (take_over.plan if dry_run else take_over.take_over)(pipeline, condition)
    if found and found.inverted:
        output.print_warning(
            "the newest row matches the condition, but some older rows do not and will be sent. Check that "
            "the condition is not inverted. To correct it, rerun this command with another condition before "
            "starting the relay"
        )
    counts = found or take_over.RowCounts()
    document = {"publisher": "relay", "rows": counts.published, "pending": counts.pending}
    if found is None:
        return CommandResult(document, ["the relay has already taken over with this condition"])
    moved = "would be moved" if dry_run else "were moved"
    lines = [
        f"{found.published:,} published rows {moved} to table {definition.outbox.table}_legacy",
        f"{found.pending:,} rows are left for the relay to publish",
    ]
    return CommandResult(document, lines if dry_run else [*lines, str(_START_RELAY)])


@click.command("reshard")
@click.argument("shards", type=click.IntRange(1, MAX_SHARDS))
@click.option(
    "--since",
    metavar="TIME",
    help="If an old slot is lost during resharding, recover only events that occurred at or after this time "
    "(ISO 8601).",
)
@dry_run_option("Show the steps and how long they would block writes to the outbox. Change nothing.")
@pass_invocation
def reshard_(invocation: Invocation, shards: int, since: str | None, dry_run: bool) -> CommandResult:
    """Distribute the events of a live outbox across SHARDS slots and connectors.

    No event is lost, and the events of each aggregate stay in order. Delivery pauses while the connectors are
    replaced. If the command is interrupted, run it again.

    You must also set postgres.shards to SHARDS in the definition file, either before or after this command.
    Then restart outboxctl watch.
    """
    definition, begin = invocation.load_definition(), moment(since)
    with invocation.open_pipeline() as pipeline, reshard.hold_lock(pipeline):
        copies.refuse_copy(pipeline)
        planned = reshard.plan(pipeline, shards)
        show = invocation.tell if dry_run else output.print_progress
        for number, step in enumerate(planned.steps(), 1):
            show(f"{number}. {step}")
        show(planned.writers_wait)
        waited = None if dry_run else reshard.reshard(pipeline, planned, since=begin)
    edit = "" if definition.postgres.shards == shards else f"set postgres.shards: {shards} and "
    lines = [] if dry_run else [f"shards: {shards}, all delivering; {edit}restart {outboxctl('watch')}"]
    return CommandResult({**planned.document(), "dry_run": dry_run, "writers_waited_seconds": waited}, lines)

"""`outboxctl recover` and `write-off`: publish missing events, or accept their loss."""

from __future__ import annotations

from dataclasses import replace

import click

from outbox_connectors.definition import Definition, RowPolicy
from outbox_connectors.errors import ExitCode, UsageError
from outbox_connectors.findings import Finding, NextStep, Severity
from outbox_connectors.shared.text.formatting import count
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.auditing.audit import MAX_LISTED
from outbox_pipeline.cli import Invocation, output, pass_invocation
from outbox_pipeline.cli.audit import audit_lines, id_lines
from outbox_pipeline.cli.cutover import delivered_until_option
from outbox_pipeline.cli.findings import finding_paragraphs
from outbox_pipeline.cli.options import (
    FiniteRange,
    dry_run_option,
    moment,
    moved_option,
    since_option,
    yes_option,
)
from outbox_pipeline.cli.output import CommandResult
from outbox_pipeline.recovery import missing_rows, recover, write_off
from outbox_pipeline.recovery.missing_rows import WriteOff
from outbox_pipeline.servers.postgres.positions import RECOVER
from outbox_pipeline.servers.postgres.shell_commands import CommandTarget
from outbox_pipeline.servers.state.gap_table import Gap
from outbox_pipeline.servers.state.publisher import Publisher
from outbox_pipeline.servers.state.scope import parse as parse_scope


@click.command("recover")
@since_option
@click.option(
    "--rate",
    type=FiniteRange(min=1),
    default=missing_rows.RATE,
    show_default=True,
    help="Maximum number of events to publish per second.",
)
@click.option(
    "--settle",
    type=FiniteRange(min=0),
    help="Maximum number of seconds to wait for the events in flight.  "
    f"[default: {recover.SETTLE_SECONDS:.0f}, or {recover.RELAY_SETTLE_SECONDS:.0f} with the relay]",
)
@click.option(
    "--include-unknown",
    is_flag=True,
    help="Also publish events with an unknown delivery status. Consumers with an inbox skip any duplicates.",
)
@delivered_until_option
@moved_option
@dry_run_option()
@pass_invocation
def recover_(
    invocation: Invocation,
    since: str | None,
    rate: float,
    settle: float | None,
    include_unknown: bool,
    delivered_until: int | None,
    moved: bool,
    dry_run: bool,
) -> CommandResult:
    """Publish missing events, and recover from a lost slot or a restore.

    If the connector cannot resume, the command stops it and recreates the slot. The missing rows are
    published in their original order, except for events that are superseded by a newer record in a compacted
    topic. A row that Kafka rejects becomes a dead letter (exit code 4).

    Delivery then resumes, and all rows are audited. The audit determines the exit code, and reports how many
    events have an unknown delivery status. The command also exits 5 if the slot or the connector has failed
    again during the recovery. In that case, or if the command is interrupted, run it again.

    Events that the relay has yet to publish are left to the relay, and are reported as waiting (exit code 4).

    An externally managed connector is not started automatically. The command prints instructions and exits 3.
    Start the connector, then run the command again.
    """
    since_time = moment(since)
    with invocation.open_pipeline() as pipeline:
        recover.check_identity(pipeline, moved=moved)
        plan = recover.plan(pipeline, moved=moved)
        output.print_progress(f"{plan.title}: {plan.cause}")
        for number, step in enumerate(plan.steps, 1):
            output.print_progress(f"  {number}. {step}")

        if dry_run:
            rows = recover.preview(
                pipeline, plan, since=since_time, after=delivered_until, include_unknown=include_unknown
            )
            listed = [str(event_id) for event_id in rows[:MAX_LISTED]]
            document = {**plan.document(), "missing": listed, "missing_count": len(rows), "dry_run": True}
            title = f"{len(rows):,} events are known to be missing now, and would be published"
            return CommandResult(document, [title, *id_lines("missing", listed, len(rows))])

        if moved and plan.code != Publisher.RELAY:
            output.print_warning(_left_behind(pipeline.definition))
        # This waits for the pipeline's lock and then plans again, so the steps may differ from those above.
        result = recover.recover(
            pipeline,
            since=since_time,
            delivered_until=delivered_until,
            rate=rate,
            settle_seconds=settle,
            include_unknown=include_unknown,
            moved=moved,
        )

    if result.report is None:  # no audit yet: the owner of an external connector must start it first
        unread = f"nothing reads slot {pipeline.slot}: it keeps all WAL until the connector runs"
        title = f"{result.published:,} events published; {unread}"
        return CommandResult(result.document(), [title, *result.instructions], ExitCode.DIFFERENT)

    lines = list(audit_lines(result.report, f"{result.published:,} events published; "))
    if result.report.unexpected and pipeline.definition.outbox.rows is RowPolicy.KEPT:
        why = "the unexpected records have no rows: the rows were deleted early, or lost in a restore"
        lines.append(output.warning_line(why))

    faults = []
    if result.new_fault:
        cause = f"delivery stopped again during the recovery: {result.new_fault}"
        again = CommandTarget.of(pipeline.definition).address(NextStep("run the recovery again", (RECOVER,)))
        faults.append(Finding(cause, again, code="new_fault", severity=Severity.CRITICAL))
    lines += finding_paragraphs(faults)
    findings = [*result.report.findings, *faults]
    return CommandResult(result.document(), lines, result.report.outcome, findings=findings)


def _left_behind(definition: Definition) -> str:
    """Return a warning that the slots remain on the old server after a database move."""
    slots = ", ".join(shard.postgres.slot for shard in definition.shards)
    return (
        f"if the former server is still running, slot {slots} remains there unused and keeps all its WAL. "
        "After this recovery succeeds, drop the slot on that server with pg_drop_replication_slot"
    )


@click.command("write-off")
@click.option(
    "--reason", required=True, help="Reason for accepting the loss. It is stored with the write-off."
)
@click.option(
    "--scope", metavar="SCOPE", help="Write off only the loss that outboxctl status reported with this scope."
)
@click.option("--id", "ids", multiple=True, metavar="ID", help="Only this event. Repeatable.")
@click.option("--only-unknown", is_flag=True, help="Write off only events with an unknown delivery status.")
@yes_option
@click.option("--dry-run", is_flag=True, help="Show what would be written off and change nothing.")
@pass_invocation
def write_off_(
    invocation: Invocation,
    reason: str,
    scope: str | None,
    ids: tuple[str, ...],
    only_unknown: bool,
    yes: bool,
    dry_run: bool,
) -> CommandResult:
    """Accept the loss of missing events and record the reason.

    Events that are written off are no longer reported, outboxctl recover does not publish them, and outboxctl
    prune removes their rows when they are old enough.

    The command that outboxctl status prints includes a --scope option. This option limits the write-off to
    the losses that status reported. If those losses have changed since then, the command fails (exit code 7).

    Without --scope or --id, the command lists all losses and asks for confirmation. The list includes missing
    events, gaps, and events with an unknown delivery status. Exits 4 if a gap stays open because its cause
    recurred while the command was running.

    With --connector or --slot, nothing is written to the database. Only the gaps that status and watch have
    stored on this machine are written off.
    """
    if not reason.strip():
        raise UsageError("a write-off needs a reason", remedy="pass --reason")
    if invocation.observes and (ids or only_unknown):
        raise UsageError("--id and --only-unknown need a definition file", remedy="leave them out")
    if scope is not None and (ids or only_unknown):
        raise UsageError("--scope cannot be used with --id or --only-unknown", remedy="leave them out")

    request = write_off.WriteOffRequest(
        reason, () if scope is None else parse_scope(scope), ids, only_unknown
    )
    open_pipeline = None if invocation.observes else invocation.open_pipeline
    selection = write_off.SelectedLosses(request, invocation.load_definition(), open_pipeline)
    local_gaps = selection.local_gaps

    shown = None
    if not (request.scope or ids or yes or dry_run):  # hold no lock or snapshot while waiting for the user
        shown = selection.preview()
        if shown != WriteOff() or local_gaps:
            invocation.show(
                CommandResult(None, _write_off_lines(invocation, shown, local_gaps, dry_run=True))
            )
            invocation.confirm("Write off these losses?", "write-off", yes=False)
    done = selection.preview() if dry_run else selection.write_off(shown)

    document = replace(done, gaps=(*done.gaps, *local_gaps)).document()
    lines = _write_off_lines(invocation, done, local_gaps, dry_run=dry_run)
    if selection.tables:
        lines.append(
            f"the write-off also covers the changes to {count(len(selection.tables), 'table')} that were "
            "reported as missing from Kafka, unless more changes have gone missing since that report"
        )
    code = ExitCode.WARNING if done.newer_gaps else ExitCode.OK
    return CommandResult({**document, "dry_run": dry_run}, lines, code)


def _write_off_lines(
    invocation: Invocation, done: WriteOff, local_gaps: tuple[Gap, ...], *, dry_run: bool
) -> list[str | output.Line]:
    gaps = (*done.gaps, *local_gaps)
    what = f"{done.events:,} events"
    if gaps and done.events:
        what = f"{count(len(gaps), 'gap')} and {what}"
    elif gaps or invocation.observes:  # a gap's size is unknown, so do not print "0 events"
        what = count(len(gaps), "gap")

    lines: list[str | output.Line] = [f"{what} {'would be ' if dry_run else ''}written off"]
    lines += [*id_lines("event", done.ids, done.events), *(f"gap: {gap}" for gap in gaps)]
    if dry_run and done.rows:
        have = count(len(done.rows), "still has its row", "still have their rows")
        lines.append(
            f"of these events, {have}: {outboxctl('recover --include-unknown')} can publish them instead"
        )
    for gap in done.newer_gaps:
        why = "a gap stays open, because the same problem has occurred again"
        lines.append(output.warning_line(f"{why}: {gap}; see {outboxctl('status')}"))
    return lines

"""`outboxctl inbox rename`: rename, merge or split consumers."""

from __future__ import annotations

import sys
from contextlib import redirect_stdout
from dataclasses import asdict
from typing import Any, Final

import click

from outbox_connectors.errors import Refused, UsageError
from outbox_connectors.shared.text.formatting import count
from outbox_consumers.application import Application
from outbox_consumers.application.check import examine_name
from outbox_consumers.application.positions import find_resumption
from outbox_consumers.application.receiver import group_of, receiver_of
from outbox_consumers.application.rename import plan_rename, refuse_running, rename
from outbox_consumers.application.rename_plan import RenamePlan
from outbox_consumers.application.split import plan_split, split
from outbox_consumers.errors import RenamedConsumer
from outbox_consumers.names.handled_events import describe_events
from outbox_pipeline.cli import Invocation, output, pass_invocation
from outbox_pipeline.cli.consumers import consumer_database
from outbox_pipeline.cli.options import dry_run_option, yes_option
from outbox_pipeline.cli.output import CommandResult, Line, Lines
from outbox_pipeline.inbox_audit import inbox_session
from outbox_pipeline.servers import Connection

_UNCHANGED: Final = "nothing was changed"


@click.command("rename")
@click.argument("reference", metavar="MODULE:APP")
@click.option("--from", "former_name", required=True, metavar="NAME", help="Former name of the consumer.")
@click.option("--split", "is_split", is_flag=True, help="Take over only the events that MODULE:APP handles.")
@yes_option
@dry_run_option()
@pass_invocation
def rename_(
    invocation: Invocation, reference: str, former_name: str, is_split: bool, yes: bool, dry_run: bool
) -> CommandResult:
    """Transfer a consumer's progress to a new consumer name.

    Use this command after renaming the consumer MODULE:APP, or after merging another consumer into it. The
    consumer inherits the event ids, dead letters, parked events, jobs and offsets of the former name. After
    that, a consumer with the former name can no longer start. Asks for confirmation if the names may belong
    to two different consumers.

    With --split, MODULE:APP takes over only the handlers that were moved to it. The other consumer continues
    to handle the remaining events, and keeps the corresponding dead letters, parked events and jobs. Asks for
    confirmation if the other consumer still has a handler for the same events.

    Stop both consumers first, unless you use --dry-run. If the command is interrupted, run it again.
    """
    with redirect_stdout(sys.stderr):  # what the application prints is no part of the result
        app = consumer_database.load_application(reference)
    if app.name == former_name:
        raise UsageError(
            f"{reference} is still called {app.name}", remedy="change the name in the consumer's code first"
        )

    with inbox_session.open_inbox_session(app.dsn.value, "inbox rename", app.table) as conn:
        with redirect_stdout(sys.stderr):  # this may load the other consumers of a Django project
            plan = plan_split(app, conn, former_name) if is_split else plan_rename(app, conn, former_name)
        document = _document(app, former_name, plan)
        if plan.is_empty:
            done = "has already taken over these events from" if is_split else "has already been renamed from"
            return CommandResult(document, [f"{app.name} {done} {former_name}", _UNCHANGED])

        invocation.show(
            CommandResult(None, _split_lines(app, plan) if is_split else _rename_lines(app, plan))
        )
        if dry_run:
            return CommandResult(document, _dry_run_lines(app, conn, plan))

        refuse_running(app, conn, plan)
        if plan.doubt or plan.left_out or not plan.is_level:
            invocation.confirm(f"Let {app.name} take over from {former_name}?", "this change", yes=yes)
        output.print_progress("moving the rows, in one transaction")
        if is_split:
            split(app, conn, plan, output.print_progress)
        else:
            rename(app, conn, plan)

        with redirect_stdout(sys.stderr):
            lines = list(_result_lines(app, conn, reference, plan))
        return CommandResult(document | {"applied": True}, lines)


def _result_lines(app: Application, conn: Connection, reference: str, plan: RenamePlan) -> Lines:
    result = f"{plan.former_name} is now {app.name}"
    if plan.is_split:
        result = f"{app.name} has taken over these events from {plan.former_name}"

    try:
        examine_name(app, conn, reference)
    except RenamedConsumer as refusal:  # for example, another rename is needed
        yield f"{result}: the consumer will not start yet, because {refusal.lines[0]}"
        yield from refusal.lines[1:]
    else:
        yield f"{result}: start {'both consumers with their new code' if plan.is_split else 'the consumer'}"

    if plan.is_split:
        yield output.hint(f"if outbox.yaml has watch.groups, make sure that it lists {_group(app)}")
    elif plan.offsets_from is not None:
        former_group = plan.offsets_from.group_id
        yield output.hint(
            f"if watch.groups in outbox.yaml lists {former_group}, replace it with {_group(app)}"
        )


def _group(app: Application) -> str | None:
    receiver = receiver_of(app)
    return group_of(receiver) if receiver else None


def _document(app: Application, former_name: str, plan: RenamePlan) -> dict[str, Any]:
    former_group = plan.offsets_from.group_id if plan.offsets_from else None
    names = {"consumer": app.name, "from": former_name, "group": _group(app), "offsets_from": former_group}
    return {**names, **asdict(plan.rows), "applied": False}


def _dry_run_lines(app: Application, conn: Connection, plan: RenamePlan) -> list[str | Line]:
    if receiver := receiver_of(app):
        find_resumption(receiver, conn, plan)  # raises Refused if old events would be applied

    try:
        refuse_running(app, conn, plan)
    except Refused as refusal:
        return [
            _UNCHANGED,
            output.hint(f"{refusal.problem}: stop it before you run this command without --dry-run"),
        ]
    return [_UNCHANGED]


def _rename_lines(app: Application, plan: RenamePlan) -> Lines:
    yield f"to move from {plan.former_name} to {app.name}:"
    yield f"  {count(plan.rows.ids, 'event id')}"
    yield from _moved_lines(app, plan)

    if plan.common:
        yield output.warning_line(
            f"both names handle {describe_events(plan.common)}; "
            "if one consumer was started by mistake, renaming does not undo any duplicate effects"
        )
    if not plan.is_level:
        yield output.warning_line(
            "some of these events may have been applied by only one of the two, and will not be handled "
            "again. If the two handlers have different effects, first stop the writers, let both consumers "
            "catch up, and resolve their dead letters and parked events"
        )
    if plan.left_out:
        yield output.warning_line(
            f"{app.name} does not handle {describe_events(plan.left_out)}; "
            f"if {plan.former_name} should keep handling these events, add --split"
        )
    if plan.doubt:
        yield output.warning_line(
            f"these may be two different consumers: {plan.doubt}. After the rename, {app.name} will skip "
            f"the events that {plan.former_name} has applied, and {plan.former_name} will no longer start"
        )


def _split_lines(app: Application, plan: RenamePlan) -> Lines:
    yield f"{app.name} takes over {describe_events(plan.taken_over)}, and gets from {plan.former_name}:"
    yield f"  a copy of the ids of these events, out of {count(plan.rows.ids, 'event id')}"
    yield from _moved_lines(app, plan)

    if plan.doubt:
        yield output.warning_line(
            f"{plan.doubt}. {app.name} will skip the events that {plan.former_name} has applied, which is "
            "correct only if their work was moved. For new work, start the consumer without this command"
        )


def _moved_lines(app: Application, plan: RenamePlan) -> Lines:
    yield f"  {count(plan.rows.dead_letters, 'dead letter')}"
    yield f"  {count(plan.rows.parked, 'parked event')}"
    yield f"  {count(plan.rows.jobs, 'job')}"
    if plan.offsets_from is not None:
        yield f"  the offsets of group {plan.offsets_from.group_id}, to group {_group(app)}"

    if plan.reads_again:
        yield output.warning_line(
            f"{plan.former_name} may have skipped some of these events because it had no handler, so "
            f"{app.name} will read the topics again, and apply every such event that has not been applied"
        )

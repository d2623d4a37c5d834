"""`outboxctl rewind`: reset a consumer group's offsets to an earlier time."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict
from datetime import UTC, datetime

import click

from outbox_connectors.errors import Refused, UsageError, nearest
from outbox_connectors.shared.text.quantities import some_of
from outbox_connectors.shared.text.shell import outboxctl
from outbox_consumers import Consumer
from outbox_consumers.application import introspection, rewind
from outbox_consumers.application.receiver import group_of, open_topics, receiver_of, type_text
from outbox_consumers.application.rewind import RewindPlan, RewindRequest
from outbox_consumers.kafka.topic_listing import describe_truncated
from outbox_pipeline.cli import Invocation, output, pass_invocation
from outbox_pipeline.cli.consumers import consumer_database
from outbox_pipeline.cli.options import dry_run_option, moment, yes_option
from outbox_pipeline.cli.output import CommandResult, Lines
from outbox_pipeline.inbox_audit import inbox_session


@click.command("rewind")
@click.argument("reference", metavar="MODULE:APP")
@click.option(
    "--to",
    required=True,
    metavar="TIME|earliest",
    help="Read events again, starting at this time (ISO 8601), or at the oldest records.",
)
@click.option(
    "--type",
    "types",
    metavar="TYPE",
    multiple=True,
    help="Deliver old events of only this type, and of those in --forget. Repeatable.",
)
@click.option(
    "--forget",
    metavar="TYPE",
    multiple=True,
    help="Apply events of this type again, by removing them from the inbox. Repeatable.",
)
@click.option("--forget-all", is_flag=True, help="Apply the events of all types again, as for a read model.")
@yes_option
@dry_run_option()
@pass_invocation
def rewind_(
    invocation: Invocation,
    reference: str,
    to: str,
    types: tuple[str, ...],
    forget: tuple[str, ...],
    forget_all: bool,
    yes: bool,
    dry_run: bool,
) -> CommandResult:
    """Rewind the consumer group of MODULE:APP to an earlier time. Stop the consumer first.

    The command fails while the group has members. Offsets are never moved forward. After the next start, the
    inbox skips the events that were already applied. The consumer handles only the events that it skipped
    earlier, for example because their type was ignored.

    \b
    The command asks for confirmation if:
      - --forget or --forget-all removes events from the inbox
      - Kafka has deleted some of the records that are to be applied again
      - the inbox no longer has ids as old as the rewind time
      - several handlers would get old events, some from before their start, and --type is not given
      - a handler would skip the events that an earlier handler of its type has applied
    """
    if forget_all and (types or forget):
        raise UsageError("--forget-all concerns all types", remedy="leave it out, or --type and --forget")
    since = rewind.EARLIEST if to == "earliest" else moment(to, "--to")
    if since is None or since > datetime.now(UTC):
        raise UsageError(f"--to {to} is in the future", remedy="a time without an offset is taken as UTC")
    app = consumer_database.load_application(reference)
    consumer = receiver_of(app)
    if consumer is None:
        raise UsageError(f"{app!r} has no topics", remedy="specify an application that reads from Kafka")
    request = RewindRequest(
        since, _handled_types(consumer, forget), _handled_types(consumer, types), forget_all
    )
    with (
        inbox_session.open_inbox_session(app.dsn.value, "rewind", app.table) as conn,
        open_topics(consumer, output.print_progress) as topics,
    ):
        plan = rewind.plan_rewind(consumer, topics, conn, request)
        with conn.transaction(force_rollback=True):
            forgotten = rewind.forget(consumer, conn, plan)
        warnings = list(_warnings(consumer, plan))
        invocation.show(CommandResult(None, _plan_lines(plan, forgotten)))
        for text in warnings:
            output.print_warning(text)
        if not dry_run:
            if not yes:
                _confirm(invocation, plan, forgotten)
            forgotten = rewind.rewind(consumer, topics, conn, plan)
    document = {
        "consumer": app.name,
        "group": group_of(consumer),
        "to": since.isoformat(),
        "partitions": [asdict(move) for move in plan.moves],
        "new": dict(plan.new),
        "forgotten": forgotten,
        "parked": len(plan.to_read_again),
        "duplicates": plan.known - forgotten - len(plan.to_read_again),
        "too_old": plan.too_old,
        "warnings": warnings,
        "applied": not dry_run,
    }
    result = (
        "nothing was changed" if dry_run else f"group {group_of(consumer)} is rewound: start the consumer"
    )
    return CommandResult(document, [result])


def _handled_types(consumer: Consumer, names: Sequence[str]) -> frozenset[bytes]:
    routes = introspection.routes_of(consumer)
    for name in names:
        if name.encode() not in routes.by_type:
            handled = [known.decode() for known in routes.by_type if isinstance(known, bytes)]
            raise UsageError(f"{consumer.name} has no handler for {name}", remedy=nearest(name, handled))
    return frozenset(name.encode() for name in names)


def _listed(types: Iterable[bytes]) -> str:
    return ", ".join(sorted(map(type_text, types)))


def _forgotten_types(request: RewindRequest) -> str:
    return "events of all types" if request.forgets_all else _listed(request.forgotten)


def _confirm(invocation: Invocation, plan: RewindPlan, forgotten: int) -> None:
    """Ask about everything that the rewind does beyond delivering missing events."""
    request = plan.request
    truncated = sorted({move.topic for move in plan.moves if move.truncated})
    if truncated and _forgotten_types(request):
        _require_choice(
            invocation,
            f"Kafka no longer has the beginning of {some_of(truncated)}, so the result would be incomplete",
            [
                "to rebuild a read model, load its source rows again: see docs/how-to/consume/read-model.md",
                "to apply only the remaining events, add --yes",
            ],
        )
    if left := plan.left_by_earlier_handler:
        _require_choice(
            invocation,
            f"{left.total():,} {_listed(left)} events would be skipped, and the inbox cannot tell whether "
            "this handler or an earlier one has applied them",
            [
                "if this handler has applied none of them and needs them, add --forget for each type",
                "if it has, for example in an earlier backfill, or does not need them, add --yes",
            ],
        )
    if plan.from_before_start and plan.receivers > 1 and not (request.only or request.forgets_all):
        _require_choice(
            invocation,
            f"{plan.receivers} handlers would get old events, and those of "
            f"{some_of(sorted(plan.from_before_start))} would get events from before their start",
            ["to rewind only some handlers, add --type for each", "to rewind all of them, add --yes"],
        )

    if types := _forgotten_types(request):
        invocation.confirm(f"Apply {forgotten:,} {types} again?", "rewind --forget", yes=False)
    elif plan.too_old:
        invocation.confirm("Rewind beyond the inbox's retention period?", "this rewind", yes=False)


def _require_choice(invocation: Invocation, problem: str, choices: Sequence[str]) -> None:
    if not (invocation.can_ask and invocation.ask_consent(f"{problem}. Rewind anyway?", "rewind")):
        raise Refused(f"{problem}; nothing was changed", choices=choices)


def _plan_lines(plan: RewindPlan, forgotten: int) -> Lines:
    rows = [[f"{move.topic}/{move.partition}", str(move.current), str(move.target)] for move in plan.moves]
    yield from output.table(rows, ["PARTITION", "OFFSET", "NEW OFFSET"])
    yield ""
    since = plan.request.moment
    yield "all events:" if since == rewind.EARLIEST else f"events since {since:%Y-%m-%d %H:%M:%S} UTC:"
    for new_type, count in plan.new.most_common():
        yield f"  {count:,} {new_type or 'without a type'} to handle for the first time"

    types = _forgotten_types(plan.request)
    if types:
        yield f"  {forgotten:,} {types} to forget and apply again, discarded dead letters included"
    if plan.to_read_again:
        yield f"  {len(plan.to_read_again):,} parked, to be read again after older events with the same key"
    yield f"  {plan.known - forgotten - len(plan.to_read_again):,} to skip, because they are in the inbox"
    if waiting := plan.waiting + len(plan.to_forget) - forgotten:
        yield f"  of these, {waiting:,} {types} are dead letters, parked or queued"
    for event_type, count in plan.left_by_earlier_handler.most_common():
        yield f"  of these, {count:,} {type_text(event_type)} may have been applied by an earlier handler"


def _warnings(consumer: Consumer, plan: RewindPlan) -> Iterator[str]:
    truncated = [f"{move.topic}/{move.partition}" for move in plan.moves if move.truncated]
    if truncated and plan.request.moment == rewind.EARLIEST:
        yield describe_truncated(sorted({move.topic for move in plan.moves if move.truncated}))
    elif truncated:
        yield (
            f"Kafka may not reach back that far: the oldest remaining records of {some_of(truncated)} are "
            f"not older than that time. Use {outboxctl('replay')} to republish events that are still in the "
            "outbox"
        )
    if plan.inbox_since is not None:
        yield f"the inbox no longer has the ids of events before {plan.inbox_since:%Y-%m-%d %H:%M} UTC"
    if plan.too_old:
        routes = introspection.routes_of(consumer)
        if routes.trusts_stale:
            fate = "they will be handled, perhaps for the second time"
        elif routes.stale is None:
            fate = "they will be skipped, unless they have neither a UUIDv7 nor occurred_at"
        else:
            fate = "they will become dead letters, unless they have neither a UUIDv7 nor occurred_at"
        yield f"the inbox cannot tell whether {plan.too_old:,} events were applied: {fate}"
    if plan.too_old_to_forget:
        yield (
            f"{plan.too_old_to_forget:,} events are not forgotten, because the consumer would treat them as "
            "stale once their ids were removed"
        )

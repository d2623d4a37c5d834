"""`outboxctl rewind`: reset a consumer group's offsets to an earlier time."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict
from datetime import UTC, datetime

import click

from outbox_connectors.errors import UsageError, nearest
from outbox_connectors.shared.text.quantities import some_of
from outbox_consumers import Consumer
from outbox_consumers.application import rewind
from outbox_consumers.application.rewind import RewindPlan
from outbox_consumers.application.topics import group_of, open_topics, receiver_of
from outbox_pipeline.cli import Invocation, consumer_database, output, pass_invocation
from outbox_pipeline.cli.options import dry_run_option, moment, yes_option
from outbox_pipeline.cli.output import CommandResult, Lines


@click.command("rewind")
@click.argument("reference", metavar="MODULE:APP")
@click.option(
    "--to", required=True, metavar="TIME", help="Read events again, starting at this time (ISO 8601)."
)
@click.option(
    "--forget",
    "event_type",
    metavar="TYPE",
    help="Apply events of this type again. Events from the rewind time onwards are removed from the inbox.",
)
@yes_option
@dry_run_option()
@pass_invocation
def rewind_(
    invocation: Invocation, reference: str, to: str, event_type: str | None, yes: bool, dry_run: bool
) -> CommandResult:
    """Rewind the consumer group of MODULE:APP to an earlier time. Stop the consumer first.

    The command fails while the group has members. Offsets are never moved forward. After the next start, the
    inbox skips the events that were already applied. The consumer handles only the events that it skipped
    earlier, for example because their type was ignored.

    The command asks for confirmation before --forget removes events from the inbox. It also asks if the
    inbox no longer has ids as old as the rewind time.
    """
    since = moment(to, "--to")
    if since is None or since > datetime.now(UTC):
        raise UsageError(f"--to {to} is in the future", remedy="a time without an offset is taken as UTC")
    app = consumer_database.load_application(reference)
    consumer = receiver_of(app)
    if consumer is None:
        raise UsageError(f"{app!r} has no topics", remedy="specify an application that reads from Kafka")
    forgotten_type = None if event_type is None else _handled_type(consumer, event_type)
    with (
        consumer_database.open_inbox_session(app.dsn.value, "rewind", app.table) as conn,
        open_topics(consumer) as topics,
    ):
        plan = rewind.plan_rewind(consumer, topics, conn, since, forgotten_type)
        with conn.transaction(force_rollback=True):
            forgotten = rewind.forget(consumer, conn, plan)
        warnings = list(_warnings(consumer, plan))
        invocation.show(CommandResult(None, _plan_lines(plan, event_type, forgotten)))
        for text in warnings:
            output.print_warning(text)
        if not dry_run:
            if event_type is not None:
                question = f"Let {app.name} apply {forgotten:,} {event_type} events again?"
                invocation.confirm(question, "rewind --forget", yes=yes)
            elif plan.too_old:
                invocation.confirm("Rewind beyond the inbox's retention period?", "this rewind", yes=yes)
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


def _handled_type(consumer: Consumer, event_type: str) -> bytes:
    raw_type = event_type.encode()
    if raw_type not in consumer._routes.by_type:
        handled = [name.decode() for name in consumer._routes.by_type if isinstance(name, bytes)]
        raise UsageError(
            f"{consumer.name} has no handler for {event_type}", remedy=nearest(event_type, handled)
        )
    return raw_type


def _plan_lines(plan: RewindPlan, event_type: str | None, forgotten: int) -> Lines:
    rows = [[f"{move.topic}/{move.partition}", str(move.current), str(move.target)] for move in plan.moves]
    yield from output.table(rows, ["PARTITION", "OFFSET", "NEW OFFSET"])
    yield ""
    yield f"events since {plan.moment:%Y-%m-%d %H:%M:%S} UTC:"
    for new_type, count in plan.new.most_common():
        yield f"  {count:,} {new_type or 'without a type'} to handle for the first time"
    if event_type is not None:
        yield f"  {forgotten:,} {event_type} to forget and apply again, discarded dead letters included"
    if plan.to_read_again:
        yield f"  {len(plan.to_read_again):,} parked, to be read again after older events with the same key"
    yield f"  {plan.known - forgotten - len(plan.to_read_again):,} to skip, because they are in the inbox"
    if waiting := plan.waiting + len(plan.to_forget) - forgotten:
        yield f"  of these, {waiting:,} {event_type} are dead letters, parked or queued"


def _warnings(consumer: Consumer, plan: RewindPlan) -> Iterator[str]:
    truncated = [f"{move.topic}/{move.partition}" for move in plan.moves if move.truncated]
    if truncated:
        yield (
            f"Kafka may not reach back that far: the oldest remaining records of {some_of(truncated)} are "
            "not older than that time. Use outboxctl replay to republish events that are still in the outbox"
        )
    if plan.inbox_since is not None:
        yield f"the inbox no longer has the ids of events before {plan.inbox_since:%Y-%m-%d %H:%M} UTC"
    if plan.too_old:
        if consumer._routes.trusts_stale:
            fate = "they will be handled, perhaps for the second time"
        elif consumer._routes.stale is None:
            fate = "events with UUIDv7 ids will be skipped. The rest will be handled, possibly a second time"
        else:
            fate = "events with UUIDv7 ids will become dead letters. The rest will be handled, possibly twice"
        yield f"the inbox cannot tell whether {plan.too_old:,} events were applied: {fate}"
    if plan.too_old_to_forget:
        yield (
            f"{plan.too_old_to_forget:,} events are not forgotten, because the consumer would treat them as "
            "stale once their ids were removed"
        )

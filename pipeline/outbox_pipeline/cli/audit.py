"""`outboxctl audit` and `prune`: compare the outbox with its topics, and remove delivered rows."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

import click
from psycopg import sql

from outbox_connectors.definition import TableName
from outbox_connectors.errors import ExitCode, UsageError
from outbox_consumers.handlers.session import qualified
from outbox_pipeline.cli import Invocation, output, pass_invocation
from outbox_pipeline.cli.consumer_database import AuditedConsumer, audited_consumer
from outbox_pipeline.cli.options import FiniteRange, moment
from outbox_pipeline.operations import audit, prune
from outbox_pipeline.operations.confirm_audit import audit_confirms
from outbox_pipeline.servers import postgres, trust

SHOWN = 20
_TOO_EARLY = "a transaction of that time is still open, or this role may not update table OUTBOX_gap"


@click.command("audit")
@click.option("--since", metavar="TIME", help="Only events that occurred at or after this time (ISO 8601).")
@click.option(
    "--inbox",
    "reference",
    metavar="MODULE:APP|DSN|@FILE",
    help="Also check a consumer's inbox. Give its application (module:attribute) or its database (DSN).",
)
@click.option(
    "--inbox-table",
    help="Name of the inbox table, with or without a schema.  [default: inbox]",
)
@click.option(
    "--consumer", metavar="NAME", help="With --inbox: compare only the ids that this consumer has applied."
)
@click.option(
    "--topic",
    "topics",
    multiple=True,
    metavar="NAME",
    help="With --inbox: a topic that the consumer reads, or a pattern that begins with ^. Repeatable.",
)
@click.option(
    "--type",
    "types",
    multiple=True,
    metavar="TYPE",
    help="With --inbox: an event type that the consumer handles. Repeatable.",
)
@click.option(
    "--id-scope",
    metavar="NAME",
    help="With --inbox: the namespace that the consumer uses for event ids that are not UUIDs (its id_scope "
    "setting). Pass '' for no namespace.  [default: the topic]",
)
@click.option(
    "--settle",
    type=FiniteRange(min=0),
    default=10.0,
    show_default=True,
    help="Seconds to wait for missing or unapplied events before they are reported.",
)
@pass_invocation
def audit_(
    invocation: Invocation, /, since: str | None, reference: str | None, settle: float, **of_inbox: Any
) -> int:
    """Compare the event ids in the outbox, the topics and an inbox.

    Exits 5 if an event is missing from the topics. With --inbox, also exits 5 if the consumer has not
    applied a delivered event. Exits 4 if it cannot be known whether an event was delivered.

    What is missing is remembered: outboxctl status reports it until it is found or written off.

    With RabbitMQ, the audit cannot read the queues. Instead, an event counts as missing if the broker
    returned it or did not confirm it. The inbox is compared with the rows that the relay has archived.
    """
    if reference is None and any(of_inbox.values()):
        raise UsageError("the options that describe a consumer need --inbox", remedy="add --inbox DSN")
    consumer = None if reference is None else audited_consumer(reference, **of_inbox)
    definition = invocation.definition()
    invocation.require("--topic", of_inbox["topics"])
    begin = None if since is None else moment(since)
    with ExitStack() as opened:
        pipeline = opened.enter_context(invocation.pipeline())
        inbox = None if consumer is None else _open_inbox(consumer, opened)
        if definition.has_kafka:
            report = audit.audit(pipeline, since=begin, inbox=inbox, settle_seconds=settle)
        else:
            report = audit_confirms(
                pipeline, since=begin, inbox=inbox, types=of_inbox["types"], settle_seconds=settle
            )
    if invocation.json:
        output.json_document(report.document())
    else:
        show(report)
    if report.ignored and not (report.applied or report.unapplied):
        output.warning("the consumer handles none of the delivered events: check its topics and types")
    return report.exit_code


def _open_inbox(consumer: AuditedConsumer, opened: ExitStack) -> audit.InboxTable:
    """Connect to the consumer's database and return its inbox table.

    The connection is closed when `opened` exits. Raises Refused if reading the inbox could run code written
    by an untrusted role.
    """
    conn = opened.enter_context(postgres.connect(consumer.dsn, application_name="outboxctl audit"))
    schema, _, name = qualified(conn, consumer.table).rpartition(".")
    table = TableName(schema or "public", name)
    postgres.administer(conn)
    trust.refuse_first(trust.find_untrusted(conn, [sql.Identifier(table.schema, name).as_string(None)]))
    return audit.InboxTable(conn, table, consumer.name, consumer.inbox_ids)


def show(report: audit.AuditReport, prefix: str = "") -> None:
    """Print the counts of an audit after `prefix`, then the first ids and what needs attention."""
    always = {"written": report.written, "delivered": report.delivered}
    if report.applied is not None:
        always |= {"applied": report.applied, "unapplied": report.unapplied}
    always["missing"] = report.missing
    if not report.limits:
        always |= {"duplicated": report.duplicated, "unexpected": report.unexpected}
    others = {
        "ignored": report.ignored,
        "superseded": report.superseded,
        "unknown": report.unknown,
        "written off": report.written_off,
    }
    counts = always | {name: count for name, count in others.items() if count}
    output.line(prefix + "  ".join(f"{name} {count:,}" for name, count in counts.items()))
    for text in filter(None, (report.limits, *report.reasons)):
        output.line(text)
    show_ids("missing", report.missing_ids, report.missing)
    show_ids("unknown", report.unknown_ids, report.unknown)
    show_ids("unapplied", report.unapplied_ids, report.unapplied)
    if report.in_flight:
        output.warning(
            f"{report.in_flight:,} of the missing events may still arrive: the publisher has not confirmed "
            "them; see outboxctl status"
        )
    if report.unknown:
        output.warning(
            "unknown events are neither published again nor pruned: if consumers have them, run outboxctl "
            "write-off --only-unknown, otherwise outboxctl replay"
        )
    if report.dead_letters:
        output.warning(
            f"dead letters, which are in no topic and are not counted above: {report.dead_letters:,}; "
            "see outboxctl dead-letters outbox list"
        )
    for gap in report.gaps:
        why = "only outboxctl recover repairs this" if gap.needs_repair else report.why_open or _TOO_EARLY
        output.warning(f"{gap}; still open: {why}")


def show_ids(what: str, ids: Sequence[str], count: int) -> None:
    """Print the first of `count` ids, one a line."""
    for one in ids[:SHOWN]:
        output.line(f"{what} {one}")
    if len(ids) > SHOWN:
        output.line(f"and {count - SHOWN:,} more {what}: --json lists them")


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
    with invocation.pipeline() as pipeline:
        now = prune.read_clock(pipeline.conn)
        done = prune.prune(pipeline, now, dry_run=dry_run)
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

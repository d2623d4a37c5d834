"""`outboxctl audit`: compare the outbox with its topics."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

import click
from psycopg import sql

from outbox_connectors.definition import TableName
from outbox_connectors.errors import UsageError
from outbox_consumers.handlers.database import find_qualified_name
from outbox_pipeline.cli import Invocation, output, pass_invocation
from outbox_pipeline.cli.consumer_database import AuditedConsumer, load_audited_consumer
from outbox_pipeline.cli.options import FiniteRange, moment, since_option
from outbox_pipeline.cli.output import CommandResult, Lines
from outbox_pipeline.operations import audit
from outbox_pipeline.operations.audit import audit_confirms
from outbox_pipeline.servers import postgres
from outbox_pipeline.servers.postgres import trust

SHOWN = 20
_TOO_EARLY = "a transaction of that time is still open, or this role may not update table OUTBOX_gap"


@click.command("audit")
@since_option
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
) -> CommandResult:
    """Compare the event ids in the outbox, the topics and an inbox.

    Exits 5 if an event is missing from the topics. With --inbox, also exits 5 if the consumer has not
    applied a delivered event. Exits 4 if it cannot be known whether an event was delivered.

    What is missing is remembered: outboxctl status reports it until it is found or written off.

    With RabbitMQ, the audit cannot read the queues. Instead, an event counts as missing if the broker
    returned it or did not confirm it. The inbox is compared with the rows that the relay has archived.
    """
    if reference is None and any(of_inbox.values()):
        raise UsageError("the options that describe a consumer need --inbox", remedy="add --inbox DSN")
    consumer = None if reference is None else load_audited_consumer(reference, **of_inbox)
    definition = invocation.load_definition()
    invocation.require("--topic", of_inbox["topics"])
    begin = moment(since)
    with ExitStack() as opened:
        pipeline = opened.enter_context(invocation.open_pipeline())
        inbox = None if consumer is None else _open_inbox(consumer, opened)
        if definition.has_kafka:
            report = audit.audit(pipeline, since=begin, inbox=inbox, settle_seconds=settle)
        else:
            report = audit_confirms(
                pipeline, since=begin, inbox=inbox, types=of_inbox["types"], settle_seconds=settle
            )
    ignores_all = report.ignored and not (report.applied or report.unapplied)
    note = output.warning_line(
        "the consumer handles none of the delivered events: check its topics and types"
    )
    return CommandResult(
        report.document(), audit_lines(report), report.exit_code, [note] if ignores_all else []
    )


def _open_inbox(consumer: AuditedConsumer, opened: ExitStack) -> audit.InboxTable:
    """Connect to the consumer's database and return its inbox table.

    The connection is closed when `opened` exits. Raises Refused if reading the inbox could run code written
    by an untrusted role.
    """
    conn = opened.enter_context(
        postgres.connect(consumer.dsn, application_name="outboxctl audit", given_as=postgres.CONSUMER_DSN)
    )
    schema, _, name = find_qualified_name(conn, consumer.table).rpartition(".")
    table = TableName(schema or "public", name)
    postgres.administer(conn)
    trust.refuse_first(trust.find_untrusted(conn, [sql.Identifier(table.schema, name).as_string(None)]))
    return audit.InboxTable(conn, table, consumer.name, consumer.inbox_ids)


def audit_lines(report: audit.AuditReport, prefix: str = "") -> Lines:
    """Return the counts of an audit after `prefix`, then the first ids and what needs attention."""
    always = {"written": report.written, "delivered": report.delivered}
    if report.applied is not None:
        always |= {"applied": report.applied, "unapplied": report.unapplied}
    always["missing"] = report.missing
    if not report.limits:
        always |= {"duplicated": report.duplicated, "unexpected": report.unexpected}
    others = {
        "pruned": report.pruned,
        "ignored": report.ignored,
        "superseded": report.superseded,
        "unknown": report.unknown,
        "written off": report.written_off,
    }
    counts = always | {name: count for name, count in others.items() if count}
    yield prefix + "  ".join(f"{name} {count:,}" for name, count in counts.items())
    yield from filter(None, (report.limits, *report.reasons))
    yield from id_lines("missing", report.missing_ids, report.missing)
    yield from id_lines("unknown", report.unknown_ids, report.unknown)
    yield from id_lines("unapplied", report.unapplied_ids, report.unapplied)
    if report.in_flight:
        yield output.warning_line(
            f"{report.in_flight:,} of the missing events may still arrive: the publisher has not confirmed "
            "them; see outboxctl status"
        )
    if report.unknown:
        yield output.warning_line(
            f"it could not be decided whether {report.unknown:,} events were delivered, so their rows are "
            "kept: outboxctl recover --include-unknown publishes them, outboxctl write-off --only-unknown "
            "accepts them"
        )
    if report.dead_letters:
        yield output.warning_line(
            f"dead letters, which are in no topic and are not counted above: {report.dead_letters:,}; "
            "see outboxctl dead-letters outbox list"
        )
    for gap in report.gaps:
        why = "only outboxctl recover repairs this" if gap.needs_repair else report.why_open or _TOO_EARLY
        yield output.warning_line(f"{gap}; still open: {why}")


def id_lines(what: str, ids: Sequence[str], count: int) -> Lines:
    """Return the first of `count` ids, one a line."""
    yield from (f"{what} {one}" for one in ids[:SHOWN])
    if len(ids) > SHOWN:
        yield f"and {count - SHOWN:,} more {what}: --json lists them"

"""`outboxctl audit`: compare the event ids in the outbox, the Kafka topics and a consumer's inbox."""

from __future__ import annotations

from contextlib import ExitStack
from datetime import datetime
from typing import Any

import click
from psycopg import sql

from outbox_connectors.definition import TableName
from outbox_connectors.errors import UsageError
from outbox_consumers.handlers.session import qualified
from outbox_pipeline.cli import Invocation, output, pass_invocation
from outbox_pipeline.cli.audited_consumer import AuditedConsumer, audited_consumer
from outbox_pipeline.cli.finite_range import FiniteRange
from outbox_pipeline.cli.moments import moment
from outbox_pipeline.ids.gaps import Gap
from outbox_pipeline.operations import audit
from outbox_pipeline.operations.confirm_audit import audit_confirms
from outbox_pipeline.servers import postgres, trust

SHOWN = 20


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
    applied a delivered event. Memory use does not grow with the number of events, so the command is
    suitable for a cron job.

    When events may have been skipped, outboxctl records the affected period, called a gap, in a table
    such as outbox_gap. It keeps reporting the gap until an audit finds no event missing and closes the
    gap. Closing gaps is the only change that an audit makes. With --since, a gap stays open if it may
    affect events from before that time.

    With RabbitMQ, the audit cannot read the queues. Instead, an event counts as missing if the broker
    returned it or did not confirm it. The inbox is compared with the rows that the relay has archived.
    """
    if reference is None and any(of_inbox.values()):
        raise UsageError("the options that describe a consumer need --inbox", remedy="add --inbox DSN")
    consumer = None if reference is None else audited_consumer(reference, **of_inbox)
    definition = invocation.definition()
    if definition.rabbitmq is not None and of_inbox["topics"]:
        raise invocation.needs_kafka("--topic", "name the consumer's event types with --type")
    begin = None if since is None else moment(since)
    with ExitStack() as opened:
        conn = opened.enter_context(postgres.as_admin(definition, "outboxctl audit"))
        inbox = None if consumer is None else _open_inbox(consumer, opened)
        if definition.rabbitmq is None:
            report = audit.audit(
                conn, definition, since=begin, inbox=inbox, settle_seconds=settle, say=output.progress
            )
        else:
            report = audit_confirms(
                conn, definition, since=begin, inbox=inbox, types=of_inbox["types"], settle_seconds=settle
            )
    if invocation.json:
        output.json_document(report.document())
    else:
        _show(report)
    _note_left_out(report)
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


def _note_left_out(report: audit.AuditReport) -> None:
    if others := report.other_topics:
        more = f" and {len(others) - SHOWN:,} more" if len(others) > SHOWN else ""
        output.progress(
            f"left out {', '.join(others[:SHOWN])}{more}: these topics match no aggregate type in the "
            "outbox or in kafka.aggregates"
        )
    if report.ignored and report.ignored == report.delivered:
        output.warning("the consumer handles none of the delivered events: check its topics and types")


def _show(report: audit.AuditReport) -> None:
    applied = (
        "" if report.applied is None else f"applied {report.applied:,}  unapplied {report.unapplied:,}  "
    )
    applied += f"ignored {report.ignored:,}  " if report.ignored else ""
    records = "" if report.limits else f"  duplicated {report.duplicated:,}  unexpected {report.unexpected:,}"
    output.line(
        f"written {report.written:,}  delivered {report.delivered:,}  {applied}missing {report.missing:,}"
        f"{records}{meanwhile(report)}"
    )
    if report.limits:
        output.line(report.limits)
    for what, ids, count in (
        ("missing", report.missing_ids, report.missing),
        ("unapplied", report.unapplied_ids, report.unapplied),
    ):
        for one in ids[:SHOWN]:
            output.line(f"{what} {report.id_text(one)}")
        if count > SHOWN:
            output.line(f"and {count - SHOWN:,} more {what}: --json lists them")
    if report.dead_letters:
        output.warning(
            f"dead letters, which are in no topic and are not counted above: {report.dead_letters:,}; "
            "see outboxctl dead-letters outbox list"
        )
    still_open(report)


def meanwhile(report: audit.AuditReport) -> str:
    """Format the number of events written during the audit, or return "" if there were none."""
    return f"  written meanwhile {report.meanwhile:,}" if report.meanwhile else ""


def still_open(report: audit.AuditReport) -> None:
    """Warn about each gap (a period of possibly skipped events) that is still open after the audit."""
    for gap in report.gaps:
        reason = "" if report.missing else f"; not marked as checked: {_why_open(gap, report.since)}"
        output.warning(f"{gap}{reason}")


def _why_open(gap: Gap, since: datetime | None) -> str:
    """Explain why `gap` is still open although the audit found no events missing.

    A gap is a period in which events may have been lost. A successful audit normally closes it.
    """
    if gap.ended_at is None:
        return "the cause may not be fixed yet (see outboxctl status)"
    if since is not None and gap.may_affect_events_before(since):
        return "events older than --since may be affected; run outboxctl audit without --since"
    return (
        "the audit may have started too early, while this gap or a transaction from that time was still "
        "open. Run outboxctl audit again. If this warning remains, check that this role may update table "
        "OUTBOX_gap, where OUTBOX is the name of the outbox table"
    )

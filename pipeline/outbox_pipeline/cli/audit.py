"""`outboxctl audit`: compare the ids of outbox, topics and inbox."""

from __future__ import annotations

from contextlib import ExitStack

import click
import psycopg
from psycopg import sql
from psycopg.rows import TupleRow

from outbox_connectors.definition import Secret, TableName
from outbox_pipeline.cli import Invocation, output, pass_invocation
from outbox_pipeline.cli.finite_range import FiniteRange
from outbox_pipeline.cli.moments import moment
from outbox_pipeline.operations import audit
from outbox_pipeline.servers import postgres, trust

SHOWN = 20


@click.command("audit")
@click.option("--since", metavar="TIME", help="Only events that occurred at or after this time (ISO 8601).")
@click.option("--inbox", "dsn", metavar="DSN", help="Also compare the inbox in this database.")
@click.option(
    "--inbox-table",
    default="inbox",
    show_default=True,
    help="Name of the inbox table, with or without a schema.",
)
@click.option(
    "--consumer", metavar="NAME", help="With --inbox: compare only the ids that this consumer has applied."
)
@click.option(
    "--settle",
    type=FiniteRange(min=0),
    default=10.0,
    show_default=True,
    help="Seconds to wait for missing events before they are reported.",
)
@pass_invocation
def audit_(
    invocation: Invocation,
    since: str | None,
    dsn: str | None,
    inbox_table: str,
    consumer: str | None,
    settle: float,
) -> int:
    """Compare the ids of outbox, topics and inbox. Writes only to the table OUTBOX_gap.

    That table lists the periods in which events may have been skipped. If no event is missing, those that
    ended before the audit are marked as checked and no longer reported; with --since only those that began
    after that time.

    Exits 5 when an event is missing in the topics or, with --inbox, was delivered but not applied. Suitable
    for a cron job: its memory use does not grow with the number of events.
    """
    definition = invocation.definition()
    begin = None if since is None else moment(since)
    with ExitStack() as opened:
        conn = opened.enter_context(postgres.as_admin(definition, "outboxctl audit"))
        inbox = None
        if dsn is not None:
            schema, _, name = inbox_table.rpartition(".")
            table = TableName(schema or "public", name)
            inbox = audit.InboxTable(opened.enter_context(_inbox_session(dsn, table)), table, consumer)
        report = audit.audit(
            conn, definition, since=begin, inbox=inbox, settle_seconds=settle, say=output.progress
        )
    if invocation.json:
        output.json_document(report.document())
    else:
        _show(report)
    return report.exit_code


def _inbox_session(dsn: str, table: TableName) -> psycopg.Connection[TupleRow]:
    """Open a session that uses only PostgreSQL's own functions. Raises Refused for an untrusted inbox."""
    conn = postgres.connect(Secret(dsn), application_name="outboxctl audit")
    try:
        postgres.administer(conn)
        trust.refuse_first(
            trust.find_untrusted(conn, [sql.Identifier(table.schema, table.name).as_string(None)])
        )
    except BaseException:
        conn.close()
        raise
    return conn


def _show(report: audit.AuditReport) -> None:
    applied = (
        "" if report.applied is None else f"applied {report.applied:,}  unapplied {report.unapplied:,}  "
    )
    output.line(
        f"written {report.written:,}  delivered {report.delivered:,}  {applied}missing {report.missing:,}  "
        f"duplicated {report.duplicated:,}  unexpected {report.unexpected:,}{meanwhile(report)}"
    )
    for what, ids, count in (
        ("missing", report.missing_ids, report.missing),
        ("unapplied", report.unapplied_ids, report.unapplied),
    ):
        for one in ids[:SHOWN]:
            output.line(f"{what} {report.id_text(one)}")
        if count > SHOWN:
            output.line(f"and {count - SHOWN:,} more {what}: --json lists them")
    still_open(report)


def meanwhile(report: audit.AuditReport) -> str:
    """Return how many events were written during the audit, as text; empty if there were none."""
    return f"  written meanwhile {report.meanwhile:,}" if report.meanwhile else ""


def still_open(report: audit.AuditReport) -> None:
    """Print a warning for each stored gap that the audit could not close."""
    for gap in report.gaps:
        if not report.missing and gap.ended_at is not None:
            output.warning(
                f"{gap}; not marked as checked: --since is later, or a transaction of that time is still open"
            )
        elif not report.missing:
            output.warning(
                f"{gap}; not marked as checked: its cause is not known to be repaired (outboxctl status)"
            )
        else:
            output.warning(str(gap))

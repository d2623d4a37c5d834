"""Audit a pipeline: compare the event ids in the outbox, in the topics and in a consumer's inbox.

The audit uses bounded memory and changes nothing except the gap table. It can run on a live pipeline, because
it waits for events that are still in flight before it reports them as missing.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from datetime import datetime

import psycopg
from psycopg import sql
from psycopg.rows import TupleRow

from outbox_connectors.definition import Definition, TableName
from outbox_pipeline.ids import gap_table, in_tables
from outbox_pipeline.ids.comparison import CLOCK_TOLERANCE, SpooledTopics, compare, spooled_rows
from outbox_pipeline.ids.gap_table import AuditedMoment
from outbox_pipeline.ids.in_inbox import ExpectedEvents, InboxIds, expected_events
from outbox_pipeline.ids.own_topics import OwnTopics
from outbox_pipeline.ids.spool import Spool, temporary_spool
from outbox_pipeline.operations.audit_report import MAX_LISTED, AuditReport
from outbox_pipeline.provision.tables import identifier
from outbox_pipeline.relay import dead_letters, relay_objects
from outbox_pipeline.relay.names import relay_names
from outbox_pipeline.servers import outbox_shape
from outbox_pipeline.servers.outbox_shape import IdKind, OutboxShape

__all__ = ["AuditReport", "InboxTable", "audit"]

Connection = psycopg.Connection[TupleRow]
POLL_SECONDS = 0.5
ASK_CHUNK = 50_000


@dataclass(frozen=True, slots=True)
class InboxTable:
    """The inbox table to audit. If `consumer` is None, the entries of all consumers are included."""

    conn: Connection
    table: TableName
    consumer: str | None = None
    inbox_ids: InboxIds = lambda message, outbox_id: (outbox_id,)


def audit(
    conn: Connection,
    definition: Definition,
    *,
    since: datetime | None = None,
    inbox: InboxTable | None = None,
    settle_seconds: float = 10.0,
    say: Callable[[str], None] = lambda _: None,
    by: str = "audit",
    clock: Callable[[], float] = time.monotonic,
) -> AuditReport:
    """Compare the event ids in the outbox, the topics and the optional inbox, and return a report.

    An outbox row is reported as missing if its Kafka record has not arrived after `settle_seconds`.
    A record without a row is reported as unexpected, unless the relay deletes published rows.

    If no row is missing, the audit closes the gaps (recorded periods of possible event loss) that it
    covers. `by` is stored as the reason for closing them.

    `since` limits the audit to events from that time on. If rows then seem to be missing, the topics
    are read again from the beginning, because a wrong clock can make a record look older than it is.

    Uses 16 bytes of temporary disk space per id. Raises Unreachable.
    """
    names, shape = relay_names(definition), outbox_shape.read(conn, definition.outbox)
    shape.require("outboxctl audit", "id")
    if since is not None:
        shape.require("outboxctl audit --since", "occurred_at")
    began = gap_table.moment(conn)
    live = relay_objects.read(conn, names)
    tables = [names.qualified(names.outbox)]
    if live.history:
        tables.append(names.qualified(names.history))
    rows_kept = live.history or not live.settings
    knows_topics = rows_kept or definition.kafka.only_aggregates
    own = OwnTopics(conn, definition, shape, tables) if knows_topics else None
    with spooled_rows(conn, shape, tables, since=since) as rows, ExitStack() as opened:
        say(f"{rows.count:,} rows read")
        for begin in [None] if since is None else [since - CLOCK_TOLERANCE, None]:
            opened.close()
            expected = opened.enter_context(expected_events(inbox.inbox_ids)) if inbox else None
            records = SpooledTopics(definition, shape, begin=begin, since=since, own=own, expected=expected)
            say(f"{opened.enter_context(records).read_on():,} records read")
            report = _report(rows, records.ids, rows_kept=rows_kept)
            if not report.missing:
                break
        deadline, awaited = clock() + settle_seconds, set(report.missing_ids)
        while report.missing and clock() < deadline:
            report.move_to_delivered(records.topics.more(POLL_SECONDS, awaited))
        if inbox and expected:
            _count_applied(report, inbox, expected, lambda: clock() >= deadline)
    report.other_topics = tuple(sorted(own.others)) if own else ()
    _count_written_meanwhile(conn, shape, tables, since, report)
    report.id_kind, report.texts = shape.id_kind, _texts(conn, shape, report)
    if not report.missing:
        close_gaps(conn, definition, began, by, since=since)
    with suppress(psycopg.errors.InsufficientPrivilege):
        report.dead_letters = dead_letters.count(conn, definition)
    report.since, report.gaps = since, gap_table.open_gaps(conn, definition)
    return report


def _texts(conn: Connection, shape: OutboxShape, report: AuditReport) -> dict[bytes, str]:
    """Look up the readable form of the ids that the report lists as missing or unapplied.

    The audit reduces every id to 16 bytes. A UUID or integer can be restored from those bytes, but a text id
    has to be looked up in the table. Returns {16 bytes: text id}, or {} if the ids are not text.
    """
    listed = [*report.missing_ids[:MAX_LISTED], *report.unapplied_ids[:MAX_LISTED]]
    return outbox_shape.texts(conn, shape, listed) if shape.id_kind is IdKind.TEXT else {}


def close_gaps(
    conn: Connection,
    definition: Definition,
    began: AuditedMoment,
    by: str,
    *,
    since: datetime | None = None,
) -> None:
    """Close the gaps that an audit has covered. Call this only if it found no event missing.

    A gap is a recorded period in which events may have been lost. Only gaps that ended before `began`,
    the start of the audit, are closed. `by` is stored as the reason for closing them.

    Pass `since` if the audit ignored events older than that time. Gaps that may affect those events
    then stay open. Does nothing if the current role cannot write to the table of gaps.
    """
    with suppress(psycopg.errors.InsufficientPrivilege):
        gap_table.close(conn, definition, began, by, since=since)


def _count_written_meanwhile(
    conn: Connection,
    shape: OutboxShape,
    tables: Sequence[sql.Identifier],
    since: datetime | None,
    report: AuditReport,
) -> None:
    """Correct the report for events that were written while the audit was running.

    The audit reads the tables before the topics. An event written in between seems to be a record without a
    row, and is counted as unexpected. So each unexpected id is looked up in the tables again.
    """
    for at in range(0, len(report.unexpected_ids), ASK_CHUNK):
        asked = report.unexpected_ids[at : at + ASK_CHUNK]
        found: set[object] = set()
        for table in tables:
            found.update(outbox_shape.find(conn, shape, table, asked, since))
        report.written_meanwhile(len(found))


def _count_applied(
    report: AuditReport, inbox: InboxTable, expected: ExpectedEvents, late: Callable[[], bool]
) -> None:
    """Poll the inbox and update the report until every expected event is applied or `late()` is True."""
    while True:
        with temporary_spool() as stored:
            in_tables.read_applied(inbox.conn, identifier(inbox.table), inbox.consumer, stored)
            report.count_applied(expected.compare(stored))
        if not report.unapplied or late():
            return
        time.sleep(POLL_SECONDS)


def _report(rows: Spool, records: Spool, *, rows_kept: bool) -> AuditReport:
    report = AuditReport()
    for part in compare(rows, records):
        report.add(part, rows_kept=rows_kept)
    return report

"""Audit a pipeline: compare the rows of the outbox with the topics, and those with a consumer's inbox.

The comparison is the reconciliation's, made anew over a chosen range. It can run on a live pipeline.
"""

from __future__ import annotations

import time
from binascii import unhexlify
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Any, Final

import psycopg

from outbox_connectors.connector.profile import render_for_oldest
from outbox_connectors.definition import TableName
from outbox_connectors.errors import ExitCode, Failed, UsageError
from outbox_connectors.record import time_text
from outbox_pipeline.destinations import destination_of
from outbox_pipeline.handle import Pipeline
from outbox_pipeline.operations import delivery, spool
from outbox_pipeline.operations.spool import ExpectedEvents, InboxIds, Spool, open_spool
from outbox_pipeline.provision import preflight
from outbox_pipeline.provision.tables import identifier
from outbox_pipeline.reconciliation import Comparison, Outcome, ReasonCode, Reconciler, compare
from outbox_pipeline.reconciliation.records import RecordIds
from outbox_pipeline.relay import dead_letters, relay_objects
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.kafka import open_administrator
from outbox_pipeline.servers.postgres import outbox_shape
from outbox_pipeline.servers.postgres.outbox_shape import HeaderNames, IdKind, OutboxShape
from outbox_pipeline.servers.state import gap_table, publisher
from outbox_pipeline.servers.state.gap_table import EVENTS_MISSING, Gap
from outbox_pipeline.servers.state.relay_names import internal_topics, relay_names

POLL_SECONDS = 0.5
_MAY_NOT_WRITE = (psycopg.errors.InsufficientPrivilege, psycopg.errors.ReadOnlySqlTransaction)
INBOX_SKEW_SECONDS: Final = 1.0  # by which a writer's clock may be ahead of the inbox's
MAX_LISTED: Final = 10_000
_LIMITS = (
    "the audit does not read {title}'s {holder}s: an event counts as delivered once {title} has confirmed "
    "and routed it, and duplicates are not detected; rows that the relay has deleted are not counted"
)
_NOT_KEPT = (
    "rows could be deleted at that time (outbox.rows), and a lost event without a row cannot be found; to "
    "accept that, run outboxctl write-off"
)
_ARCHIVE = "run outboxctl relay --init --archive, then the relay with --mode archive"


@dataclass(slots=True)
class AuditReport:
    """The counts that an audit found, and at most MAX_LISTED ids of each kind."""

    written: int = 0
    delivered: int = 0
    missing: int = 0  # not on Kafka when the audit stopped waiting
    in_flight: int = 0  # those of the missing that the publisher has not confirmed yet
    superseded: int = 0  # not in a compacted topic, which has a later record of the key
    unknown: int = 0  # not found, and may have been delivered; retention is one reason
    written_off: int = 0
    applied: int | None = None
    unapplied: int = 0  # on Kafka and not applied; counted only if an inbox was read
    ignored: int = 0  # on Kafka, but of a topic or type that the consumer does not handle
    duplicated: int = 0  # further records of a delivered event
    unexpected: int = 0  # on Kafka, without a row, and younger; counted only if published rows are kept
    pruned: int = 0  # on Kafka, without a row, and older than outbox.retention
    dead_letters: int = 0  # rows that were set aside; they count neither as written nor as missing
    missing_ids: list[str] = field(default_factory=list)
    unknown_ids: list[str] = field(default_factory=list)
    unapplied_ids: list[str] = field(default_factory=list)
    reasons: tuple[str, ...] = ()  # why rows are missing or unknown, where that is known
    gaps: tuple[Gap, ...] = ()  # those still open after the audit
    why_open: str = ""
    limits: str = ""  # a caveat about the counts, if the destination could not be read

    @property
    def exit_code(self) -> ExitCode:
        """Return CRITICAL if an event was not delivered or not applied, WARNING if that is not known."""
        if self.missing or self.unapplied:
            return ExitCode.CRITICAL
        return ExitCode.WARNING if self.unknown or self.gaps else ExitCode.OK

    def document(self) -> dict[str, Any]:
        return {
            "written": self.written,
            "delivered": self.delivered,
            "applied": self.applied,
            "missing": self.missing_ids,
            "missing_count": self.missing,
            "in_flight": self.in_flight,
            "superseded": self.superseded,
            "unknown": self.unknown_ids,
            "unknown_count": self.unknown,
            "written_off": self.written_off,
            "reasons": list(self.reasons),
            "unapplied": self.unapplied_ids,
            "unapplied_count": self.unapplied,
            "duplicated": self.duplicated,
            "unexpected": self.unexpected,
            "pruned": self.pruned,
            "ignored": self.ignored,
            "gaps": [gap.document() for gap in self.gaps],
            **({"duplicated": None, "unexpected": None, "limits": self.limits} if self.limits else {}),
        }


@dataclass(frozen=True, slots=True)
class InboxTable:
    """The inbox table to audit. If `consumer` is None, the entries of all consumers are included."""

    conn: Connection
    table: TableName
    consumer: str | None = None
    inbox_ids: InboxIds = lambda message, outbox_id: (outbox_id,)
    since: float | None = None  # epoch seconds; an older entry is that of an earlier event with the same id


def audit(
    pipeline: Pipeline,
    *,
    since: datetime | None = None,
    after: int | None = None,
    inbox: InboxTable | None = None,
    settle_seconds: float = 10.0,
    by: str = "audit",
) -> AuditReport:
    """Compare the events that occurred from `since` on, and lie `after` a position, and return a report.

    Waits up to `settle_seconds` each for open transactions (if there are gaps), for rows in flight, and for
    the consumer of `inbox`. Where the role may write, it sends heartbeats and stores what is missing.

    An audit without `since` and `after` that finds nothing missing also closes gaps, with the reason `by`:
    those that need no repair, and date from a time at which rows were kept. Raises Unreachable.
    """
    conn, definition = pipeline.conn, pipeline.definition
    shape = outbox_shape.read(conn, definition.outbox)
    shape.require("outboxctl audit", "id")
    if since is not None:
        shape.require("outboxctl audit --since", "occurred_at")

    checkable_gaps = gap_table.await_checkable(conn, definition, settle_seconds)
    complete = since is None and after is None
    holder, send_heartbeat = conn.info.backend_pid, delivery.heartbeat_sender(conn, definition)
    with ExitStack() as opened:
        rowless_ids, pruned_ids, *spools = (opened.enter_context(open_spool()) for _ in range(5))
        expected = ExpectedEvents(inbox.inbox_ids, *spools) if inbox else None
        records = _Records(pipeline, shape, expected, rowless_ids, pruned_ids)

        if not publisher.outbox_is_empty(conn, definition):
            pipeline.on_progress("comparing the rows with the topics")
        with compare(
            definition,
            since=since,
            after=after,
            wait=settle_seconds,
            send_heartbeat=send_heartbeat,
            on_records=records.note,
            messages=inbox is not None,
            other_topics=records.topics,
            lock_holder=holder,
        ) as comparison:
            report = _read_report(comparison)

        with suppress(*_MAY_NOT_WRITE):
            _remember(pipeline, comparison, report, complete=complete)
        records.count(report)

        if inbox and expected:
            if shape.id_kind is IdKind.NUMBER and comparison.earliest is not None:
                # A serial id can be used again, so entries from before the oldest row do not count.
                inbox = replace(inbox, since=comparison.earliest - INBOX_SKEW_SECONDS)
            _await_applied(conn, shape, report, inbox, expected, settle_seconds)

    report.why_open = _why_gaps_stay_open(report, complete=complete)
    if not report.why_open:
        decided = [gap for gap in checkable_gaps if comparison.status.had_rows_at(gap.seen_at)]
        with suppress(*_MAY_NOT_WRITE):
            gap_table.close(conn, definition, (gap for gap in decided if not gap.needs_repair), by)
        if len(decided) < len(checkable_gaps):
            report.why_open = _NOT_KEPT

    with suppress(psycopg.errors.InsufficientPrivilege):
        report.dead_letters = dead_letters.count(conn, definition)
    report.gaps = gap_table.read_open_gaps(conn, definition)
    return report


def _why_gaps_stay_open(report: AuditReport, *, complete: bool) -> str:
    if report.missing:  # unknown events are named, and have a warning of their own
        return "not every event was found"
    if not complete:
        return "only a part of the rows was compared"
    return ""


def _read_report(comparison: Comparison) -> AuditReport:
    counts = comparison.status
    return AuditReport(
        written=comparison.written,
        delivered=counts.delivered,
        missing=counts.missing + counts.in_flight,
        in_flight=counts.in_flight,
        superseded=counts.superseded,
        unknown=counts.unknown,
        written_off=counts.written_off,
        duplicated=comparison.duplicated,
        missing_ids=delivery.first_ids(comparison.rows(Outcome.MISSING, Outcome.IN_FLIGHT), MAX_LISTED),
        unknown_ids=delivery.first_ids(comparison.rows(Outcome.UNKNOWN), MAX_LISTED),
        reasons=delivery.reasons(counts),
    )


def _remember(pipeline: Pipeline, comparison: Comparison, report: AuditReport, *, complete: bool) -> None:
    """Store the comparison's result in the checkpoint, or else record its missing events as a gap.

    If the audit is `complete`, this also adds to `report` the lost events that only the checkpoint knows,
    because their rows are gone.
    """
    conn, definition = pipeline.conn, pipeline.definition
    with Reconciler(definition, lock_holder=conn.info.backend_pid) as reconciler:
        remembered = comparison.update_checkpoint(reconciler)
        rowless = reconciler.count_without_row(reconciler.read_losses(Outcome.MISSING)) if complete else 0
        unknown = reconciler.read_losses(Outcome.UNKNOWN) if complete else []

    for group in unknown:
        if group.reason is ReasonCode.TOPIC_DELETED_WITHOUT_ROWS:
            report.unknown += group.unlisted
            report.reasons += (f"{group.unlisted:,} unknown: {group.counted().why}; see outboxctl write-off",)
    if rowless:
        report.missing += rowless
        report.reasons += (f"{rowless:,} missing events have no row any more: see outboxctl write-off",)
    if comparison.status.missing and not remembered:
        gap = Gap(EVENTS_MISSING, f"an audit found {comparison.status.missing:,} events missing")
        gap_table.record(conn, definition.shards[0], gap)


class _Records:
    """Collects the records that have no row, and those that a consumer should have applied.

    Creating it queries PostgreSQL, and may list Kafka's topics.
    """

    def __init__(
        self,
        pipeline: Pipeline,
        shape: OutboxShape,
        expected: ExpectedEvents | None,
        rowless: Spool,
        pruned: Spool,
    ) -> None:
        definition, names = pipeline.definition, relay_names(pipeline.definition)
        live = relay_objects.read(pipeline.conn, names)
        tables = [names.outbox, *([names.history] if live.history else [])]
        self.conn = pipeline.conn
        self.id_kind = shape.id_kind
        self.expected = expected
        self.rowless = rowless  # the ids of records without a row, except those in `pruned`
        self.pruned = pruned  # the ids of records without a row that are older than outbox.retention
        self.header_names = HeaderNames.of(render_for_oldest(definition), shape)

        kept_since = datetime.now(UTC) - definition.outbox.retention
        self.kept_since_ms = kept_since.timestamp() * 1000
        self.kept_since_text = time_text(kept_since).encode()

        self.lookups = [shape.statement("ids_find", table=names.qualified(table)) for table in tables]
        self.rows_stay = live.history or not live.settings  # False: a relay deletes what it has published

        self.topics = frozenset[str]()  # to be read although no row is routed to them
        if not (self.rows_stay or definition.kafka.only_aggregates):
            existing = preflight.list_existing_topics(open_administrator(definition.kafka), definition)
            self.topics = frozenset(existing) - internal_topics(definition)

    def note(self, records: RecordIds, with_row: list[int]) -> None:
        """Sort a batch of records into `rowless`, `pruned` and `expected`. May query the outbox.

        `with_row` holds the indexes of the records that the comparison has matched with a row.
        """

        def packed(index: int) -> bytes:
            text = records.ids[index]
            return outbox_shape.packed(self.id_kind, text) or unhexlify(text.replace(b"-", b""))

        unmatched = sorted(set(range(len(records.ids))).difference(with_row))
        if unmatched and self.rows_stay:
            # A row may be outside the range, or written since the comparison began.
            known = self._find_ids_with_rows([records.ids[index] for index in unmatched])
            if self.expected:
                self.expected.add_earlier(
                    [
                        (records.messages[index], packed(index))
                        for index in unmatched
                        if packed(index) in known
                    ]
                )
            unmatched = [index for index in unmatched if packed(index) not in known]

        old = {index for index in unmatched if self.rows_stay and self._is_old(records, index)}
        self.pruned.add(map(packed, old))
        young = [index for index in unmatched if index not in old]
        self.rowless.add(map(packed, young))

        if self.expected:
            self.expected.add([(records.messages[index], packed(index)) for index in (*unmatched, *with_row)])

    def _is_old(self, records: RecordIds, index: int) -> bool:
        """Return whether a record's timestamp, or the time in its header, is beyond outbox.retention."""
        if records.times[index] < self.kept_since_ms:
            return True
        date = records.dates[index]
        return date is not None and outbox_shape.occurred_before(
            [date], self.header_names, self.kept_since_text
        )

    def count(self, report: AuditReport) -> None:
        """Add the records without a row to the report.

        They count as pruned or unexpected, or as delivered if a relay deletes the rows that it has published.
        """
        distinct = sum(len(set(bucket)) for bucket in self.rowless.buckets())
        report.pruned = sum(len(set(bucket)) for bucket in self.pruned.buckets())
        report.duplicated += self.rowless.count - distinct + self.pruned.count - report.pruned
        if self.rows_stay:
            report.unexpected = distinct
        else:
            report.delivered += distinct

    def _find_ids_with_rows(self, texts: list[bytes]) -> set[bytes]:
        """Return, packed into 16 bytes, those of these ids that have a row in the outbox or its history."""
        encoding = self.conn.info.encoding
        ids = [text.decode(errors="replace").replace("\0", "?") for text in texts]
        # What the database's encoding cannot hold is the id of no row, and must not fail the query.
        asked = {"ids": [event_id.encode(encoding, "replace").decode(encoding) for event_id in ids]}
        rows = (row for query in self.lookups for row in self.conn.execute(query, asked))
        return {outbox_shape.packed_value(self.id_kind, event_id) for (event_id,) in rows}


def _await_applied(
    conn: Connection,
    shape: OutboxShape,
    report: AuditReport,
    inbox: InboxTable,
    expected: ExpectedEvents,
    seconds: float,
) -> None:
    """Read the inbox until it has every expected event, or `seconds` have passed, and update `report`.

    Running out of time raises nothing: `report.unapplied` is then above 0.
    """
    deadline = time.monotonic() + seconds
    while True:
        with open_spool() as stored:
            spool.read_applied(inbox.conn, identifier(inbox.table), inbox.consumer, stored, inbox.since)
            count_applied(conn, shape, report, expected.compare(stored))
        if not report.unapplied or time.monotonic() >= deadline:
            return
        time.sleep(POLL_SECONDS)


def count_applied(
    conn: Connection, shape: OutboxShape, report: AuditReport, parts: Iterable[tuple[set[bytes], set[bytes]]]
) -> None:
    """Put into the report what the consumer has applied. Each part is (applied ids, unapplied ids)."""
    listed: list[bytes] = []
    report.applied, report.unapplied = 0, 0
    for applied, unapplied in parts:
        report.applied += len(applied)
        report.unapplied += len(unapplied)
        listed += sorted(unapplied)[: MAX_LISTED - len(listed)]

    report.unapplied_ids = read_id_texts(conn, shape, listed)
    on_kafka = report.delivered + report.unexpected + report.pruned
    report.ignored = max(0, on_kafka - report.applied - report.unapplied)


def read_id_texts(conn: Connection, shape: OutboxShape, packed: Sequence[bytes]) -> list[str]:
    """Return packed ids as the id column has them. Text ids are looked up by a scan of the outbox."""
    known = outbox_shape.read_text_ids(conn, shape, packed) if shape.id_kind is IdKind.TEXT else {}
    return [outbox_shape.id_text(shape.id_kind, packed_id, known) for packed_id in packed]


def audit_confirms(
    pipeline: Pipeline,
    *,
    since: datetime | None,
    inbox: InboxTable | None,
    types: Sequence[str],
    settle_seconds: float,
) -> AuditReport:
    """Audit a pipeline without Kafka, and return the report. Changes nothing.

    Only PostgreSQL is read, because reading a queue would consume its messages. A row that is still in the
    outbox, or is a dead letter, counts as missing. While an event is missing or unapplied, it looks again for
    up to `settle_seconds`.

    `types` lists the event types that the consumer of `inbox` handles; empty means all.

    Raises Failed if the relay is not set up. Raises UsageError if `inbox` is given but the relay has no
    history table, which is where the confirmed events are read from.
    """
    conn, definition = pipeline.conn, pipeline.definition
    names, shape = relay_names(definition), outbox_shape.read(conn, definition.outbox)
    live = relay_objects.read(conn, names)
    if not live.dead_letter:
        raise Failed(f"outbox {shape.table} is not set up for a relay", remedy="run outboxctl apply")
    if other := publisher.find_other_relay(conn, definition):
        raise Failed(other, where=f"table {shape.table}", remedy="run audit with its definition file")
    if inbox and not live.history:
        raise UsageError("--inbox needs the published rows, but the relay deletes them", remedy=_ARCHIVE)

    limits = _LIMITS.format(
        title=definition.destination.title, holder=destination_of(definition).names().holder
    )
    unpublished = [names.qualified(names.outbox), names.qualified(names.dead_letter)]
    tables = [*unpublished, names.qualified(names.history)] if live.history else unpublished
    with open_spool() as written, open_spool() as handled:
        spool.read_events(conn, shape, tables, since, (), written)
        if inbox:
            spool.read_events(conn, shape, tables, since, types, handled)

        deadline = time.monotonic() + settle_seconds
        while True:
            report = AuditReport(limits=limits)
            with open_spool() as waiting:
                spool.read_events(conn, shape, unpublished, since, (), waiting)
                report.missing_ids = read_id_texts(conn, shape, _count_waiting(report, written, waiting))
                if inbox:
                    count_applied(conn, shape, report, _compare_with_inbox(inbox, written, waiting, handled))
            if not report.exit_code or time.monotonic() >= deadline:
                return report
            time.sleep(POLL_SECONDS)


def _count_waiting(report: AuditReport, written: Spool, waiting: Spool) -> list[bytes]:
    """Count the written, missing and delivered events in `report`, and return some missing ids.

    A written event is missing if it is still `waiting`. At most MAX_LISTED ids are returned.
    """
    listed: list[bytes] = []
    for written_ids, waiting_ids in zip(
        map(set, written.buckets()), map(set, waiting.buckets()), strict=True
    ):
        report.written += len(written_ids)
        report.missing += len(written_ids & waiting_ids)
        listed += sorted(written_ids & waiting_ids)[: MAX_LISTED - len(listed)]
    report.delivered = report.written - report.missing
    return listed


def _compare_with_inbox(
    inbox: InboxTable, written: Spool, waiting: Spool, handled: Spool
) -> Iterator[tuple[set[bytes], set[bytes]]]:
    """Yield pairs of sets: the delivered ids that are in the inbox, and those that are not.

    Only the ids in `handled` count: the events of the types that the consumer handles. Each pair covers a
    fraction of the ids, to limit memory use.
    """
    with open_spool() as stored:
        spool.read_applied(inbox.conn, identifier(inbox.table), inbox.consumer, stored)
        buckets = (map(set, ids.buckets()) for ids in (written, waiting, handled, stored))
        for written_ids, waiting_ids, handled_ids, inbox_ids in zip(*buckets, strict=True):
            expected = (written_ids - waiting_ids) & handled_ids
            yield expected & inbox_ids, expected - inbox_ids

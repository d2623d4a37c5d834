"""Audit a pipeline: compare the rows of the outbox with the topics.

An audit runs the same comparison as the reconciliation, but from scratch and over a chosen range. It is safe
to run on a live pipeline.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import chain
from typing import Any, Final, Protocol

import psycopg
from confluent_kafka import Message

from outbox_connectors.connector.profile import render_for_oldest
from outbox_connectors.errors import ExitCode, Failed, UsageError
from outbox_connectors.findings import Finding
from outbox_connectors.record import time_text
from outbox_connectors.shared.text.formatting import count
from outbox_connectors.shared.text.shell import outboxctl, sentence
from outbox_pipeline.auditing import spool
from outbox_pipeline.auditing.spool import Spool, open_spool
from outbox_pipeline.destinations import destination_of
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.provision import preflight
from outbox_pipeline.reconciliation import Comparison, Outcome, ReasonCode, Reconciler, compare, delivery
from outbox_pipeline.reconciliation.hanging_transactions import find_hanging
from outbox_pipeline.reconciliation.position_set import PositionSet
from outbox_pipeline.reconciliation.reconciler import KEEP_HISTORY
from outbox_pipeline.reconciliation.records import RecordIds
from outbox_pipeline.relay import dead_letters, relay_objects
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.kafka import open_administrator
from outbox_pipeline.servers.postgres import outbox_shape, snapshots
from outbox_pipeline.servers.postgres.outbox_shape import HeaderNames, IdKind, OutboxShape
from outbox_pipeline.servers.state import gap_table, publisher
from outbox_pipeline.servers.state.gap_table import EVENTS_MISSING, Gap
from outbox_pipeline.servers.state.relay_names import internal_topics, relay_names

POLL_SECONDS = 0.5
_MAY_NOT_WRITE = (psycopg.errors.InsufficientPrivilege, psycopg.errors.ReadOnlySqlTransaction)
INBOX_SKEW_SECONDS: Final = 1.0  # how far a writer's clock may be ahead of the inbox's clock
MAX_LISTED: Final = 10_000
MAX_IDS_OF_GAP: Final = 1_000_000  # they are stored in one array
_LIMITS = (
    "the audit does not read {title}'s {holder}s. An event is treated as delivered once {title} has "
    "confirmed and routed it, and duplicates are not detected. Rows that the relay has deleted are not "
    "counted"
)
_NOT_KEPT = sentence(
    "outbox rows may have been deleted at that time (see outbox.rows). A lost event cannot be detected "
    "without its row. To accept this risk, run {}",
    outboxctl("write-off"),
)


@dataclass(slots=True)
class AuditReport:
    """The result of an audit: event counts, and up to MAX_LISTED ids of each kind."""

    written: int = 0
    delivered: int = 0
    missing: int = 0  # not on Kafka when the audit stopped waiting
    in_flight: int = 0  # missing events that the publisher has not confirmed yet
    waiting: int = 0  # still in the outbox of a relay, and therefore not missing
    superseded: int = 0  # not in a compacted topic, which has a later record of the key
    unknown: int = 0  # not found, and may have been delivered; retention is one reason
    written_off: int = 0
    duplicated: int = 0  # further records of a delivered event
    unexpected: int = 0  # like `pruned`, but newer; counted only if published rows are kept
    pruned: int = 0  # on Kafka, without a row, and older than outbox.retention
    dead_letters: int = 0  # unpublishable rows; not included in `written` or `missing`
    missing_ids: list[str] = field(default_factory=list)
    unknown_ids: list[str] = field(default_factory=list)
    reasons: tuple[str, ...] = ()  # why rows are missing or unknown, where that is known
    gaps: tuple[Gap, ...] = ()  # those still open after the audit
    why_open: str = ""
    why_waiting: str = ""
    limits: str = ""  # a caveat about the counts, if the destination could not be read
    hanging: Finding | None = None  # about Kafka transactions that block the consumers

    @property
    def outcome(self) -> ExitCode:
        """The exit code: CRITICAL for lost events, or WARNING for unverified or unpublished events."""
        if self.missing > self.in_flight:
            return ExitCode.CRITICAL
        is_open = self.missing or self.unknown or self.waiting or self.dead_letters or self.gaps
        return ExitCode.WARNING if is_open else ExitCode.OK

    @property
    def findings(self) -> list[Finding]:
        return [self.hanging] if self.hanging else []

    def document(self) -> dict[str, Any]:
        not_counted = dict.fromkeys(("duplicated", "unexpected", "dead_letters"))
        return {
            "written": self.written,
            "delivered": self.delivered,
            "missing": self.missing_ids,
            "missing_count": self.missing,
            "in_flight": self.in_flight,
            "waiting": self.waiting,
            "dead_letters": self.dead_letters,
            "superseded": self.superseded,
            "unknown": self.unknown_ids,
            "unknown_count": self.unknown,
            "written_off": self.written_off,
            "reasons": list(self.reasons),
            "duplicated": self.duplicated,
            "unexpected": self.unexpected,
            "pruned": self.pruned,
            "gaps": [gap.document() for gap in self.gaps],
            "hanging_transaction": self.hanging and self.hanging.document(),
            **({**not_counted, "limits": self.limits} if self.limits else {}),
        }


@dataclass(frozen=True, slots=True)
class ExpiredEvent:
    """An event that was delivered, but whose record has since been deleted from Kafka."""

    id: str
    packed_id: bytes
    topic: str
    event_type: str | None


class Deliveries(Protocol):
    """Collects delivered events so that they can be looked up in an inbox. Ids are packed into 16 bytes."""

    ids_valid_since: float  # epoch seconds; older inbox entries belong to other events with the same id

    def clear(self) -> None:
        """Discard the events collected so far."""

    def add_records(self, records: Iterable[tuple[Message, bytes]], *, earlier: bool = False) -> None:
        """Add (record, id) pairs. Set `earlier` for records of older events whose ids were later reused."""

    def add_expired(self, events: Iterable[ExpiredEvent]) -> None:
        """Add events whose records have been deleted from Kafka."""

    def add_confirmed(self, ids: Iterable[bytes], *, handled: bool) -> None:
        """Add events confirmed by a non-Kafka broker. `handled` is set if the consumer handles them."""


@snapshots.repeated_after_rewrite
def audit(
    pipeline: Pipeline,
    *,
    since: datetime | None = None,
    after: int | None = None,
    deliveries: Deliveries | None = None,
    settle_seconds: float = 10.0,
    by: str = "audit",
) -> AuditReport:
    """Compare the outbox with Kafka. `since` (a time) and `after` (a position) limit the range.

    Waits up to `settle_seconds` for rows in flight. If there are gaps, the same timeout applies to open
    transactions. The audit also waits up to 15 s for an overdue Kafka transaction. If the role can write, the
    audit sends heartbeats and records the missing events. `deliveries` receives every event that is counted
    as delivered, pruned or unexpected.

    If an audit without `since` and `after` finds nothing missing, it also closes the gaps that need no
    repair, and records `by` as the reason. If rows could be deleted when a gap occurred, the gap is closed
    only if it lists its events and all of them were found. Raises Unreachable if a server does not respond.
    """
    conn, definition = pipeline.conn, pipeline.definition
    shape = outbox_shape.read(conn, definition.outbox)
    shape.require(str(outboxctl("audit")), "id")
    if since is not None:
        shape.require(str(outboxctl("audit --since")), "occurred_at")

    if deliveries:  # an attempt interrupted by a table rewrite may have wrongly marked records as `earlier`
        deliveries.clear()

    checkable_gaps = gap_table.await_checkable(conn, definition, settle_seconds)
    complete = since is None and after is None
    holder, send_heartbeat = conn.info.backend_pid, delivery.heartbeat_sender(conn, definition)
    with ExitStack() as opened:
        rowless_ids, pruned_ids = (opened.enter_context(open_spool()) for _ in range(2))
        of_audit = any(gap.code == EVENTS_MISSING for gap in checkable_gaps or ())
        records = _Records(pipeline, shape, deliveries, rowless_ids, pruned_ids, all_topics=of_audit)

        if not publisher.outbox_is_empty(conn, definition):
            pipeline.on_progress("comparing the rows with the topics")
        with compare(
            definition,
            since=since,
            after=after,
            wait=settle_seconds,
            send_heartbeat=send_heartbeat,
            on_records=records.note,
            messages=deliveries is not None,
            other_topics=records.topics,
            lock_holder=holder,
            on_progress=pipeline.on_progress,
        ) as comparison:
            report = _read_report(pipeline, comparison)
            records.note_expired(comparison)
            decided = [gap for gap in checkable_gaps or () if _is_decided(pipeline, gap, comparison, records)]
            with suppress(*_MAY_NOT_WRITE):
                _remember(pipeline, comparison, report, complete=complete)

        records.count(report)

    if deliveries and shape.id_kind is IdKind.NUMBER and comparison.earliest is not None:
        # A serial id can be used again, so entries from before the oldest row do not count.
        deliveries.ids_valid_since = comparison.earliest - INBOX_SKEW_SECONDS

    if report.missing:  # unknown events are listed in a separate warning
        report.why_open = "some events are still missing from Kafka"
    elif not complete:
        report.why_open = "the audit checked only part of the outbox"
    elif checkable_gaps is None:
        report.why_open = "a transaction that was running at that time has not finished"
    else:
        report.why_open = _close_gaps(pipeline, checkable_gaps, decided, by)

    with suppress(psycopg.errors.InsufficientPrivilege):
        report.dead_letters = dead_letters.count(conn, definition)
    report.gaps = gap_table.read_open_gaps(conn, definition)
    report.hanging = find_hanging(definition, pipeline.on_progress)
    return report


def _close_gaps(pipeline: Pipeline, checked: Sequence[Gap], decided: Sequence[Gap], by: str) -> str:
    """Close the `decided` gaps that need no repair. Return the reason if a `checked` gap stays open."""
    definition = pipeline.definition
    try:
        gap_table.close(pipeline.conn, definition, (gap for gap in decided if not gap.needs_repair), by)
    except _MAY_NOT_WRITE:
        return f"this session is not allowed to update table {definition.outbox.table}_gap"
    return str(_NOT_KEPT) if len(decided) < len(checked) else ""


def _is_decided(pipeline: Pipeline, gap: Gap, comparison: Comparison, records: _Records) -> bool:
    """Return whether a full comparison accounts for every event that may have been lost in the gap."""
    if comparison.status.had_rows_at(gap.seen_at):
        return True

    # Rows may have been deleted, so check the ids that were recorded as missing.
    event_ids = gap_table.read_event_ids(pipeline.conn, pipeline.definition, gap)
    if event_ids is None:
        return False
    unresolved = chain.from_iterable(comparison.rows(Outcome.MISSING, Outcome.IN_FLIGHT, Outcome.UNKNOWN))
    return set(event_ids).isdisjoint(str(row.id) for row in unresolved) and records.cover(event_ids)


def _read_waiting(pipeline: Pipeline, comparison: Comparison) -> PositionSet:
    """Return the rows waiting for the relay, or an empty set if it is not known to be the publisher."""
    if comparison.status.in_flight:
        with suppress(psycopg.errors.InsufficientPrivilege):
            if publisher.read_current(pipeline.conn, pipeline.definition) is publisher.Publisher.RELAY:
                return comparison.read_unarchived()
    return PositionSet()


def _explain_waiting(pipeline: Pipeline) -> str:
    conn, definition = pipeline.conn, pipeline.definition
    reasons = []
    if not publisher.relay_runs(conn, definition):
        reasons.append(f"No relay is running: start {outboxctl('relay')}")
    with suppress(psycopg.errors.InsufficientPrivilege):
        if blocked := dead_letters.count_blocked(conn, definition):
            reasons.append(f"Dead letters block {count(blocked, 'event')} until you retry or discard them")
    return ". ".join(reasons) or f"The relay is running: see its log and {outboxctl('status')}"


def _read_report(pipeline: Pipeline, comparison: Comparison) -> AuditReport:
    counts, waiting = comparison.status, _read_waiting(pipeline, comparison)
    in_flight = counts.in_flight - len(waiting)
    missing = comparison.numbers(Outcome.MISSING, Outcome.IN_FLIGHT) - waiting
    return AuditReport(
        written=comparison.written,
        delivered=counts.delivered,
        missing=counts.missing + in_flight,
        in_flight=in_flight,
        waiting=len(waiting),
        why_waiting=_explain_waiting(pipeline) if waiting else "",
        superseded=counts.superseded,
        unknown=counts.unknown,
        written_off=counts.written_off,
        duplicated=comparison.duplicated,
        missing_ids=delivery.first_ids(comparison.session().read_batches(missing), MAX_LISTED),
        unknown_ids=delivery.first_ids(comparison.rows(Outcome.UNKNOWN), MAX_LISTED),
        reasons=delivery.reasons(counts),
    )


def _remember(pipeline: Pipeline, comparison: Comparison, report: AuditReport, *, complete: bool) -> None:
    """Store the result in the checkpoint. If that is not possible, record any missing events as a gap.

    If the audit is `complete`, lost events that no longer have rows are also added to `report`. Only the
    checkpoint has a record of those events.
    """
    conn, definition = pipeline.conn, pipeline.definition
    with Reconciler(definition, lock_holder=conn.info.backend_pid) as reconciler:
        remembered = comparison.update_checkpoint(reconciler)
        rowless = reconciler.count_without_row(reconciler.read_losses(Outcome.MISSING)) if complete else 0
        unknown = reconciler.read_losses(Outcome.UNKNOWN) if complete else []

    for group in unknown:
        if group.reason is ReasonCode.TOPIC_DELETED_WITHOUT_ROWS:
            report.unknown += group.unlisted
            report.reasons += (
                f"{group.unlisted:,} unknown: {group.counted().why}. See {outboxctl('write-off')}",
            )
    if rowless:
        report.missing += rowless
        report.reasons += (
            f"{rowless:,} missing events cannot be recovered, because their outbox rows have been deleted. "
            f"See {outboxctl('write-off')}",
        )
    if comparison.status.missing and not remembered:
        gap = Gap(EVENTS_MISSING, f"an audit found {comparison.status.missing:,} events missing")
        event_ids = None
        if comparison.status.missing <= MAX_IDS_OF_GAP:
            event_ids = delivery.first_ids(comparison.rows(Outcome.MISSING), MAX_IDS_OF_GAP)
        gap_table.record(conn, definition.shards[0], gap, event_ids)


class _Records:
    """Collects the records that have no row, and forwards delivered events to `deliveries`.

    The constructor queries PostgreSQL, and may list Kafka's topics. With `all_topics`, or if a relay deletes
    published rows, topics that have no matching rows are read too.
    """

    def __init__(
        self,
        pipeline: Pipeline,
        shape: OutboxShape,
        deliveries: Deliveries | None,
        rowless: Spool,
        pruned: Spool,
        *,
        all_topics: bool,
    ) -> None:
        definition, names = pipeline.definition, relay_names(pipeline.definition)
        live = relay_objects.read(pipeline.conn, names)
        tables = [names.outbox, *([names.history] if live.history else [])]
        self.conn = pipeline.conn
        self.id_kind = shape.id_kind
        self.deliveries = deliveries
        self.rowless = rowless  # the ids of records without a row, except those in `pruned`
        self.pruned = pruned  # the ids of records without a row that are older than outbox.retention
        self.header_names = HeaderNames.of(render_for_oldest(definition), shape)

        kept_since = datetime.now(UTC) - definition.outbox.retention
        self.kept_since_ms = kept_since.timestamp() * 1000
        self.kept_since_text = time_text(kept_since).encode()

        self.lookups = [shape.statement("ids_find", table=names.qualified(table)) for table in tables]
        self.type_lookups = [
            shape.statement("ids_find_types", table=names.qualified(table)) for table in tables
        ]
        relay_deletes = live.settings and not (live.history and definition.keeps_history)
        self.rows_stay = not relay_deletes

        self.topics = frozenset[str]()  # to be read although no row is routed to them
        if (all_topics or not self.rows_stay) and not definition.kafka.only_aggregates:
            existing = preflight.list_existing_topics(open_administrator(definition.kafka), definition)
            self.topics = frozenset(existing) - internal_topics(definition)

    def note(self, records: RecordIds, with_row: list[int]) -> None:
        """Sort a batch of records into `rowless`, `pruned` and `deliveries`. May query the outbox.

        `with_row` holds the indexes of the records that the comparison has matched with a row.
        """

        def packed(index: int) -> bytes:
            id_bytes = outbox_shape.packed(self.id_kind, records.ids[index])
            assert id_bytes is not None  # `records` holds only valid ids
            return id_bytes

        def with_id(index: int) -> tuple[Message, bytes]:
            return records.messages[index], packed(index)

        unmatched = sorted(set(range(len(records.ids))).difference(with_row))
        if unmatched and self.rows_stay:
            # A row may be outside the range, or written since the comparison began.
            known = self._find_ids_with_rows([records.ids[index] for index in unmatched])
            if self.deliveries:
                others = [index for index in unmatched if packed(index) in known]
                self.deliveries.add_records(map(with_id, others), earlier=True)
            unmatched = [index for index in unmatched if packed(index) not in known]

        old = {index for index in unmatched if self.rows_stay and self._is_old(records, index)}
        self.pruned.add(map(packed, old))
        young = [index for index in unmatched if index not in old]
        self.rowless.add(map(packed, young))

        if self.deliveries:
            self.deliveries.add_records(map(with_id, (*unmatched, *with_row)))

    def note_expired(self, comparison: Comparison) -> None:
        """Add the delivered rows whose records have expired from Kafka to `deliveries`."""
        if not self.deliveries:
            return

        for rows in comparison.session().read_batches(comparison.delivered_earlier):
            types: dict[object, str | None] = {}
            for query in self.type_lookups:
                types.update(self.conn.execute(query, {"ids": [str(row.id) for row in rows]}).fetchall())

            events = []
            for row in rows:
                packed_id = outbox_shape.packed_value(self.id_kind, row.id)
                events.append(ExpiredEvent(str(row.id), packed_id, row.topic, types.get(row.id)))
            self.deliveries.add_expired(events)

    def cover(self, event_ids: list[str]) -> bool:
        """Return whether every given event has either an outbox row or a record that the audit has read."""
        texts = [event_id.encode() for event_id in event_ids]
        remaining = {outbox_shape.packed(self.id_kind, text) for text in texts}
        if None in remaining:
            return False

        remaining -= self._find_ids_with_rows(texts)
        if self.id_kind is not IdKind.NUMBER:  # a record with a serial id may be that of an earlier event
            for bucket in chain(self.rowless.buckets(), self.pruned.buckets()):
                remaining.difference_update(bucket)
        return not remaining

    def _is_old(self, records: RecordIds, index: int) -> bool:
        """Return whether a record's timestamp, or the time in its header, is beyond outbox.retention."""
        if records.times[index] < self.kept_since_ms:
            return True
        date = records.dates[index]
        return date is not None and outbox_shape.occurred_before(
            [date], self.header_names, self.kept_since_text
        )

    def count(self, report: AuditReport) -> None:
        """Add the counts of the records that have no outbox row to `report`.

        They are counted as pruned or unexpected. If a relay deletes published rows, they are counted as
        delivered instead.
        """
        distinct = sum(len(set(bucket)) for bucket in self.rowless.buckets())
        report.pruned = sum(len(set(bucket)) for bucket in self.pruned.buckets())
        report.duplicated += self.rowless.count - distinct + self.pruned.count - report.pruned
        if self.rows_stay:
            report.unexpected = distinct
        else:
            report.delivered += distinct

    def _find_ids_with_rows(self, texts: list[bytes]) -> set[bytes]:
        """Return the ids that have a row in the outbox or its history table, packed into 16 bytes."""
        encoding = self.conn.info.encoding
        ids = [text.decode(errors="replace").replace("\0", "?") for text in texts]
        # An id that the database's encoding cannot represent matches no row, and must not fail the query.
        asked = {"ids": [event_id.encode(encoding, "replace").decode(encoding) for event_id in ids]}
        rows = (row for query in self.lookups for row in self.conn.execute(query, asked))
        return {outbox_shape.packed_value(self.id_kind, event_id) for (event_id,) in rows}


def read_id_texts(conn: Connection, shape: OutboxShape, packed: Sequence[bytes]) -> list[str]:
    """Convert packed ids back to the id column's format. Text ids require a scan of the outbox."""
    known = outbox_shape.read_text_ids(conn, shape, packed) if shape.id_kind is IdKind.TEXT else {}
    return [outbox_shape.id_text(shape.id_kind, packed_id, known) for packed_id in packed]


def audit_confirms(
    pipeline: Pipeline,
    *,
    since: datetime | None,
    deliveries: Deliveries | None,
    types: Sequence[str],
    settle_seconds: float,
) -> AuditReport:
    """Audit a pipeline whose destination is not Kafka. Changes nothing.

    Only PostgreSQL is read, because reading a queue would consume its messages. A row that is still in the
    outbox, or is a dead letter, is treated as missing. While any event is missing, the check is repeated for
    up to `settle_seconds`.

    `types` lists the event types that the audited consumer handles. If it is empty, all types are included.

    Raises Failed if the relay is not set up. `deliveries` is filled from the relay's history table, so
    passing it raises UsageError if the relay keeps no history.
    """
    conn, definition = pipeline.conn, pipeline.definition
    names, shape = relay_names(definition), outbox_shape.read(conn, definition.outbox)
    live = relay_objects.read(conn, names)
    if not live.dead_letter:
        raise Failed(f"outbox {shape.table} is not set up for a relay", remedy=f"run {outboxctl('apply')}")
    if other := publisher.find_other_relay(conn, definition):
        raise Failed(
            other, where=f"table {shape.table}", remedy="run the audit with that relay's definition file"
        )
    if deliveries and not (live.history and definition.keeps_history):
        raise UsageError(
            "--inbox needs the published rows, but the relay deletes them", remedy=str(KEEP_HISTORY)
        )

    limits = _LIMITS.format(
        title=definition.destination.title, holder=destination_of(definition).names().holder
    )
    unpublished = [names.qualified(names.outbox), names.qualified(names.dead_letter)]
    tables = [*unpublished, names.qualified(names.history)] if live.history else unpublished
    with open_spool() as written, open_spool() as handled:
        spool.read_events(conn, shape, tables, since, (), written)
        if deliveries:
            spool.read_events(conn, shape, tables, since, types, handled)

        deadline = time.monotonic() + settle_seconds
        while True:
            report = AuditReport(limits=limits)
            with open_spool() as waiting:
                spool.read_events(conn, shape, unpublished, since, (), waiting)
                report.missing_ids = read_id_texts(conn, shape, _count_waiting(report, written, waiting))
                if not report.missing or time.monotonic() >= deadline:
                    report.in_flight = max(report.missing - dead_letters.count(conn, definition), 0)
                    if deliveries:
                        _pass_on_confirmed(deliveries, written, waiting, handled)
                    return report
            time.sleep(POLL_SECONDS)


def _count_waiting(report: AuditReport, written: Spool, waiting: Spool) -> list[bytes]:
    """Store the event counts in `report`, and return up to MAX_LISTED ids of events still `waiting`."""
    listed: list[bytes] = []
    for written_ids, waiting_ids in zip(
        map(set, written.buckets()), map(set, waiting.buckets()), strict=True
    ):
        report.written += len(written_ids)
        report.missing += len(written_ids & waiting_ids)
        listed += sorted(written_ids & waiting_ids)[: MAX_LISTED - len(listed)]
    report.delivered = report.written - report.missing
    return listed


def _pass_on_confirmed(deliveries: Deliveries, written: Spool, waiting: Spool, handled: Spool) -> None:
    buckets = (map(set, ids.buckets()) for ids in (written, waiting, handled))
    for written_ids, waiting_ids, handled_ids in zip(*buckets, strict=True):
        confirmed = written_ids - waiting_ids
        deliveries.add_confirmed(confirmed & handled_ids, handled=True)
        deliveries.add_confirmed(confirmed - handled_ids, handled=False)

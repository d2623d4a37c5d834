"""Audit a pipeline without Kafka using only PostgreSQL, because reading a queue would consume its messages.

The relay removes a row from the outbox once the broker has confirmed its message. So a row that is
still in the outbox, or is a dead letter, counts as a missing event. If the relay keeps published rows in a
history table, the audit can also check that a consumer's inbox contains their ids.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from datetime import datetime

from outbox_pipeline.errors import Failed, UsageError
from outbox_pipeline.handle import Pipeline
from outbox_pipeline.operations import spool
from outbox_pipeline.operations.audit import (
    MAX_LISTED,
    POLL_SECONDS,
    AuditReport,
    InboxTable,
    count_applied,
    id_texts,
)
from outbox_pipeline.operations.spool import Spool, temporary_spool
from outbox_pipeline.provision.tables import identifier
from outbox_pipeline.relay import relay_objects
from outbox_pipeline.servers import outbox_shape
from outbox_pipeline.servers.destination import destination_of
from outbox_pipeline.servers.relay_names import relay_names

_LIMITS = (
    "the audit does not read {title}'s {holder}s: an event counts as delivered once {title} has confirmed "
    "and routed it, and duplicates are not detected; rows that the relay has deleted are not counted"
)
_ARCHIVE = "run outboxctl relay --init --archive, then the relay with --mode archive"


def audit_confirms(
    pipeline: Pipeline,
    *,
    since: datetime | None,
    inbox: InboxTable | None,
    types: Sequence[str],
    settle_seconds: float,
) -> AuditReport:
    """Audit a pipeline without Kafka, and return the report. Changes nothing.

    `types` lists the event types that the consumer of `inbox` handles; empty means all.
    """
    conn, definition = pipeline.conn, pipeline.definition
    names, shape = relay_names(definition), outbox_shape.read(conn, definition.outbox)
    live = relay_objects.read(conn, names)
    if not live.dead_letter:
        raise Failed(f"outbox {shape.table} is not set up for a relay", remedy="run outboxctl apply")
    if inbox and not live.history:
        raise UsageError("--inbox needs the published rows, but the relay deletes them", remedy=_ARCHIVE)
    limits = _LIMITS.format(
        title=definition.destination.title, holder=destination_of(definition).names().holder
    )
    unpublished = [names.qualified(names.outbox), names.qualified(names.dead_letter)]
    tables = [*unpublished, names.qualified(names.history)] if live.history else unpublished
    with temporary_spool() as written, temporary_spool() as handled:
        spool.read_events(conn, shape, tables, since, (), written)
        if inbox:
            spool.read_events(conn, shape, tables, since, types, handled)
        deadline = time.monotonic() + settle_seconds
        while True:
            report = AuditReport(limits=limits)
            with temporary_spool() as waiting:
                spool.read_events(conn, shape, unpublished, since, (), waiting)
                report.missing_ids = id_texts(conn, shape, _count_waiting(report, written, waiting))
                if inbox:
                    count_applied(conn, shape, report, _applied(inbox, written, waiting, handled))
            if not report.exit_code or time.monotonic() >= deadline:
                return report
            time.sleep(POLL_SECONDS)


def _count_waiting(report: AuditReport, written: Spool, waiting: Spool) -> list[bytes]:
    listed: list[bytes] = []
    for rows, left in zip(map(set, written.buckets()), map(set, waiting.buckets()), strict=True):
        report.written += len(rows)
        report.missing += len(rows & left)
        listed += sorted(rows & left)[: MAX_LISTED - len(listed)]
    report.delivered = report.written - report.missing
    return listed


def _applied(
    inbox: InboxTable, written: Spool, waiting: Spool, handled: Spool
) -> Iterator[tuple[set[bytes], set[bytes]]]:
    """Yield pairs of sets: the delivered ids that are in the inbox, and those that are not."""
    with temporary_spool() as stored:
        spool.read_applied(inbox.conn, identifier(inbox.table), inbox.consumer, stored)
        buckets = (map(set, spool.buckets()) for spool in (written, waiting, handled, stored))
        for rows, left, wanted, claimed in zip(*buckets, strict=True):
            expected = (rows - left) & wanted
            yield expected & claimed, expected - claimed

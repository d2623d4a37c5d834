"""The relay's metrics for its backlog, reconciliation and pruning, and its findings. No I/O.

Unknown values are omitted instead of being reported as 0. One Prometheus may scrape both a relay and a watch,
so they share a metric's name only where the alert rules combine the values.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from outbox_connectors.shared.service.metrics import MetricReading
from outbox_pipeline.maintenance.relay_backlog import BacklogReading
from outbox_pipeline.reconciliation.status import Awaited, ReconciliationStatus
from outbox_pipeline.watch.rules import declared

STALE_SECONDS: Final = 300.0  # a comparison that is further behind is reported
SILENT_SECONDS: Final = 60.0  # a comparison that has given no result for this long is not current
STALLED_SECONDS: Final = 60.0  # a row that has waited this long explains why the comparison is behind
# The verdict that applies if a metric is not 0.
_VERDICTS: Final = {
    "events_missing": "events_missing",
    "events_unknown": "events_unknown",
    "waiting_dead_letters": "relay_dead_letters",
    "other_databases": "two_publishers",
}


@dataclass(frozen=True, slots=True)
class MaintenanceReport:
    """The latest report from the relay's maintenance process."""

    status: ReconciliationStatus | None = None  # None unless this relay is the one that compares
    compared_at: float | None = None  # by the monotonic clock; None if the last comparison failed
    pruning_failed: bool | None = None  # None until this relay has tried to prune
    failures: int = 0
    # When this relay started, or last saw another relay in charge. None once it has tried to compare.
    excused_at: float | None = None


def is_comparison_current(report: MaintenanceReport, backlog: BacklogReading | None, now: float) -> bool:
    """Return whether this relay would soon notice the loss of a published event."""
    status = report.status
    if status is None or report.compared_at is None or now - report.compared_at > SILENT_SECONDS:
        return False

    # An unpublished row holds back `compared_until`, but later rows are still compared.
    has_other_alert = backlog and (backlog.dead_letters or backlog.oldest_seconds > STALLED_SECONDS)
    if status.awaited is Awaited.PUBLISHER and has_other_alert:
        return True
    return status.at - (status.compared_until or 0.0) <= STALE_SECONDS


def readings(
    report: MaintenanceReport,
    backlog: BacklogReading | None,
    now: float,
    *,
    compares: bool,
    other_databases: int | None = None,
) -> Iterator[MetricReading]:
    """Yield the metrics. `compares` is false if the pipeline's events are never compared with Kafka."""
    values: dict[str, float] = {"maintenance_failures": report.failures}
    if backlog:
        values["oldest_waiting_seconds"] = round(backlog.oldest_seconds, 3)
        values["waiting_position"] = backlog.waiting_position
        values["waiting_dead_letters"] = backlog.dead_letters
    if other_databases is not None:
        values["other_databases"] = other_databases
    if compares:
        values["comparison_current"] = is_comparison_current(report, backlog, now)
    if report.pruning_failed is not None:
        values["pruning_failed"] = report.pruning_failed
    if status := report.status:
        values["events_missing"] = status.missing
        values["events_unknown"] = status.unknown
        values["compared_until_timestamp_seconds"] = 0 if status.unavailable else status.compared_until or 0

    for name, value in values.items():
        yield MetricReading(f"outbox_relay_{name}", value)

    problems = {key: values[name] for name, key in _VERDICTS.items() if name in values}
    is_excused = report.excused_at is not None and now - report.excused_at <= SILENT_SECONDS
    if compares and not is_excused:
        problems["reconciliation_stale"] = not values["comparison_current"]

    for key, is_present in problems.items():
        severity = declared()[key].severity.rank if is_present else 0
        yield MetricReading("outbox_finding", severity, {"key": key})

"""A relay that serves every metric that a relay has."""

from __future__ import annotations

from functools import partial

from outbox_pipeline.maintenance.relay_backlog import BacklogReading
from outbox_pipeline.maintenance.relay_metrics import MaintenanceReport, readings
from outbox_pipeline.reconciliation import ReconciliationStatus
from outbox_pipeline.relay.health import MonitoredRelay, WorkerReport


def monitored_relay() -> MonitoredRelay:
    report = MaintenanceReport(ReconciliationStatus(), pruning_failed=False)
    maintenance = partial(readings, report, BacklogReading(0, 0), 0, compares=True, other_databases=0)
    return MonitoredRelay("shop", 1, lambda: (WorkerReport(),), maintenance=maintenance)

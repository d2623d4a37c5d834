"""Thresholds at which the rules report a finding. With the defaults, a healthy pipeline has no findings."""

from __future__ import annotations

from dataclasses import dataclass

from outbox_connectors.definition import WatchSection
from outbox_pipeline.servers.postgres.catalog import PINNED_SECONDS

MIB = 1024 * 1024
USUAL_HEARTBEAT_SECONDS = 10.0


@dataclass(frozen=True, slots=True)
class Thresholds:
    """The thresholds used by the rules. Times are in seconds and sizes in bytes."""

    warn_left: float = 4 * 3600.0
    critical_left: float = 3600.0
    # For alerts, a forecast is trusted only up to this multiple of the history's length.
    sight: float = 20.0
    # How long delivery can stall before it is critical. A shorter stall may be just a restart.
    stalled_critical: float = 300.0
    # A healthy connector confirms after each offset flush: Connect's default is every 60 s.
    stuck: float = 90.0
    # How much longer than usual a heartbeat may take, because watch.heartbeat_interval is longer.
    heartbeat_pause: float = 0.0
    # A silent client is considered frozen after this time, or after half of wal_sender_timeout if that is
    # longer.
    frozen: float = 30.0
    # An idle server writes this much WAL by itself; a slot that is no further behind has caught up.
    quiet_bytes: int = 16 * MIB
    pinned: float = PINNED_SECONDS
    pinned_bytes: int = 64 * MIB
    idle: float = 300.0
    # If the last completed comparison is older than this, the verdict is `verifying`.
    comparison_current: float = 10.0
    reconciliation_stale: float = 300.0
    catalog_xmin_warn: int = 50_000_000
    catalog_xmin_critical: int = 200_000_000
    dead_rows: int = 10_000
    dead_ratio: float = 10.0
    vacuum_recent: float = 600.0
    vacuum_holder: float = 60.0
    unexplained_bytes: int = 1024 * MIB
    archive_stalled: float = 120.0  # the archiver tries again every minute
    # Without a limit, another slot that is not read is a fault once it keeps this much.
    other_slot_bytes: int = 64 * MIB
    group_lag: int = 1000
    group_lag_seconds: float = 300.0
    group_stopped: float = 120.0
    relay_unowned: float = 15.0  # workers take over free stripes within 2.5 s
    relay_behind: float = 60.0
    group_stuck: float = 40.0  # how long a group may commit nothing in a partition with unread records
    maintenance_overdue: float = 3 * 86_400.0  # a daily job may fail for a weekend
    # This many reconnections to the slot within ten minutes count as a restart loop. Planned work can cause
    # three, as when a worker is restarted for a new password and `apply` follows.
    flapping: int = 4


def thresholds_of(watch: WatchSection, interval_seconds: float = 0.0) -> Thresholds:
    """Return the thresholds for the definition's `watch` section and the sampling interval."""
    default = Thresholds()
    heartbeat_seconds = watch.heartbeat_interval.total_seconds() if watch.heartbeat_interval else 0.0
    return Thresholds(
        heartbeat_pause=max(0.0, heartbeat_seconds - USUAL_HEARTBEAT_SECONDS),
        comparison_current=default.comparison_current + 2 * interval_seconds,
        reconciliation_stale=default.reconciliation_stale + 2 * interval_seconds,
        warn_left=watch.warn_left.total_seconds(),
        critical_left=watch.critical_left.total_seconds(),
    )

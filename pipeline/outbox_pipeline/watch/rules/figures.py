"""Format the labelled measurements that are shown below a finding's cause.

Rates and forecasts include the period over which they were measured. A value that could not be read is shown
as unknown.
"""

from __future__ import annotations

from outbox_connectors.findings import Detail
from outbox_connectors.shared.text.formatting import duration, number, size, span
from outbox_pipeline.watch.estimates.facts import Facts
from outbox_pipeline.watch.estimates.forecast import Rates
from outbox_pipeline.watch.estimates.pins import nearest
from outbox_pipeline.watch.sources.sample import DiskSample, PostgresSample
from outbox_pipeline.watch.verdict import BRIEF_SECONDS, End, SecondsLeft

FAR_SECONDS = 90 * 86_400.0  # a loss that is further away is not forecast
TOTAL_SECONDS = 3600.0  # with this much history, the total WAL is shown as well as the current rate
TIME_LEFT = "time left"
WAL_LABELS = (TIME_LEFT, "WAL kept", "limit", "growth")  # those of `wal_figures`
DISK_SIZE_HINT = "pass --disk-size SIZE (or set watch.disk.size) to estimate the time until the disk is full"
_NO_DISK_SIZE = "unknown (pass --disk-size SIZE or set watch.disk.size to get an estimate)"


def wal_figures(facts: Facts) -> tuple[Detail, ...]:
    """Return the measurements of the slot: time left, retained WAL, WAL limit and WAL growth.

    The result is empty if the slot was not sampled, is missing or lost, or is a standby's copy.
    """
    if facts.postgres is None or facts.retained is None:
        return ()

    kept = size(facts.retained)
    if facts.unconfirmed:
        kept += f" ({size(facts.unconfirmed)} not yet confirmed by the slot's reader)"
    return (
        Detail(TIME_LEFT, _time_left(facts, facts.postgres)),
        Detail("WAL kept", kept),
        wal_limit(facts.postgres, facts.sample.disk),
        growth(facts.wal_rates),
    )


def disk_figures(facts: Facts, postgres: PostgresSample) -> tuple[Detail, ...]:
    """Return the measurements of the disk: time left, size of pg_wal and WAL growth.

    These are shown when something other than our slot is retaining the WAL.
    """
    left = _NO_DISK_SIZE
    if facts.disk_forecast is not None:
        left = time_left_text(facts.disk_forecast)
    elif facts.sample.disk.free_bytes is not None:  # a relay has no slot, and so no forecast
        left = f"unknown, with {size(facts.sample.disk.free_bytes)} free on the disk"

    wal_dir_bytes = postgres.server.wal_dir_bytes
    in_all = "unknown" if wal_dir_bytes is None else size(wal_dir_bytes)
    if wal_dir_bytes is None and not postgres.server.monitor:
        in_all += " (requires the pg_monitor role)"
    return Detail(TIME_LEFT, left), Detail("pg_wal", in_all), growth(facts.wal_rates)


def _time_left(facts: Facts, postgres: PostgresSample) -> str:
    """Format the forecast for our slot. If WAL is not piling up, assume that the slot stops advancing now."""
    if facts.left is not None:
        return time_left_text(facts.left)
    if (reserve := nearest(facts.reserve)) is not None:
        condition = "" if reserve.is_premature else "if the slot stops advancing, "
        return condition + time_left_text(reserve)
    return _NO_DISK_SIZE if postgres.server.settings.slot_cap_bytes is None else "unknown"


def time_left_text(left: SecondsLeft) -> str:
    """Format a forecast: `42 min to 48 min until the disk is full (from 2 min of history)`."""
    if left.is_premature:
        return "not known yet (a forecast needs a minute of history; try again later)"
    if left.soonest is None or left.soonest > FAR_SECONDS:
        return f"no limit in sight ({basis(left)})"

    end = "the slot is invalidated" if left.end is End.INVALIDATION else "the disk is full"
    return f"{span(left.earliest, left.expected)} until {end} ({basis(left)})"


def basis(left: SecondsLeft) -> str:
    """Describe the basis of a forecast, such as `from 3 h of history`."""
    if left.by_timeout:
        return "by idle_replication_slot_timeout"
    if left.used_seconds is not None and left.used_seconds < left.history_seconds * 0.9:
        return f"from the last {duration(left.used_seconds)} of history"
    return f"from {_period(left.history_seconds)} of history"


def wal_limit(postgres: PostgresSample, disk: DiskSample) -> Detail:
    """Describe the limits on a slot's WAL: max_slot_wal_keep_size and the free disk space."""
    cap = postgres.server.settings.slot_cap_bytes
    text = "none (max_slot_wal_keep_size is -1)" if cap is None else f"{size(cap)} (max_slot_wal_keep_size)"
    if disk.free_bytes is not None:
        text += f", with {size(disk.free_bytes)} free on the disk"
    elif cap is not None:
        text += ", unless the disk fills up first (see --disk-size)"
    if spilled := postgres.server.spill_file_bytes:
        text += f"; the slots' spill files in pg_replslot take {size(spilled)}"
    return Detail("limit", text)


def growth(rates: Rates) -> Detail:
    """Describe the server's WAL rate, and the total written if there is at least an hour of history."""
    if rates.rate is None or rates.rate_seconds is None:
        return Detail("growth", "unknown until there is a second sample")

    text = f"{size(rates.rate)}/s {measured(rates.rate_seconds)}"
    observed_seconds = sum(bucket.seconds for bucket in rates.buckets)
    if observed_seconds >= TOTAL_SECONDS:
        written = sum(bucket.bytes for bucket in rates.buckets)
        text += f", and {size(written)} in {duration(observed_seconds)} of history"
    return Detail("growth", text)


def insert_rate(facts: Facts, unit: str) -> str:
    """Format the rate at which rows are written, such as `41 rows/s over 30 s` if `unit` is "rows"."""
    if facts.insert_rate is None:
        return "rate unknown"
    return f"{number(facts.insert_rate)} {unit}/s over {_exact(facts.rate_seconds)}"


def measured(seconds: float) -> str:
    """Format the period over which a rate was measured, such as `(measured over 2 min)`."""
    return f"(measured over {_period(seconds)})"


def _period(seconds: float) -> str:
    return f"only {_exact(seconds)}" if seconds < BRIEF_SECONDS else duration(seconds)


def _exact(seconds: float) -> str:
    """Format a duration without rounding a fraction of a second to 0."""
    return f"{seconds:.1f} s" if seconds < 1 else duration(seconds)

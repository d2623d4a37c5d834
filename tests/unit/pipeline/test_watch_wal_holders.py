"""A pin is named while there is time, however young it is; and the time left alone is never passed over."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import pytest

from outbox_connectors.findings import Severity
from outbox_pipeline.servers.postgres.catalog import OpenTransaction, Slot
from outbox_pipeline.watch.assessment import Assessor
from outbox_pipeline.watch.estimates.pins import stalled_limit, usual_step
from outbox_pipeline.watch.past.history import History, remember
from outbox_pipeline.watch.sources.sample import DiskSample, Sample
from outbox_pipeline.watch.thresholds import Thresholds
from outbox_pipeline.watch.verdict import End, SecondsLeft, Verdict
from support.watch_samples import (
    HEALTHY,
    MIB,
    SLOT,
    WAL,
    WRITER,
    later,
    outranked,
    postgres_of,
    with_connect,
    with_outbox,
    with_postgres,
    with_settings,
    with_slot,
)

STEP = 2.0
QUIET = 240.0  # seconds before the pin


def looks(
    rate: float, cap: int, holder: OpenTransaction | None, *, confirms: bool = True
) -> Iterator[Sample]:
    """Write `rate` MiB/s; restart_lsn moves each 15 s until QUIET, and never after it."""
    second = -QUIET
    while True:
        written = round((second + QUIET) * rate * MIB)
        moved = round((min(second, 0.0) // 15 * 15 + QUIET) * rate * MIB)
        sample = with_outbox(later(HEALTHY, second, wal=written), inserted=5000 + round(second + QUIET))
        sample = with_settings(sample, slot_cap_bytes=cap)
        restart = WAL + max(0, moved) - 2000
        confirmed = WAL + (written if confirms or second < 0 else round(QUIET * rate * MIB))
        sample = with_connect(sample, offset_lsn=confirmed)
        safe = restart + cap + 16 * MIB - WAL - written
        sample = with_slot(sample, restart_lsn=restart, confirmed_lsn=confirmed, safe_wal_bytes=safe)
        if holder is not None and second >= 0:
            sample = with_postgres(sample, transactions=(replace(holder, seconds=second),))
        yield sample
        second += STEP


def alarm(samples: Iterator[Sample], keys: set[str]) -> tuple[float, Verdict, float]:
    """Look on until a critical verdict: when, which, and how much time had been left at the pin."""
    history, at_pin = History(), 0.0
    for sample in samples:
        answer = Assessor(Thresholds(), history).step(sample).verdict
        history = remember(history, sample)
        second = sample.at - HEALTHY.at
        safe = postgres_of(sample).slots[0].safe_wal_bytes or 0
        if second <= 0:
            assert answer.severity is Severity.OK, (second, answer.cause)
            at_pin = float(safe)
        elif answer.severity is Severity.CRITICAL:
            assert answer.key in keys, answer.cause
            return second, answer, at_pin
        assert safe > 0, "the cap was passed without an alarm"
    raise AssertionError


@pytest.mark.parametrize("holder", [WRITER, replace(WRITER, gid="order-17", pid=None)])
@pytest.mark.parametrize(
    ("rate", "cap"), [(2.0, 300 * MIB), (2.0, 1024 * MIB), (2.0, 64 * MIB), (20.0, 900 * MIB)]
)
def test_a_transaction_pinning_the_slot_is_reported_long_before_slot_invalidation(
    rate: float, cap: int, holder: OpenTransaction
) -> None:
    second, answer, safe = alarm(looks(rate, cap, holder), {"pinned_by_transaction"})
    print(f"named after {second:.0f} of {safe / rate / MIB:.0f} s: {answer.cause}")
    assert second <= safe / rate / MIB / 2
    assert str(holder.gid or holder.pid) in answer.cause
    assert str(holder.gid or holder.pid) in str(answer.next_step)
    assert answer.seconds_left is not None
    assert "time_running_out" not in outranked(answer)


@pytest.mark.parametrize(
    ("confirms", "words", "step"),
    [
        (True, "No cause was found", "outboxctl slots"),
        (False, "has not confirmed", "outboxctl connectors status"),
    ],
)
def test_approaching_slot_invalidation_is_critical_even_without_a_known_cause(
    confirms: bool, words: str, step: str
) -> None:
    samples = looks(2.0, 300 * MIB, None, confirms=confirms)
    second, answer, safe = alarm(samples, {"time_running_out"})
    assert second <= safe / 2 / MIB / 2
    assert words in answer.cause
    assert str(answer.next_step).startswith(step)


def test_an_open_transaction_is_not_reported_while_the_wal_limit_is_far_away() -> None:
    samples = list(zip(range(300), looks(0.01, 10_240 * MIB, WRITER), strict=False))
    history = History()
    for _, sample in samples:
        answer = Assessor(Thresholds(), history).step(sample).verdict
        history = remember(history, sample)
        assert answer.severity is Severity.OK


def test_short_transactions_are_not_reported_as_pinning_the_slot() -> None:
    """There is always an open writer on a busy server; each of them is young."""
    history = History()
    for sample in (s for _, s in zip(range(118), looks(2.0, 300 * MIB, None), strict=False)):
        busy = with_postgres(sample, transactions=(replace(WRITER, seconds=2.0),))
        answer = Assessor(Thresholds(), history).step(busy).verdict
        history = remember(history, busy)
        assert answer.severity is Severity.OK, answer.cause


def left(earliest: float) -> SecondsLeft:
    return SecondsLeft(End.INVALIDATION, earliest, earliest, 600.0)


def test_the_time_before_a_slot_counts_as_stalled_depends_on_how_often_it_advances() -> None:
    history = History()
    for second in range(0, 300, 10):
        moved = later(HEALTHY, second, wal=second * MIB)
        history = remember(history, with_slot(moved, restart_lsn=WAL + second // 60 * 60 * MIB))
    points = history.points
    assert usual_step(points) == pytest.approx(60)
    assert stalled_limit(points, 20.0, left(10_000.0)) == pytest.approx(75)
    assert stalled_limit(points, 20.0, left(80.0)) == pytest.approx(50)
    assert stalled_limit(points, 20.0, None) == pytest.approx(75)


# --- slots of others ---------------------------------------------------------------------------

OTHER = replace(
    SLOT,
    name="reports",
    kind="physical",
    plugin=None,
    database=None,
    sender=None,
    restart_lsn=WAL - 5000 * MIB,
    confirmed_lsn=None,
)


def filling(slot: Slot = OTHER, free: int = 2000 * MIB) -> Verdict:
    history = History()
    sample = HEALTHY
    for second in range(0, 121, 10):
        moved = later(HEALTHY, second, wal=second * MIB)
        moved = with_slot(moved, restart_lsn=WAL + second * MIB - 2000, confirmed_lsn=WAL + second * MIB)
        moved = with_connect(moved, offset_lsn=WAL + second * MIB)
        slots = (*postgres_of(moved).slots, slot)
        sample = replace(with_postgres(moved, slots=slots), disk=DiskSample(free - second * MIB))
        answer = Assessor(Thresholds(), history).step(sample).verdict
        history = remember(history, sample)
    return answer


def test_another_slot_that_fills_the_disk_is_reported_as_critical() -> None:
    answer = filling()
    assert (answer.key, answer.severity) == ("wal_kept_by_other_slot", Severity.CRITICAL)
    assert "slot reports" in answer.cause
    assert "slot_name = " in str(answer.next_step)
    assert "drop_replication_slot" not in str(answer.next_step)


def test_another_slot_is_not_reported_while_there_is_enough_disk_space() -> None:
    assert filling(free=10**14).severity is Severity.OK


def test_another_slot_is_not_blamed_if_it_lags_no_more_than_the_pipeline_slot() -> None:
    assert filling(replace(OTHER, restart_lsn=WAL + 119 * MIB)).severity is Severity.OK

"""Verdicts on what flows and what stands still: frozen, looping, not acking, idle."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from outbox_connectors.findings import Severity
from outbox_pipeline.watch.assessment import Assessor
from outbox_pipeline.watch.sources.sample import ConnectSample, Sample, TaskSample
from outbox_pipeline.watch.thresholds import Thresholds
from support.watch_samples import (
    CONNECT_GONE,
    HEALTHY,
    KAFKA_GONE,
    MIB,
    NOW,
    WAL,
    down,
    growing,
    later,
    outranked,
    verdict,
    with_connect,
    with_group,
    with_outbox,
    with_postgres,
    with_sender,
    with_server,
    with_settings,
    with_slot,
)

# --- too large ----------------------------------------------------------------------------------


def test_recover_is_suggested_when_a_task_fails_on_an_oversized_record() -> None:
    trace = (
        "RecordTooLargeException: The message is 1600123 bytes when serialized which is larger than 1048576"
    )
    assert isinstance(HEALTHY.connect, ConnectSample)
    failed = replace(HEALTHY.connect, tasks=(TaskSample(0, "FAILED", trace),))
    answer = verdict(replace(HEALTHY, connect=failed))
    assert (answer.key, answer.severity) == ("task_failed", Severity.CRITICAL)
    assert str(answer.next_step).startswith("outboxctl recover")
    assert "fails at every start because a logical message or a row is too large" in answer.cause


def test_out_of_memory_failure_lists_both_possible_causes_with_their_fixes() -> None:
    assert isinstance(HEALTHY.connect, ConnectSample)
    task = TaskSample(0, "FAILED", "java.lang.OutOfMemoryError: Java heap space")
    answer = verdict(replace(HEALTHY, connect=replace(HEALTHY.connect, tasks=(task,))))
    assert (answer.key, answer.severity) == ("task_failed", Severity.CRITICAL)
    assert "Either its heap is too small for the load, or one row" in answer.cause
    assert "fails at every start" not in answer.cause
    assert " HEAP_OPTS" in str(answer.next_step.advice)
    assert "outboxctl recover" in str(answer.next_step.advice)


# --- frozen, looping, not acking ---------------------------------------------------------------


def test_a_connector_that_stops_replying_to_postgres_is_reported_as_frozen() -> None:
    frozen = [
        with_outbox(later(HEALTHY, s, wal=s * MIB, reply=False), inserted=5000 + s) for s in range(0, 45, 5)
    ]
    answer = verdict(*(with_connect(s, offset_lsn=WAL - 1000) for s in frozen))
    assert (answer.key, answer.severity) == ("connector_frozen", Severity.WARNING)
    assert "kafka_not_acking" not in outranked(answer)


def silent_since(seconds: float, sample: Sample = HEALTHY) -> list[Sample]:
    """The samples of one `status`, which waits for an update that is due."""
    return [later(with_sender(sample, reply_at=NOW - seconds), s, reply=False) for s in range(0, 13, 2)]


def test_a_frozen_connector_takes_priority_over_an_unreachable_connect_api() -> None:
    answer = verdict(*silent_since(45, replace(HEALTHY, connect=CONNECT_GONE)))
    assert answer.key == "connector_frozen"
    assert "connect_unreachable" in outranked(answer)


READER_CLOCKS: dict[str, Callable[[float], float]] = {
    "right": lambda second: NOW + second,
    "a little behind": lambda second: NOW + second - 45,
    "far behind": lambda second: NOW + second - 5000,
    "ahead": lambda second: NOW + second + 500,
    "set back": lambda second: NOW + second - (3600 if second >= 60 else 0),
    "pgjdbc up to 42.7.7": lambda second: 945_738_115.2 + second / 1000,
}


@pytest.mark.parametrize("clock", READER_CLOCKS)
@pytest.mark.parametrize("server_jump", [0, -3600, 9 * 86_400])
@pytest.mark.parametrize("timeout", [0.0, 60.0])
def test_frozen_connector_detection_is_not_affected_by_clock_skew(
    clock: str, server_jump: int, timeout: float
) -> None:
    last_update = 120
    assessor, start = Assessor(Thresholds()), with_settings(HEALTHY, wal_sender_timeout=timeout)
    for second in range(0, 160, 2):
        updated = min(second // 10 * 10, last_update)
        sample = with_sender(later(start, second), reply_at=READER_CLOCKS[clock](updated))
        sample = with_server(sample, clock=NOW + second + (server_jump if second >= 44 else 0))
        codes = {finding.code for finding in assessor.step(sample).verdict.all_findings}
        assert ("connector_frozen" in codes) == (second > last_update + 30), second


def test_one_old_replication_reply_time_does_not_make_status_report_a_frozen_connector() -> None:
    answer = verdict(with_sender(HEALTHY, reply_at=NOW - 45))
    assert answer.key == "healthy"
    assert "its clock is behind" in answer.notes[0]
    # An age that wal_sender_timeout would not have allowed can only be the clocks.
    assert verdict(*silent_since(500)).key == "healthy"


def test_frozen_connector_threshold_grows_with_wal_sender_timeout() -> None:
    slow = with_settings(HEALTHY, wal_sender_timeout=300.0)
    assert verdict(*silent_since(100, slow)).key == "healthy"
    assert verdict(*silent_since(200, slow)).key == "connector_frozen"


def test_watch_reports_a_transaction_that_postgres_decodes_again_after_every_reconnect() -> None:
    rounds = [
        with_sender(with_slot(later(HEALTHY, 20 * n), spill_bytes=n * 50 * MIB), pid=100 + n)
        for n in range(4)
    ]
    answer = verdict(*rounds)
    assert answer.key == "decode_loop"
    assert "150 MB" in answer.cause


def test_watch_reports_endlessly_repeated_wal_decoding_rather_than_the_down_connector() -> None:
    rounds = [with_slot(down(later(HEALTHY, 20 * n)), spill_bytes=n * 50 * MIB) for n in range(4)]
    answer = verdict(*rounds)
    assert answer.key == "decode_loop"
    assert "connector_down" in outranked(answer)


def test_watch_stays_healthy_when_wal_decoding_spills_to_disk_without_reconnects() -> None:
    spills = [with_slot(later(HEALTHY, 20 * n), spill_bytes=n * 50 * MIB) for n in range(4)]
    assert verdict(*spills).key == "healthy"


def killed(every: int, times: int, lasts: int, until: int) -> list[Sample]:
    """Sessions that are ended `every` so many seconds after `lasts` seconds; the last one stays."""
    steps = []
    for second in range(0, until, 5):
        number = min(second // every, times)
        step = with_slot(later(HEALTHY, second, wal=second * 1000), confirmed_lsn=WAL + second * 1000)
        step = with_connect(step, offset_lsn=WAL + second * 1000)
        up = second % every < lasts or number == times
        pid = 100 + number
        steps.append(with_sender(step, pid=pid) if up else down(step))
    return steps


@pytest.mark.parametrize("last", [145, 150, 155, 160, 165, 170])
def test_a_connector_that_is_killed_repeatedly_is_reported_as_flapping(last: int) -> None:
    answer = verdict(*killed(30, 100, 15, last))
    assert (answer.key, answer.severity) == ("connector_flapping", Severity.WARNING)
    assert "4 times" in answer.cause or "5 times" in answer.cause


def test_reconnects_from_an_earlier_incident_are_not_counted_as_flapping() -> None:
    assert verdict(*killed(30, 5, 15, 600)).key == "healthy"
    assert verdict(*killed(30, 5, 15, 1500), down(later(HEALTHY, 1505, wal=1500 * 1000))).key == (
        "connector_down"
    )


def test_a_few_connector_restarts_are_not_reported_as_flapping() -> None:
    assert verdict(*killed(60, 2, 30, 130)).key == "healthy"
    assert verdict(*killed(30, 3, 15, 100)).key == "healthy"


def test_rows_that_stay_unconfirmed_are_reported_as_stalled_delivery() -> None:
    answer = verdict(*growing(100, flush_lag=100.0, reply_at=None))
    assert (answer.key, answer.severity) == ("kafka_not_acking", Severity.WARNING)
    assert "rows were written" in answer.cause


def test_stalled_delivery_becomes_critical_after_five_minutes() -> None:
    assert verdict(*growing(330)).severity is Severity.CRITICAL


def test_a_short_confirmation_delay_is_not_reported_as_stalled_delivery() -> None:
    assert verdict(*growing(60)).key != "kafka_not_acking"


def test_unreachable_kafka_is_given_as_the_cause_of_stalled_delivery() -> None:
    answer = verdict(*(replace(s, kafka=KAFKA_GONE) for s in growing(180)))
    assert (answer.key, answer.severity) == ("kafka_not_acking", Severity.WARNING)
    assert "connection refused" in answer.cause
    assert "kafka_unreachable" in outranked(answer)


def test_kafka_unreachable_only_from_the_watch_is_not_reported_as_stalled_delivery() -> None:
    flowing = [with_slot(s, confirmed_lsn=WAL + n * MIB * 10 - 1000) for n, s in enumerate(growing(40))]
    answer = verdict(*(replace(with_connect(s, offset_lsn=None), kafka=KAFKA_GONE) for s in flowing))
    assert answer.key == "kafka_unreachable"


def test_an_unreachable_kafka_is_reported_even_when_no_events_are_waiting() -> None:
    answer = verdict(replace(HEALTHY, kafka=KAFKA_GONE))
    assert (answer.key, answer.severity) == ("kafka_unreachable", Severity.WARNING)


def test_unconfirmed_heartbeats_are_reported_as_stalled_delivery() -> None:
    answer = verdict(*(with_postgres(s, heartbeat_senders=1) for s in growing(100, rows=0)))
    assert answer.key == "kafka_not_acking"


def test_an_advancing_stored_offset_is_not_reported_as_stalled_delivery() -> None:
    # Debezium confirms to the slot with the next record only; the stored offset is the better witness.
    steps = growing(200)
    moved = [with_connect(s, offset_lsn=WAL - 1000 + 20_000 * n) for n, s in enumerate(steps)]
    assert verdict(*moved).key != "kafka_not_acking"


def test_a_stored_offset_that_stops_advancing_is_reported_as_stalled_delivery() -> None:
    steps = growing(200)
    once = [with_connect(s, offset_lsn=WAL - 1000 + (20_000 if n > 1 else 0)) for n, s in enumerate(steps)]
    assert verdict(*once).key == "kafka_not_acking"


def test_first_row_after_a_long_idle_period_is_not_reported_as_delayed() -> None:
    quiet = [later(HEALTHY, second) for second in range(0, 700, 10)]
    row = with_outbox(later(HEALTHY, 705, wal=400), inserted=5001)
    assert verdict(*quiet, row).key == "healthy"


def test_watch_reports_no_delay_for_a_delivered_row_that_postgres_statistics_count_late() -> None:
    """Statistics come up to a second late: the position has already moved past the row."""
    before = with_slot(HEALTHY, confirmed_lsn=WAL - 5000, restart_lsn=WAL - 6000)
    counted = [with_outbox(later(HEALTHY, s, wal=s), inserted=5001) for s in range(6, 200, 5)]
    assert verdict(before, later(HEALTHY, 5), *counted).key == "healthy"


def quiet_but_for(rows: Callable[[int], dict[str, int]], *, lag: float | None = None) -> list[Sample]:
    """Five minutes in which the slot stands. `rows` gives the statistics of the outbox at each second."""
    steps = [(second, later(HEALTHY, second, wal=second)) for second in range(0, 300, 2)]
    return [
        with_sender(with_outbox(step, **rows(second)), flush_lag=lag and lag + second)
        for second, step in steps
    ]


def verdicts_of(samples: list[Sample]) -> list[str]:
    assessor = Assessor(Thresholds())
    return [assessor.step(sample).verdict.key for sample in samples]


def test_rows_that_appear_in_statistics_ten_seconds_late_are_not_reported_as_delayed() -> None:
    assert set(verdicts_of(quiet_but_for(lambda second: {"inserted": 5000 + (second >= 10)}))) == {"healthy"}


def test_watch_does_not_count_a_rolled_back_row_as_waiting_for_delivery() -> None:
    def statistics(second: int) -> dict[str, int]:
        return {"inserted": 5000 + (second >= 40) + (second >= 200), "rolled_back": second >= 40}

    assert verdicts_of(quiet_but_for(statistics)).index("kafka_not_acking") * 2 == 200 + Thresholds().stuck


def test_high_flush_lag_after_an_idle_period_does_not_cause_a_false_stall_warning() -> None:
    steps = quiet_but_for(lambda second: {"inserted": 5000 + (second >= 100)}, lag=600.0)
    stored = [with_connect(step, offset_lsn=WAL) if step.at >= NOW + 160 else step for step in steps]
    assert set(verdicts_of(stored)) == {"healthy"}
    first, second = growing(10, flush_lag=600.0)
    assert verdict(first, with_group(second, end=5010)).key != "kafka_not_acking"


def test_a_high_flush_lag_reveals_stalled_delivery_without_long_history() -> None:
    first, second = growing(10, flush_lag=150.0)
    assert verdict(first, second).key == "kafka_not_acking"


def test_a_high_flush_lag_is_ignored_if_the_slot_has_just_advanced() -> None:
    """PostgreSQL interpolates the lag of the first position after a silence from before it."""
    before = with_slot(later(HEALTHY, -5), confirmed_lsn=WAL - 5000, restart_lsn=WAL - 6000)
    first, second = growing(10, flush_lag=150.0)
    assert verdict(before, first, second).key != "kafka_not_acking"


def test_a_connector_that_just_reconnected_is_not_reported_as_stalled() -> None:
    gone = [with_outbox(down(later(HEALTHY, s, wal=s * 100)), inserted=5000 + s) for s in range(0, 200, 10)]
    back = [with_outbox(later(HEALTHY, s, wal=s * 100), inserted=5000 + s) for s in range(200, 230, 10)]
    assert verdict(*gone, *back).key != "kafka_not_acking"


def test_a_kafka_outage_is_reported_ahead_of_the_connect_failures_it_causes() -> None:
    """A worker keeps its state in Kafka: without it, REST hangs and the task ends (seen on 4.3.1)."""
    answer = verdict(replace(down(), connect=CONNECT_GONE, kafka=KAFKA_GONE))
    assert answer.key == "kafka_unreachable"
    assert outranked(answer) == {"connect_unreachable", "connector_down"}


def test_heartbeats_that_just_resumed_are_not_reported_as_delayed() -> None:
    before = [later(HEALTHY, s, wal=s) for s in (0, 5)]
    now = [with_postgres(later(HEALTHY, s, wal=s), heartbeat_senders=1) for s in (200, 202, 204)]
    assert verdict(*before, *now).key == "healthy"


# --- idle and stuck look alike -----------------------------------------------------------------


def test_wal_growth_with_an_idle_outbox_is_reported_as_a_missing_heartbeat() -> None:
    answer = verdict(*growing(100, rows=0, flush_lag=100.0))
    assert (answer.key, answer.severity) == ("heartbeat_missing", Severity.WARNING)
    assert "outboxctl watch" in answer.cause + str(answer.next_step)


def test_a_connector_that_just_reconnected_is_reported_as_catching_up() -> None:
    *away, back = growing(100, rows=0, flush_lag=100.0)
    assert verdict(*map(down, away), back).key == "catching_up"


def test_wal_from_another_database_triggers_the_missing_heartbeat_warning_sooner() -> None:
    # Nothing is sent, so there is no lag and no transaction is counted.
    answer = verdict(*growing(40, rows=0, flush_lag=None))
    assert answer.key == "heartbeat_missing"


def test_minor_wal_growth_on_an_idle_server_is_not_reported_as_a_missing_heartbeat() -> None:
    steps = [later(HEALTHY, second, wal=second * 100) for second in range(0, 200, 20)]
    assert verdict(*steps).key == "healthy"


def test_an_advancing_slot_is_not_reported_as_a_missing_heartbeat() -> None:
    steps = [with_slot(s, confirmed_lsn=WAL + n * 1000) for n, s in enumerate(growing(100, rows=0))]
    assert verdict(*(with_connect(s, offset_lsn=None) for s in steps)).key != "heartbeat_missing"

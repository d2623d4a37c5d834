"""How the relay decides how long rows have waited, and whether its comparison works."""

from __future__ import annotations

import pytest

from outbox_pipeline.maintenance.relay_backlog import BacklogReading, WaitTimer
from outbox_pipeline.maintenance.relay_metrics import MaintenanceReport, is_comparison_current, readings
from outbox_pipeline.reconciliation.status import Awaited, ReconciliationStatus

EMPTY, STALLED, BLOCKED = BacklogReading(0, 0), BacklogReading(90, 0), BacklogReading(0, 1)


@pytest.mark.parametrize(
    ("readings", "waits"),
    [
        pytest.param([(1, 5), (6, 9), (20, 20)], [0, 0, 0], id="busy"),
        pytest.param([(1, 5), (1, 5), (1, 9), (None, None)], [0, 1, 2, 0], id="stalled"),
        pytest.param([(1, 10), (3, 20), (10, 30), (11, 40)], [0, 1, 2, 2], id="too slow"),
        pytest.param([(1, 1), (None, None), (1, 1)], [0, 0, 0], id="a retried dead letter"),
        pytest.param([(5, 9), (5, 9), (1, 9)], [0, 1, 2], id="a retry during a stall"),
    ],
)
def test_relay_measures_how_long_the_oldest_pending_outbox_row_has_waited(
    readings: list[tuple[int | None, int | None]], waits: list[float]
) -> None:
    timer = WaitTimer()
    assert [timer.measure(lowest, highest, now) for now, (lowest, highest) in enumerate(readings)] == waits


@pytest.mark.parametrize(
    ("compared_until", "awaited", "backlog", "is_current"),
    [
        (990, Awaited.OPEN_TRANSACTION, EMPTY, True),
        (600, Awaited.OPEN_TRANSACTION, BLOCKED, False),
        (None, Awaited.CATCHING_UP, EMPTY, False),
        (600, Awaited.PUBLISHER, BLOCKED, True),
        (600, Awaited.PUBLISHER, STALLED, True),
        (600, Awaited.PUBLISHER, EMPTY, False),
        (600, Awaited.PUBLISHER, None, False),
    ],
)
def test_relay_reports_an_overdue_delivery_check_unless_its_backlog_explains_the_delay(
    compared_until: float | None, awaited: Awaited, backlog: BacklogReading | None, is_current: bool
) -> None:
    status = ReconciliationStatus(at=1000, compared_until=compared_until, awaited=awaited)
    assert is_comparison_current(MaintenanceReport(status, compared_at=0), backlog, 10) is is_current


@pytest.mark.parametrize("compared_at", [None, 0])
def test_a_failed_or_hanging_reconciliation_is_reported_as_stale(compared_at: float | None) -> None:
    status = ReconciliationStatus(at=1000, compared_until=1000)
    assert not is_comparison_current(MaintenanceReport(status, compared_at), EMPTY, 100)


@pytest.mark.parametrize(("excused_at", "stale"), [(None, [1]), (100.0, [1]), (190.0, [])])
def test_a_starting_or_standby_relay_does_not_report_stale_reconciliation(
    excused_at: float | None, stale: list[int]
) -> None:
    reported = readings(MaintenanceReport(excused_at=excused_at), BLOCKED, 200, compares=True)
    findings = [one for one in reported if one.name == "outbox_finding"]
    assert [one.value for one in findings if one.labels["key"] == "reconciliation_stale"] == stale
    assert [one.value for one in findings if one.labels["key"] == "relay_dead_letters"] == [1]


def test_relay_omits_metrics_whose_values_are_unknown() -> None:
    metrics = readings(MaintenanceReport(), None, 0, compares=False)
    assert [metric.name for metric in metrics] == ["outbox_relay_maintenance_failures"]

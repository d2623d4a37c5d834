"""What one look, or a few seconds of history, may not say: an outage, or an end that is near."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from outbox_connectors.errors import AccessDenied, LoginFailed, Unreachable
from outbox_connectors.findings import Severity
from outbox_pipeline.connect.transport import NotKafkaConnect
from outbox_pipeline.live_pipeline import LockHolder
from outbox_pipeline.servers.postgres.positions import UNFINISHED_OFFSET
from outbox_pipeline.watch.assessment import Assessor
from outbox_pipeline.watch.past import history
from outbox_pipeline.watch.run.one_shot import look
from outbox_pipeline.watch.sources.reconciliation import ReconciliationSource
from outbox_pipeline.watch.sources.sample import KafkaSample, Sample
from outbox_pipeline.watch.sources.sampling import Sampler
from outbox_pipeline.watch.thresholds import Thresholds
from support.watch_samples import (
    CONNECT_GONE,
    HEALTHY,
    KAFKA_GONE,
    MIB,
    NAMES,
    down,
    growing,
    history_of,
    later,
    verdict,
    with_connect,
    with_postgres,
    with_reconciliation,
    with_slot,
)

# --- one failed look ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("gone", "key"),
    [
        ({"kafka": KAFKA_GONE}, "kafka_unreachable"),
        ({"connect": CONNECT_GONE}, "connect_unreachable"),
    ],
)
def test_a_server_is_reported_unreachable_only_after_two_consecutive_failures(
    gone: dict[str, Any], key: str
) -> None:
    first, second = (replace(later(HEALTHY, seconds), **gone) for seconds in (2, 4))
    once = verdict(HEALTHY, first)
    assert once.key == "healthy"
    assert [unreachable.source for unreachable in once.unreachable] == list(gone)
    assert verdict(HEALTHY, first, second).key == key
    assert verdict(HEALTHY, first, later(HEALTHY, 4), replace(later(HEALTHY, 6), **gone)).key == "healthy"


def test_watch_keeps_a_connector_warning_when_one_request_to_kafka_connect_fails() -> None:
    paused = with_connect(HEALTHY, state="PAUSED")
    unseen = replace(later(HEALTHY, 2), connect=CONNECT_GONE)
    assessor = Assessor(Thresholds())
    before, during, after = (assessor.step(sample).verdict for sample in (paused, unseen, later(HEALTHY, 4)))
    assert (before.key, during.key, after.key) == ("connector_stopped", "connector_stopped", "healthy")
    assert [server.source for server in during.unreachable] == ["connect"]


def test_one_failed_kafka_request_is_not_reported_as_stalled_delivery() -> None:
    *steps, last = growing(20)
    assert verdict(*steps, replace(last, kafka=KAFKA_GONE)).key != "kafka_not_acking"


def test_a_server_that_was_never_reached_is_reported_unreachable_immediately() -> None:
    assert verdict(replace(HEALTHY, kafka=KAFKA_GONE)).key == "kafka_unreachable"


def test_an_hourly_watch_reports_an_unreachable_server_after_one_failure() -> None:
    assert verdict(HEALTHY, replace(later(HEALTHY, 3600), kafka=KAFKA_GONE)).key == "kafka_unreachable"


def test_a_server_that_rejects_the_watch_is_reported_after_one_failure() -> None:
    refused = replace(later(HEALTHY, 2), kafka=replace(KAFKA_GONE, refused=True))
    assert verdict(HEALTHY, refused).key == "kafka_unreachable"


@pytest.mark.parametrize(
    ("error", "refused"),
    [
        (LoginFailed("Kafka does not answer: SASL authentication error"), True),
        (AccessDenied("Topic authorization failed"), True),
        (NotKafkaConnect("answers GET / with 200 and text/html, not with JSON"), True),
        (Unreachable("the password file's disk has no permission to answer"), False),  # words decide nothing
    ],
)
def test_exception_class_distinguishes_a_rejection_from_an_unresponsive_server(
    error: Unreachable, refused: bool
) -> None:
    with Sampler(NAMES, None, None, _Failing(error)) as sampler:
        (unreachable,) = sampler.take().unreachable
    assert unreachable.refused is refused


class _Failing:
    """A source of samples that always raises the same error."""

    def __init__(self, error: Unreachable) -> None:
        self._error = error

    def look(self) -> KafkaSample:
        raise self._error

    def close(self) -> None:
        """There is nothing to close."""


class _Samples(Sampler):
    """Gives samples that were made before."""

    def __init__(self, *samples: Sample) -> None:
        super().__init__(NAMES, None, None, None)
        self._samples: Iterator[Sample] = iter(samples)

    def take(self, canary_seconds: float | None = None, *, silence_seconds: float = 10.0) -> Sample:
        return next(self._samples)


@pytest.mark.parametrize(
    ("left", "slept"), [((HEALTHY,), [2.0]), ((replace(HEALTHY, kafka=KAFKA_GONE),), [])]
)
def test_status_checks_a_second_time_when_a_server_has_just_become_unreachable(
    left: tuple[Sample, ...], slept: list[float], tmp_path: Path
) -> None:
    """A young point in the file spares the second look only if it saw no more than the first."""
    file = tmp_path / "history.json"
    history.save(file, history_of(left))
    waits: list[float] = []
    samples = (replace(later(HEALTHY, seconds), kafka=KAFKA_GONE) for seconds in (10, 12))
    with _Samples(*samples) as sampler:
        answer = look(sampler, Thresholds(), interval_seconds=2.0, history_file=file, sleep=waits.append)
    assert waits == slept
    assert answer.verdict.key == "kafka_unreachable"


class _Settling(ReconciliationSource):
    """Records whether each wait was to send heartbeats, and asks no server."""

    def __init__(self) -> None:
        self.waits: list[bool] = []

    def settle(self, seconds: float, *, send_heartbeats: bool) -> None:
        self.waits.append(send_heartbeats)


def test_status_sends_heartbeats_even_when_missing_heartbeats_are_critical(tmp_path: Path) -> None:
    def idle(seconds: int) -> Sample:
        sample = with_slot(later(HEALTHY, seconds, wal=seconds * MIB), safe_wal_bytes=(600 - seconds) * MIB)
        return replace(with_reconciliation(sample, in_flight=3), heartbeat_allowed=True)

    before = verdict(*(idle(seconds) for seconds in range(0, 131, 10)))
    assert (before.key, before.severity) == ("heartbeat_missing", Severity.CRITICAL)

    file = tmp_path / "history.json"
    history.save(file, history_of([idle(seconds) for seconds in range(0, 121, 10)]))
    sampler = _Samples(idle(130), idle(132))
    sampler.reconciliation = reconciliation = _Settling()
    look(
        sampler, Thresholds(), interval_seconds=2.0, history_file=file, sleep=lambda _: None, wait_seconds=5.0
    )
    assert reconciliation.waits == [True]


# --- a few seconds of history ------------------------------------------------------------------


def _filling(seconds: int) -> list[Sample]:
    """Nobody consumes, 1 MiB/s is written, and there is room for half an hour of it."""
    steps = [down(later(HEALTHY, s, wal=s * MIB)) for s in range(0, seconds + 1, 10)]
    return [with_slot(s, safe_wal_bytes=(1800 - 10 * n) * MIB) for n, s in enumerate(steps)]


def test_slot_invalidation_predicted_from_a_short_wal_burst_is_only_a_warning() -> None:
    answer = verdict(*_filling(20))
    assert answer.seconds_left is not None
    assert answer.seconds_left.expected == pytest.approx(1780, rel=0.2)  # said, and that it is from 20 s
    assert answer.severity is Severity.WARNING


def test_slot_invalidation_predicted_from_sustained_wal_growth_is_critical() -> None:
    assert verdict(*_filling(120)).severity is Severity.CRITICAL


def test_imminent_slot_invalidation_is_critical_even_with_short_history() -> None:
    steps = [with_slot(s, safe_wal_bytes=(60 - 10 * n) * MIB) for n, s in enumerate(_filling(20))]
    assert verdict(*steps).severity is Severity.CRITICAL


def test_a_slot_invalidation_far_in_the_future_is_not_mentioned() -> None:
    steps = [down(later(HEALTHY, s, wal=s * 500)) for s in range(0, 61, 10)]
    answer = verdict(*steps)
    assert answer.seconds_left is not None
    assert answer.seconds_left.expected is not None
    assert "invalidated" not in answer.cause


@pytest.mark.parametrize(
    ("offset", "stopped_seconds", "severity"),
    [
        ({}, 5, Severity.WARNING),
        ({}, 3600, Severity.CRITICAL),
        ({"offset_lsn": UNFINISHED_OFFSET}, 5, Severity.CRITICAL),
        ({"offset_lsn": None}, 5, Severity.CRITICAL),
    ],
)
def test_status_during_recover_is_critical_only_for_a_long_connector_stop_or_bad_offset(
    offset: dict[str, Any], stopped_seconds: float, severity: Severity
) -> None:
    stopped = with_connect(down(HEALTHY), state="STOPPED", tasks=(), **offset)
    recovery = LockHolder(7, "shop_owner", "outboxctl recover", None)
    answer = verdict(
        with_postgres(with_slot(stopped, inactive_seconds=stopped_seconds), lock_holder=recovery)
    )
    assert (answer.key, answer.severity) == ("recovery_running", severity)

"""The printed alert rules, evaluated by promtool on the metrics that the watch serves."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from outbox_connectors.definition_file import loading
from outbox_connectors.findings import Severity
from outbox_pipeline.watch.assessment import Assessment, Assessor, WatchCounts
from outbox_pipeline.watch.output import alerting
from outbox_pipeline.watch.output.metrics import exposition
from outbox_pipeline.watch.rules import declared
from outbox_pipeline.watch.sources.sample import Sample, TaskSample
from outbox_pipeline.watch.thresholds import Thresholds
from support.promtool import EVER_PAGED, FIRING, PAGE_STEPS, AlertCase, Scrape, assert_alerts, series_of
from support.verdict_pairs import (
    HEARTBEATS,
    PAUSED,
    TABLES,
    advancing,
    delivering,
    each,
    managed,
    producing,
    reconnecting,
    snapshots,
    standing,
    writing,
)
from support.verdict_samples import SAMPLES
from support.watch_samples import (
    CONNECT_GONE,
    HEALTHY,
    KAFKA_GONE,
    PARTITION,
    WAL,
    down,
    growing,
    relayed,
    with_connect,
    with_group,
    with_reconciliation,
    with_slot,
)
from support.watched_states import answer_after

pytestmark = [pytest.mark.needs("promtool"), pytest.mark.slow]

RULES = alerting.rules(loading.load(Path(__file__).parents[3] / "connectors" / "outbox.yaml", {}))
PAGE_SECONDS, LONG = 590, 1200
NEVER = 10**6  # more samples than any case has

# The findings that do not fire the general alert of their severity, and the alerts that they fire instead.
EXCEPTIONS = {
    # Consumers report their dead letters too, and one fact must not fire two alerts.
    ("group_dead_letters", Severity.WARNING): ["OutboxConsumerDeadLetters"],
}


def scrape_of(answer: Assessment, instance: str = "watch") -> Scrape:
    served = series_of(exposition(answer, WatchCounts()).decode(), instance)
    # The samples are dated differently from promtool's clock, so the watch would seem to be stuck.
    return {name: value for name, value in served.items() if "last_sample_timestamp" not in name}


def test_every_status_verdict_fires_the_prometheus_alert_for_its_severity(tmp_path: Path) -> None:
    cases = []
    for key in declared():
        answer = answer_after(SAMPLES[key])
        for severity in Severity:
            verdict = replace(answer.verdict, severity=severity, findings=())
            scrape = scrape_of(replace(answer, verdict=verdict))
            if severity is not Severity.WARNING:  # dead letters are always a warning
                scrape = {name: value for name, value in scrape.items() if "dead_letters{" not in name}
            # Waiting positions have their own alerts. Other findings would only slow promtool down.
            relevant = (f'outbox_finding{{key="{key}"', "outbox_group_dead_letters", "outbox_severity")
            scrape = {name: value for name, value in scrape.items() if name.startswith(relevant)}

            usual = [] if severity is Severity.OK else [f"Outbox{severity.value.title()}:{key}"]
            expected = EXCEPTIONS.get((key, severity), usual)
            cases.append(AlertCase(f"{severity} {key}", [scrape] * (PAGE_STEPS + 2), FIRING, expected))
    assert_alerts(tmp_path, RULES, cases)


def watched(samples: Sequence[Sample], lifetime: int) -> list[Scrape]:
    """Scrape a watch that is replaced after `lifetime` samples by one with no history and a new address."""
    scrapes: list[Scrape] = []
    for number, sample in enumerate(samples):
        if number % lifetime == 0:
            assessor = Assessor(Thresholds())
        scrape = scrape_of(assessor.step(sample), f"watch-{number // lifetime}")
        is_absent = lifetime != NEVER and number % lifetime == lifetime - 1
        used = ("outbox_finding", "outbox_severity")
        kept = {name: value for name, value in scrape.items() if name.startswith(used) or "position" in name}
        scrapes.append({} if is_absent else kept)

    # Findings that are never reported would only slow promtool down.
    reported = {name for scrape in scrapes for name, value in scrape.items() if float(value)}
    return [
        {name: value for name, value in scrape.items() if name in reported or "finding" not in name}
        for scrape in scrapes
    ]


def alternating(first: Sequence[Sample], second: Sequence[Sample], every: int = 2) -> list[Sample]:
    """Switch between two situations after `every` samples."""
    return [pair[number // every % 2] for number, pair in enumerate(zip(first, second, strict=True))]


def unread(state: str, members: int) -> list[Sample]:
    return each(delivering(HEALTHY, PAGE_SECONDS), with_group, end=5100, state=state, members=members)


def large_transaction(first_row: int = WAL) -> list[Sample]:
    """Only the stored offset advances, because the slot is confirmed at the end of a transaction."""
    samples = producing(growing(LONG, rows=1000))
    samples = [
        with_connect(one, offset_lsn=first_row + number // 6 * 1000) for number, one in enumerate(samples)
    ]
    return [with_slot(one, safe_wal_bytes=10**15) for one in samples]


# Other transactions have committed while it was open, so its rows lie before the slot's position.
FIRST_ROW = WAL - 10**7
OVERTAKEN = [
    with_reconciliation(with_slot(one, restart_lsn=FIRST_ROW), in_flight=50_000, compared_until=0.0)
    for one in large_transaction(FIRST_ROW)
]
STALLED = standing(HEARTBEATS, PAGE_SECONDS)
FAILED = with_connect(down(HEARTBEATS), tasks=(TaskSample(0, "FAILED"),))
IN_FLIGHT = [with_reconciliation(one, in_flight=5, compared_until=0.0) for one in standing(HEALTHY, 590)]
OUTAGES = {
    "the connector is stopped": standing(with_connect(down(), state="STOPPED", tasks=()), PAGE_SECONDS),
    "Kafka is down": each(STALLED, replace, kafka=KAFKA_GONE, connect=CONNECT_GONE),
    "Kafka takes no records, and there are no heartbeats": IN_FLIGHT,
    "the task fails and is restarted": alternating(STALLED, standing(FAILED, PAGE_SECONDS)),
    "the worker keeps restarting": alternating(
        STALLED, each([down(one) for one in STALLED], replace, connect=CONNECT_GONE)
    ),
    "delivery stops within an overtaken transaction": standing(OVERTAKEN[12], PAGE_SECONDS),
    "a snapshot keeps starting over": snapshots(*[30] * 20),
    "a snapshot hangs": standing(snapshots(200)[-1], PAGE_SECONDS),
    "the relay publishes nothing": standing(
        relayed(HEALTHY, oldest_free_seconds=1.0, oldest_free_position=7), PAGE_SECONDS
    ),
    "a consumer is dead": unread("EMPTY", 0),
    "a consumer keeps restarting": alternating(unread("EMPTY", 0), unread("STABLE", 1)),
}
HARMLESS = {
    "an idle night": delivering(HEARTBEATS, LONG),
    "an idle night without heartbeats": standing(TABLES, LONG),
    "an idle relay": standing(relayed(HEALTHY), LONG),
    "updates of an idle connector": alternating(reconnecting(0, LONG), standing(down(), LONG)),
    "updates of a busy connector": writing(alternating(delivering(HEALTHY, LONG), delivering(down(), LONG))),
    "a large transaction that others have overtaken": OVERTAKEN,
    "a pause": writing(standing(PAUSED, LONG)),
    "a backfill in one transaction": large_transaction(),
    "a backfill on a managed connector": managed(large_transaction()),
    "a backfill through the relay": advancing(standing(relayed(HEALTHY, oldest_free_seconds=200.0), LONG)),
    "a long snapshot": snapshots(LONG),
    "a long snapshot that is restarted once": snapshots(600, 600),
    "a consumer that is behind but working": [
        with_group(one, end=100_000 + 10 * number, committed={PARTITION: number})
        for number, one in enumerate(delivering(HEALTHY, LONG))
    ],
    "a consumer that is not deployed yet": each(
        delivering(HEALTHY, LONG), with_group, state="DEAD", members=0, committed={}
    ),
}
LIFETIMES = pytest.mark.parametrize("lifetime", [NEVER, 5], ids=["steady watch", "restarting watch"])


@LIFETIMES
def test_an_outage_triggers_a_paging_alert_within_ten_minutes(lifetime: int, tmp_path: Path) -> None:
    any_page = f'label_replace(group({EVER_PAGED}), "alertname", "any", "", "")'
    cases = [
        AlertCase(name, watched(samples, lifetime), any_page, ["any"]) for name, samples in OUTAGES.items()
    ]
    assert_alerts(tmp_path, RULES, cases)


@LIFETIMES
def test_prometheus_alert_rules_do_not_page_in_harmless_situations(lifetime: int, tmp_path: Path) -> None:
    cases = [
        AlertCase(name, watched(samples, lifetime), EVER_PAGED, []) for name, samples in HARMLESS.items()
    ]
    assert_alerts(tmp_path, RULES, cases)

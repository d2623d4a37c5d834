"""What Prometheus gets: valid, complete from the first sample on, and what rules and dashboard use."""

from __future__ import annotations

import json
import re
import subprocess
import time
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
import yaml
from confluent_kafka import Message

from fixtures.tools import PROMTOOL
from outbox_connectors.definition_file import loading
from outbox_connectors.shared.service.metrics import catalogue
from outbox_consumers.durable.job_application import MonitoredWorker
from outbox_consumers.durable.jobs import WorkCounters
from outbox_consumers.processes.counters import ConsumerCounters
from outbox_consumers.processes.health import MonitoredConsumer, ProcessState
from outbox_consumers.webhooks.delivery_policy import AttemptOutcome
from outbox_consumers.webhooks.delivery_worker import DeliveryCounts, MonitoredDeliveries
from outbox_pipeline.destinations.rabbitmq.client import BoundQueue, sample_of
from outbox_pipeline.watch.assessment import Assessment, WatchCounts, verdict_of
from outbox_pipeline.watch.estimates.facts import facts_of
from outbox_pipeline.watch.output import alerting, stages
from outbox_pipeline.watch.output.metrics import exposition, readings
from outbox_pipeline.watch.rules import declared
from outbox_pipeline.watch.sources.sample import DiskSample, Sample
from outbox_pipeline.watch.thresholds import Thresholds
from outbox_pipeline.watch.verdict import End, SecondsLeft, UnreachableSource
from support import served_metrics
from support.promtool import STEP_SECONDS, AlertCase, assert_alerts
from support.relay_samples import monitored_relay
from support.watch_samples import (
    HEALTHY,
    MIB,
    WAL,
    down,
    history_of,
    later,
    relayed,
    with_dead_letters,
    with_postgres,
    with_server,
    with_slot,
)

ROOT = Path(__file__).parents[3]
FOLDER = ROOT / "pipeline" / "observability"
DEFINITION = loading.load(ROOT / "connectors" / "outbox.yaml", {})
FILES = (alerting.OWN, alerting.POSTGRES_EXPORTER)


def answer_of(*samples: Sample) -> Assessment:
    *past, present = samples
    facts = facts_of(history_of([*past, present]), present, Thresholds())
    return Assessment(facts, verdict_of(facts))


def seen() -> Assessment:
    sample = replace(HEALTHY, disk=DiskSample(10**12), canary_seconds=0.025)
    return answer_of(*(later(sample, second, wal=second * MIB) for second in range(0, 60, 10)))


def series(answer: Assessment | None) -> dict[str, float]:
    lines = exposition(answer, WatchCounts(samples=3)).decode().splitlines()
    return {
        line.rpartition(" ")[0]: float(line.rpartition(" ")[2]) for line in lines if not line.startswith("#")
    }


def names(answer: Assessment | None) -> set[str]:
    return {name.partition("{")[0] for name in series(answer)}


def names_of_processes() -> set[str]:
    """Series that consumers, durable inboxes, relays and webhook workers serve themselves."""
    return served_metrics.series_of("consumer", "job_worker", "relay", "webhook_worker")


def test_each_process_reports_exactly_the_metrics_and_labels_of_the_catalogue() -> None:
    counters, deliveries = ConsumerCounters(), DeliveryCounts(WorkCounters())
    counters.skipped_types.note(Message(), b"Viewed", [b"Viewed"])
    deliveries.add("acme", AttemptOutcome.DELIVERED, 0.1)
    endpoint = {"name": "acme", "state": "active", "waiting": 0, "dead": 0, "oldest_waiting_seconds": 0.0}
    lease = mock.Mock(seconds_left=lambda: 1.0, job_seconds=lambda: 0.0)
    to_queue = replace(relayed(HEALTHY), destination=sample_of("x", "writable", [], [BoundQueue("q", 0, 0)]))
    watched = (flowing(), answer_of(to_queue), answer_of(with_dead_letters(HEALTHY, 1)))
    reported = {
        ("consumer",): MonitoredConsumer("a", counters, ProcessState(lag={("t", 0): 0}), 1.0).readings(),
        ("job_worker",): MonitoredWorker("a", WorkCounters(), lambda: lease).readings(),
        ("job_worker", "webhook_worker"): MonitoredDeliveries(
            "a", deliveries, lambda: lease, lambda: [endpoint]
        ).readings(),
        ("relay",): monitored_relay().readings(),
        ("watch",): [one for answer in watched for one in readings(answer, WatchCounts())],
    }

    of_process = {"pipeline", "consumer"}
    for processes, found in reported.items():
        listed = {
            name: kind for name, kind in catalogue().items() if {kind.process, kind.also} & {*processes}
        }
        assert {one.name: set(one.labels) - of_process for one in found} == {
            name: set(kind.labels) - of_process for name, kind in listed.items()
        }


def flowing() -> Assessment:
    """A pipeline whose slot has passed the first sample."""
    return answer_of(HEALTHY, with_slot(later(HEALTHY, 10, wal=MIB), confirmed_lsn=WAL + 1))


def test_exactly_one_verdict_metric_is_set_at_a_time() -> None:
    found = series(seen())
    verdicts = {name: value for name, value in found.items() if name.startswith("outbox_verdict{")}
    assert len(verdicts) == len(declared())
    assert sum(verdicts.values()) == 1
    assert found['outbox_verdict{key="catching_up",pipeline="shop"}'] == 1


def test_every_finding_metric_is_exported_even_when_the_slot_is_missing_or_lost() -> None:
    lost = with_slot(HEALTHY, sender=None, wal_status="lost", invalidation_reason="wal_removed")
    gone = with_postgres(HEALTHY, slots=())
    blind = replace(
        HEALTHY, postgres=UnreachableSource("postgres", "x"), kafka=UnreachableSource("kafka", "x")
    )
    for sample in (lost, gone, blind):
        assert sum(name.startswith("outbox_finding{") for name in series(answer_of(sample))) == len(
            declared()
        )


def test_watch_metric_names_overlap_with_relay_and_consumer_ones_only_where_intended() -> None:
    shared = names(answer_of(relayed(HEALTHY))) & names_of_processes()
    assert shared == {"outbox_finding", "outbox_relay_waiting_position"}


def test_retained_wal_metrics_are_omitted_for_lost_and_synced_slots() -> None:
    lost = answer_of(with_slot(HEALTHY, wal_status="lost", invalidation_reason="idle_timeout", sender=None))
    standby = answer_of(with_slot(with_server(HEALTHY, in_recovery=True), synced=True))
    for answer in (lost, standby):
        assert not names(answer) & {"outbox_slot_retained_bytes", "outbox_slot_safe_wal_bytes"}


def test_time_left_metric_is_infinite_when_no_wal_accumulates() -> None:
    assert series(answer_of(HEALTHY))['outbox_time_left_seconds{bound="earliest",pipeline="shop"}'] == float(
        "inf"
    )


def test_metrics_are_served_before_the_first_sample() -> None:
    assert "outbox_watch_samples_total" in names(None)


def test_rendering_metrics_takes_under_50_ms() -> None:
    answer = seen()
    exposition(answer, WatchCounts())
    began = time.thread_time()  # another program's turn is no time of ours
    for _ in range(20):
        exposition(answer, WatchCounts())
    assert (time.thread_time() - began) / 20 < 0.05  # 10 ms on a quiet machine


def test_alert_rules_and_dashboard_use_only_metrics_that_are_exported() -> None:
    text = alerting.dashboard() + (FOLDER / alerting.OWN).read_text()
    used = set(re.findall(r"outbox_[a-z_]+(?=[\[{,) ]|$)", text)) & {
        word for word in re.findall(r"\boutbox_[a-z_]+", text) if not word.startswith("outbox_not_")
    }
    answers = (seen(), flowing(), answer_of(relayed(HEALTHY)), answer_of(down()))
    exported = names_of_processes().union(*map(names, answers))
    assert used <= exported, used - exported
    assert len(used) > 12


def test_dashboard_shows_the_verdict_first_and_has_unique_panel_ids() -> None:
    dashboard = json.loads(alerting.dashboard())
    first, *others = dashboard["panels"]
    assert "outbox_verdict" in first["targets"][0]["expr"]
    assert len({panel["id"] for panel in dashboard["panels"]}) == len(others) + 1
    kept = next(panel for panel in dashboard["panels"] if panel["title"].startswith("Headroom"))
    assert any("outbox_slot_cap_bytes" in target["expr"] for target in kept["targets"])
    assert dashboard["annotations"]["list"]


@pytest.mark.parametrize("file", FILES)
def test_bundled_alert_rules_match_those_generated_from_the_bundled_definition(file: str) -> None:
    assert (FOLDER / file).read_text() == alerting.rules(DEFINITION, file)


@pytest.mark.parametrize("file", FILES)
def test_every_alert_has_tests_and_a_runbook(file: str) -> None:
    tests = (FOLDER / file.replace(".yml", "_test.yml")).read_text()
    [group] = yaml.safe_load((FOLDER / file).read_text())["groups"]
    for rule in (rule for rule in group["rules"] if "alert" in rule):
        cases = [line for line in tests.splitlines() if f"- name: {rule['alert']} " in line]
        assert any("fires" in case for case in cases), rule["alert"]
        assert any("keeps quiet" in case for case in cases), rule["alert"]
        runbook = rule["annotations"]["runbook"].removeprefix("outboxctl runbook ")
        assert runbook in (rule["alert"], "{{ $labels.key }}")


@pytest.mark.needs("promtool")
@pytest.mark.parametrize("file", FILES)
@pytest.mark.slow
def test_alert_rules_pass_promtool_checks_and_tests(file: str, monkeypatch: pytest.MonkeyPatch) -> None:
    # On a busy machine the threads of Go's garbage collector wait for each other at ten times the CPU time.
    monkeypatch.setenv("GOMAXPROCS", "1")
    monkeypatch.setenv("GOGC", "1000")
    for command in (["check", "rules", file], ["test", "rules", file.replace(".yml", "_test.yml")]):
        done = subprocess.run(
            [str(PROMTOOL), *command], cwd=FOLDER, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.needs("promtool")
def test_exported_metrics_pass_promtool_check() -> None:
    done = subprocess.run(
        [str(PROMTOOL), "check", "metrics"],
        input=exposition(seen(), WatchCounts()),
        capture_output=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_earliest_of_several_slot_invalidation_forecasts_is_shown() -> None:
    answer = seen()
    wal_limit = SecondsLeft(End.INVALIDATION, 90_000.0, 90_000.0, 60.0)
    idle_timeout = SecondsLeft(End.INVALIDATION, 600.0, 600.0, 60.0)
    both = replace(answer.facts, left=None, reserve=(wal_limit, idle_timeout))
    alone = replace(both, reserve=(idle_timeout,))
    assert series(replace(answer, facts=both)) == series(replace(answer, facts=alone))
    assert "if reading stops: " in "".join(stages.lines(both))
    assert stages.lines(both) == stages.lines(alone)


@pytest.mark.needs("promtool")
@pytest.mark.slow
def test_the_top_row_of_the_dashboard_shows_only_the_present(tmp_path: Path) -> None:
    panels = {panel["title"]: panel for panel in json.loads(alerting.dashboard())["panels"]}
    assert all(
        one["instant"] for panel in panels.values() if panel["type"] == "stat" for one in panel["targets"]
    )
    assert panels["Sources up"]["fieldConfig"]["defaults"]["mappings"][0]["options"]["0"]["color"] == "red"

    def scrape(step: int, verdict: str) -> dict[str, str]:
        sampled = {'outbox_last_sample_timestamp_seconds{pipeline="shop"}': str(step * STEP_SECONDS)}
        return sampled | {f'outbox_verdict{{pipeline="shop",alertname="{verdict}"}}': "1"}

    query = panels["Verdict"]["targets"][0]["expr"].replace("$pipeline", "shop")
    changed = [scrape(0, "slot_lost"), scrape(1, "healthy")]
    cases = [
        AlertCase("changed", changed, query, ["healthy"]),
        AlertCase("dead", [*changed, {}], query, []),
        AlertCase("stuck", changed + changed[1:] * 13, query, []),
    ]
    assert_alerts(tmp_path, "groups: []", cases)

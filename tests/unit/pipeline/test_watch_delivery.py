"""What the watch says about delivery, from the reconciliation's result."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from outbox_connectors.connector.drift import Drift
from outbox_connectors.findings import Severity
from outbox_connectors.shared.text.shell import command
from outbox_pipeline.reconciliation import Outcome, OutcomeCount, ReasonCode
from outbox_pipeline.reconciliation.status import Awaited
from outbox_pipeline.watch.assessment import Assessor
from outbox_pipeline.watch.output import document, stages
from outbox_pipeline.watch.run.gap_memory import GapMemory
from outbox_pipeline.watch.sources.sample import Sample, TableStatistics
from outbox_pipeline.watch.thresholds import Thresholds
from support.reconciliation_model import DEFINITION
from support.watch_samples import (
    HEALTHY,
    KAFKA,
    KAFKA_GONE,
    NOW,
    PUBLICATION,
    WAL,
    down,
    later,
    outranked,
    relayed,
    verdict,
    with_group,
    with_outbox,
    with_postgres,
    with_reconciliation,
    with_slot,
)
from support.watched_states import answer_after

TOPIC = "outbox.event.order"
MISSING = with_reconciliation(
    HEALTHY,
    missing=300,
    groups=(OutcomeCount(Outcome.MISSING, TOPIC, ReasonCode.NONE, NOW - 30, 300),),
    missing_ids=tuple("abcdefghij"),
)
EITHER_PUBLISHER = pytest.mark.parametrize("sample", [HEALTHY, relayed(HEALTHY)], ids=["connector", "relay"])
INCLUDE_LIST = Drift("table.include.list", r"public\.other", r"public\.outbox", True, "a wrong name")
SNAPSHOT = Drift("snapshot.mode", "initial", "no_data", False, "the whole table once more")


def test_a_changed_table_include_list_is_critical_and_comes_with_a_fix() -> None:
    answer = verdict(replace(HEALTHY, drift=(INCLUDE_LIST, SNAPSHOT), drift_guarded=True))
    assert answer.key == "configuration_drift"
    assert answer.severity is Severity.CRITICAL
    assert r"table.include.list is public\.other, but should be public\.outbox" in answer.cause
    register, recover = answer.next_step.command_lines
    assert register.startswith("outboxctl connectors register shop --accept-change --replaces ")
    assert recover == "outboxctl recover"


def test_a_changed_snapshot_mode_is_a_drift_warning() -> None:
    answer = verdict(replace(HEALTHY, drift=(SNAPSHOT,)))
    assert (answer.key, answer.severity) == ("configuration_drift", Severity.WARNING)
    assert answer.next_step.command_line == "outboxctl apply"


@pytest.mark.parametrize("sample", [MISSING, relayed(MISSING), replace(MISSING, kafka=KAFKA_GONE)])
def test_missing_events_are_reported_as_critical_with_count_topic_and_ids(sample: Sample) -> None:
    answer = verdict(sample)
    assert (answer.key, answer.severity) == ("events_missing", Severity.CRITICAL)
    assert answer.cause == f"300 events are missing from {TOPIC} (detected 30 s ago); event ids: a, b, c, ..."
    assert answer.next_step.command_line == "outboxctl recover"


def test_missing_events_stay_critical_when_reconciliation_becomes_unavailable() -> None:
    assert verdict(with_reconciliation(MISSING, unavailable="switched off")).key == "events_missing"


def test_suggested_fix_stops_an_ongoing_loss_before_running_recover() -> None:
    changed = verdict(replace(MISSING, drift=(INCLUDE_LIST,)))
    assert (changed.key, outranked(changed)) == ("configuration_drift", {"events_missing"})
    no_topic = verdict(replace(MISSING, kafka=replace(KAFKA, missing_topics=(TOPIC,))))
    for step in (changed.findings[0].next_step, no_topic.next_step):
        assert step.command_line == "outboxctl apply && outboxctl recover"


@EITHER_PUBLISHER
@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"delivered": 12_403, "in_flight": 3}, "every event up to 4 s ago has reached Kafka (3 in flight);"),
        ({"written_off": 2}, "no event up to 4 s ago is missing (2 written off);"),
        ({"delivered": 0}, "no event up to 4 s ago is missing;"),
        ({"by_batch_numbers": True}, "the broker has confirmed every event up to 4 s ago;"),
    ],
)
def test_healthy_status_states_how_far_delivery_has_been_verified(
    sample: Sample, changes: dict[str, Any], words: str
) -> None:
    answer = verdict(with_reconciliation(sample, compared_until=NOW - 4, **changes))
    assert answer.key == "healthy"
    assert answer.one_line.startswith(words)


def test_status_shows_the_heartbeat_latency() -> None:
    answer = verdict(replace(HEALTHY, canary_seconds=0.032))
    assert dict(answer.details)["traffic"].endswith("heartbeat arrives in 32 ms")


@EITHER_PUBLISHER
@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"unavailable": "no SELECT"}, "delivery cannot be verified: no SELECT"),
        ({"compared_until": None}, "some events have not been verified in Kafka yet"),
        (
            {"compared_until": NOW - 25, "in_flight": 2, "awaited": Awaited.PUBLISHER},
            "from the last 25 s have not been verified in Kafka yet (2 in flight). "
            "Verification is waiting for the publisher",
        ),
    ],
)
def test_a_pipeline_with_unverified_delivery_is_not_reported_healthy_or_idle(
    sample: Sample, changes: dict[str, Any], words: str
) -> None:
    doubted = with_reconciliation(sample, **changes)
    for answer in (verdict(doubted), verdict(sample, later(doubted, 600))):
        key = "unverified" if "unavailable" in changes else "verifying"
        assert (answer.key, answer.severity) == (key, Severity.OK)
        assert words in answer.cause


@EITHER_PUBLISHER
@pytest.mark.parametrize(
    ("reason", "step"),
    [
        (ReasonCode.BEFORE_FIRST_LOOK, "write-off --scope unknown-7-0123abcd"),
        (ReasonCode.REMOVED_AFTER_DELIVERY, "write-off --scope unknown-7-0123abcd"),
        (ReasonCode.TOPIC_RENAMED, "write-off --scope unknown-7-0123abcd"),
        (ReasonCode.TOPIC_DELETED_WITHOUT_ROWS, "write-off --scope unknown-7-0123abcd"),
        (ReasonCode.EXPIRED_UNREAD, "recover --include-unknown"),
        (ReasonCode.REMOVED_EARLY, "recover --include-unknown"),
        (ReasonCode.OLDER_RECORD, "recover --include-unknown"),
        (ReasonCode.KEY_DELETED, "recover --include-unknown"),
        (ReasonCode.OTHER, "recover --include-unknown"),
    ],
)
def test_events_that_cannot_be_verified_in_kafka_cause_a_warning(
    sample: Sample, reason: ReasonCode, step: str
) -> None:
    groups = (OutcomeCount(Outcome.UNKNOWN, TOPIC, reason, NOW, 7),)
    answer = verdict(
        with_reconciliation(sample, unknown=7, groups=groups, unknown_scope="unknown-7-0123abcd")
    )
    assert (answer.key, answer.severity) == ("events_unknown", Severity.WARNING)
    assert (answer.summary, answer.reason) == (
        f"could not verify that 7 events reached topic {TOPIC}",
        groups[0].why,
    )
    assert step in answer.next_step.command_line


def test_status_reports_delivery_as_unverified_if_outbox_rows_can_be_deleted_unchecked() -> None:
    unkept = with_reconciliation(HEALTHY, rows_kept=False, kept_since=None, delivered=3)
    assert verdict(unkept).key == "unverified"
    assert verdict(unkept).cause.startswith("every remaining row up to")
    assert verdict(with_reconciliation(unkept, fault="it is disabled")).severity is Severity.WARNING


@pytest.mark.parametrize(("kept_since", "key"), [(0.0, "healthy"), (None, "events_missing")])
def test_a_broken_publication_is_recorded_as_data_loss_if_rows_could_be_deleted(
    kept_since: float | None, key: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    watch = Assessor(Thresholds(), note_gaps=GapMemory(DEFINITION, store=False).record_gaps)
    broken = with_postgres(HEALTHY, publication=replace(PUBLICATION, covers_table=False))
    assert watch.step(with_reconciliation(broken, kept_since=kept_since)).verdict.key == "table_not_published"

    repaired = with_reconciliation(later(HEALTHY, 20), kept_since=NOW + 10)
    assert watch.step(repaired).verdict.key == key


def test_fix_for_missing_events_repairs_a_rewound_outbox_sequence_before_running_recover() -> None:
    groups = (OutcomeCount(Outcome.MISSING, TOPIC, ReasonCode.NONE, NOW, 3),)
    stopped = with_reconciliation(
        HEALTHY, missing=3, groups=groups, unavailable="set back", repair=(command("psql -c x"),)
    )
    assert verdict(stopped).next_step.command_lines == ("psql -c x", "outboxctl recover")


@pytest.mark.parametrize(("without_row", "step"), [(2, "outboxctl recover"), (3, "outboxctl write-off")])
def test_status_suggests_write_off_instead_of_recover_if_all_missing_rows_are_deleted(
    without_row: int, step: str
) -> None:
    groups = (OutcomeCount(Outcome.MISSING, TOPIC, ReasonCode.NONE, NOW, 3),)
    answer = verdict(with_reconciliation(HEALTHY, missing=3, missing_without_row=without_row, groups=groups))
    assert (answer.key, answer.next_step.command_line.startswith(step)) == ("events_missing", True)


@EITHER_PUBLISHER
def test_stale_reconciliation_is_a_warning(sample: Sample) -> None:
    first_pass = with_reconciliation(sample, compared_until=None)
    for answer in (
        verdict(with_reconciliation(sample, compared_until=NOW - 301)),
        verdict(first_pass, later(first_pass, 301)),
    ):
        assert (answer.key, answer.severity) == ("reconciliation_stale", Severity.WARNING)


def uncompared(seconds: int, *, passed: bool = True, **counts: int) -> Sample:
    """A look at an outbox whose rows cannot be compared; `counts` are added to its statistics."""
    sample = later(with_reconciliation(HEALTHY, unavailable="no ordered column"), seconds, wal=seconds)
    start = {"inserted": 5000, "live": 5000, "deleted": 0}
    now = {name: number + counts.get(name, 0) for name, number in start.items()}
    sample = with_outbox(sample, **now)
    sample = with_postgres(
        sample, counts={1: TableStatistics(**now, since_analyze=counts.get("since_analyze", 0))}
    )
    return with_slot(sample, confirmed_lsn=WAL + seconds) if passed else sample


@pytest.mark.parametrize(
    ("counts", "key"),
    [
        ({"inserted": 9, "live": 9}, "reconciliation_stale"),
        ({"inserted": 9, "deleted": 9, "since_analyze": 18}, "reconciliation_stale"),  # keep=False
        ({"inserted": 9}, "unverified"),  # rolled back
        ({"inserted": 9, "deleted": 9}, "unverified"),  # keep=False, rolled back
        ({"live": 9}, "unverified"),  # analyzed
    ],
)
def test_status_warns_of_rows_without_kafka_records_when_the_delivery_check_cannot_run(
    counts: dict[str, int], key: str
) -> None:
    def look(seconds: int, times: int) -> Sample:
        return uncompared(seconds, passed=True, **{name: more * times for name, more in counts.items()})

    before, after = [look(0, 0), look(15, 0), look(20, 1), look(25, 2), look(30, 3)], look(35, 3)
    assert verdict(*before, after).key == key
    assert verdict(*before, with_group(after, end=5001)).key == "unverified"
    assert "reconciliation_stale" not in {
        one.code for one in verdict(*before, replace(after, kafka=None)).all_findings
    }


def test_status_does_not_warn_of_undelivered_rows_for_late_statistics_or_rows_in_flight() -> None:
    late = [uncompared(at, inserted=min(at, 11), live=min(at, 11)) for at in (3, 6, 11, 20, 30)]
    assert verdict(uncompared(0), *late).key == "unverified"
    burst = [uncompared(seconds, inserted=900, live=900) for seconds in (60, 70, 80, 90)]
    assert verdict(uncompared(0), uncompared(15), *burst).key == "unverified"
    waiting = [uncompared(at, passed=False, inserted=at, live=at) for at in (20, 25, 30, 35)]
    assert verdict(uncompared(0), uncompared(15), *waiting).key == "unverified"


def test_stale_reconciliation_is_not_reported_when_the_connector_is_down() -> None:
    answer = verdict(down(with_reconciliation(HEALTHY, compared_until=NOW - 301)))
    assert (answer.key, answer.findings) == ("connector_down", ())


@pytest.mark.parametrize(
    ("sample", "seconds", "words"),
    [
        (with_reconciliation(HEALTHY, compared_until=NOW - 4), 0, "all delivered"),
        (with_reconciliation(HEALTHY, compared_until=NOW - 4, in_flight=1), 4, "oldest undelivered 4 s"),
        (with_reconciliation(HEALTHY, compared_until=NOW - 40), 40, "oldest undelivered 40 s"),
        (with_reconciliation(HEALTHY, unavailable="no SELECT"), None, "B when last analyzed"),
        (MISSING, 0, "300 missing"),
    ],
)
def test_status_shows_the_age_of_the_oldest_undelivered_event(
    sample: Sample, seconds: float | None, words: str
) -> None:
    answer = answer_after([sample])
    assert document.status(answer.facts, answer.verdict)["outbox"]["oldest_event_seconds"] == seconds
    assert stages.tree(answer.facts)[0].numbers.endswith(words)


def test_pipeline_stays_healthy_after_one_failed_kafka_sample() -> None:
    assert verdict(HEALTHY, replace(later(HEALTHY, 5), kafka=KAFKA_GONE)).key == "healthy"

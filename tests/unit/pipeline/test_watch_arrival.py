"""Rules about what arrives in Kafka."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from outbox_connectors.connector.drift import Drift
from outbox_connectors.findings import Severity
from outbox_pipeline.watch.sources.sample import ArrivalProof, KafkaSample, Sample
from outbox_pipeline.watch.verdict import VerdictKey
from support.watch_samples import (
    GROUP,
    HEALTHY,
    KAFKA,
    KAFKA_GONE,
    NOW,
    PARTITION,
    PROOF,
    WAL,
    later,
    outranked,
    verdict,
    with_connect,
    with_outbox,
    with_slot,
)

INCLUDE_LIST = Drift("table.include.list", r"public\.other", r"public\.outbox", True, "a wrong name")
SNAPSHOT = Drift("snapshot.mode", "initial", "no_data", False, "the whole table once more")


def test_a_changed_include_list_is_critical_and_the_way_back_is_named() -> None:
    answer = verdict(replace(HEALTHY, drift=(INCLUDE_LIST, SNAPSHOT), drift_guarded=True))
    assert answer.key is VerdictKey.CONFIGURATION_DRIFT
    assert answer.severity is Severity.CRITICAL
    assert r"table.include.list is public\.other, but should be public\.outbox" in answer.cause
    assert answer.next_step.command_line == "outboxctl connectors register shop --force && outboxctl recover"


def test_a_protection_that_is_gone_is_a_warning() -> None:
    answer = verdict(replace(HEALTHY, drift=(SNAPSHOT,)))
    assert (answer.key, answer.severity) == (VerdictKey.CONFIGURATION_DRIFT, Severity.WARNING)
    assert answer.next_step.command_line == "outboxctl apply"


def proven(sample: Sample, **changes: Any) -> Sample:
    return replace(sample, proof=replace(PROOF, **changes))


def counted(seconds: float, rows: int, records: int, **proof: Any) -> Sample:
    """Some seconds later: so many rows inserted and records arrived since the beginning."""
    group = replace(GROUP, committed={PARTITION: 5000 + records})
    kafka: KafkaSample = replace(KAFKA, ends={PARTITION: 5000 + records}, groups=(group,))
    step = replace(later(HEALTHY, seconds, wal=round(seconds)), kafka=kafka)
    step = with_slot(step, confirmed_lsn=WAL - 1000 + round(seconds))
    step = with_connect(step, offset_lsn=WAL - 1000 + round(seconds))
    return proven(with_outbox(step, inserted=5000 + rows), **proof)


MISSING = ArrivalProof(
    readable=True,
    ordered=True,
    proven=40,
    proven_at=NOW - 60,
    missing=3,
    missed=3,
    missing_since=NOW - 30,
    missing_until=NOW - 5,
    missing_types=("order", "payment"),
)


def test_missing_events_are_critical_with_count_time_and_types() -> None:
    answer = verdict(replace(HEALTHY, proof=MISSING))
    assert (answer.key, answer.severity) == (VerdictKey.EVENTS_NOT_ARRIVING, Severity.CRITICAL)
    assert "3 of the 43 events checked are missing from Kafka" in answer.cause
    assert "the first was written 30 s ago (aggregate type order, payment)" in answer.cause
    assert answer.next_step.command_line == "outboxctl recover"


def test_a_changed_connector_is_named_as_the_cause_and_changed_back_first() -> None:
    answer = verdict(replace(HEALTHY, proof=MISSING, drift=(INCLUDE_LIST,), drift_guarded=True))
    assert answer.key is VerdictKey.EVENTS_NOT_ARRIVING
    assert r"table.include.list is public\.other" in answer.cause
    assert answer.next_step.command_line == "outboxctl connectors register shop --force && outboxctl recover"
    assert outranked(answer) == {"configuration_drift"}


def test_a_topic_that_does_not_exist_is_named_as_the_cause() -> None:
    gone = replace(MISSING, missing_topics=("outbox.event.payment",))
    answer = verdict(replace(HEALTHY, proof=gone))
    assert "there is no topic outbox.event.payment" in answer.cause
    assert answer.next_step.command_line == "outboxctl apply && outboxctl recover"


def test_what_arrives_again_is_said_while_earlier_events_are_missing() -> None:
    answer = verdict(replace(HEALTHY, proof=replace(MISSING, proven_at=NOW)))
    assert answer.severity is Severity.CRITICAL
    assert "newer events are arriving again" in answer.cause


def test_healthy_counts_and_says_when_it_was_proven() -> None:
    answer = verdict(HEALTHY, counted(60, 12_403, 12_403, proven_at=NOW + 56))
    assert answer.key is VerdictKey.HEALTHY
    assert answer.cause.startswith("12,403 events in, 12,403 on Kafka, last proven 4 s ago")


def test_the_time_of_a_heartbeat_is_called_so() -> None:
    answer = verdict(replace(HEALTHY, canary_seconds=0.032))
    assert answer.cause.endswith("heartbeat arrives in 32 ms")


@pytest.mark.parametrize(
    ("proof", "words"),
    [
        (None, "no event has been looked up"),
        (
            replace(PROOF, proven_at=None, pending=3, pending_since=NOW - 2),
            "3 events seen in the outbox 2 s ago, but not found",
        ),
        (
            replace(PROOF, pending=2, pending_since=NOW - 25),
            "2 events seen in the outbox 25 s ago, but not found in Kafka yet",
        ),
        (replace(PROOF, proven_at=None, readable=False, ordered=False), "cannot be read by this role"),
        (replace(PROOF, proven_at=None, refused="may not read topic x"), "may not read topic x"),
        (replace(PROOF, unfound_types=("payment",)), "newest events of aggregate type payment are not"),
        (replace(PROOF, proven_at=None, ordered=False), "holds no event"),
        (replace(PROOF, proven_at=None), "older than those records"),
    ],
)
def test_without_a_proof_it_is_unproven_and_says_what_is_missing(
    proof: ArrivalProof | None, words: str
) -> None:
    answer = verdict(replace(HEALTHY, proof=proof))
    assert (answer.key, answer.severity) == (VerdictKey.UNPROVEN, Severity.OK)
    assert words in answer.cause


def test_events_on_their_way_leave_it_healthy() -> None:
    assert verdict(proven(HEALTHY, pending=4, pending_since=NOW - 10)).key is VerdictKey.HEALTHY


def test_a_proof_stays_closed_while_nothing_is_written() -> None:
    past = [counted(seconds, 0, 0) for seconds in range(0, 600, 10)]
    assert verdict(*past, counted(600, 0, 0, proven_at=NOW)).key is VerdictKey.HEALTHY


def test_rows_that_only_roll_back_leave_it_healthy() -> None:
    """The counter counts them, no snapshot ever shows one: there is nothing to prove."""
    past = [counted(seconds, seconds * 10, 0) for seconds in range(0, 120, 5)]
    assert verdict(*past, counted(120, 1200, 0, proven_at=NOW)).key is VerdictKey.HEALTHY


def test_an_old_proof_does_not_hold_for_what_was_written_since() -> None:
    """Where ids are in no order, new rows may be among those that are not looked at."""
    past = [counted(seconds, seconds * 10, 0) for seconds in range(0, 120, 5)]
    assert verdict(*past, counted(120, 1200, 0, ordered=False)).key is VerdictKey.UNPROVEN


@pytest.mark.parametrize(("records", "key"), [(1200, VerdictKey.HEALTHY), (900, VerdictKey.UNPROVEN)])
def test_where_no_row_can_be_looked_for_counts_decide(records: int, key: VerdictKey) -> None:
    blind = {"proven_at": None, "readable": False, "ordered": False}
    past = [counted(seconds, seconds * 10, seconds * 10, **blind) for seconds in range(0, 120, 5)]
    answer = verdict(*past, counted(120, 1200, records, **blind))
    assert answer.key is key
    assert ("compared only by count" in answer.cause) is (key is VerdictKey.HEALTHY)


def test_one_look_without_kafka_keeps_the_proof() -> None:
    assert verdict(HEALTHY, replace(later(HEALTHY, 5), kafka=KAFKA_GONE)).key is VerdictKey.HEALTHY

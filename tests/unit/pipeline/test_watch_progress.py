"""Changes that still wait in the slot: behind a backlog, a snapshot, a missing topic or a pause."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace

import pytest

from outbox_connectors.findings import Severity
from outbox_pipeline.servers.postgres.captured_tables import CapturedTables, SourceTable
from outbox_pipeline.watch.assessment import Assessor
from outbox_pipeline.watch.sources.asked_tables import listing_of
from outbox_pipeline.watch.sources.sample import KafkaSample, Sample, SentTable, TableStatistics, TaskSample
from outbox_pipeline.watch.thresholds import Thresholds
from outbox_pipeline.watch.verdict import Verdict
from support.verdict_pairs import TABLES, configured, snapshots, timing_out
from support.watch_samples import (
    CONNECT_GONE,
    KAFKA_GONE,
    MIB,
    POSTGRES_GONE,
    WAL,
    down,
    later,
    verdict,
    with_connect,
    with_postgres,
    with_sender,
    with_slot,
)

CONFIG = {"topic.prefix": "p", "table.include.list": "s.orders,s.items"}
CREATES = {"topic.creation.default.partitions": "1", "topic.creation.default.replication.factor": "1"}
NAMES = {1: "s.orders", 2: "s.items"}
SOURCES = tuple(SourceTable(oid, n, n, n, True, False, True, False, True, True) for oid, n in NAMES.items())
LISTING = listing_of(CapturedTables(CONFIG, SOURCES, "p", publication_exists=True))
ROW_BYTES = 150


def look(second: int, rows: int, records: int, *, items: int = 0, wal: int = 0, confirmed: int = 0) -> Sample:
    """The connector has read all WAL. Only s.orders has a topic, and the brokers may create topics."""
    counts = {oid: TableStatistics(n, 0, 0, n, n) for oid, n in ((1, rows), (2, items))}
    sample = with_postgres(
        later(configured(TABLES, CONFIG), second, wal=wal),
        listing=replace(LISTING, read_at_wal=WAL + wal),
        counts=counts,
        changed_rows=rows + items,
        sent_tables=(SentTable("s.orders", True), SentTable("s.items", items > 0)),
    )
    sample = with_slot(sample, confirmed_lsn=WAL + confirmed, restart_lsn=WAL + confirmed)
    sample = with_sender(sample, sent_lsn=WAL + wal, received_lsn=WAL + wal)
    sample = with_connect(sample, offset_lsn=WAL + confirmed, used_topics=("p.s.orders",))
    return replace(sample, kafka=KafkaSample({("p.s.orders", 0): records}, {}, (), recent={}))


def verdicts(samples: Iterable[Sample]) -> list[Verdict]:
    assessor = Assessor(Thresholds())
    return [assessor.step(sample).verdict for sample in samples]


def codes(answers: Iterable[Verdict]) -> set[str]:
    return {finding.code for answer in answers for finding in answer.all_findings}


# --- a backlog ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("wal", "received", "records", "key"),
    [
        pytest.param(60 * MIB, 5 * MIB, 1000, "catching_up", id="one large transaction"),
        pytest.param(4 * MIB, MIB, 1000, "catching_up", id="a smaller one"),
        pytest.param(60 * MIB, 5 * MIB, 0, "catching_up", id="no record in these two seconds"),
        pytest.param(60 * MIB, None, 1000, "catching_up", id="without pg_monitor"),
        pytest.param(60 * MIB, 60 * MIB, 0, "unverified", id="WAL of other tables"),
        pytest.param(60 * MIB, 60 * MIB, 1000, "unverified", id="the offset flush is not due"),
        pytest.param(4 * MIB, MIB, 0, "unverified", id="other WAL since the last status update"),
    ],
)
def test_first_status_run_distinguishes_a_backlog_from_unrelated_wal(
    wal: int, received: int | None, records: int, key: str
) -> None:
    samples = (look(0, 400_000, 0, wal=wal), look(2, 400_000, records, wal=wal))
    answer = verdict(*(with_sender(one, received_lsn=received and WAL + received) for one in samples))
    assert (answer.key, answer.severity, answer.catch_up_seconds) == (key, Severity.OK, None)


def steady(written: int, delivered: int, backlog: int = 0) -> list[Sample]:
    """Ten minutes at these rows per second, with a flush every minute. The backlog is in Connect's memory."""
    samples = []
    for second in range(0, 600, 10):
        rows = backlog + written * second
        records, flushed = (min(backlog + written * at, delivered * at) for at in (second, second // 60 * 60))
        samples.append(look(second, rows, records, wal=rows * ROW_BYTES, confirmed=flushed * ROW_BYTES))
    return samples


@pytest.mark.parametrize(("written", "delivered"), [(40, 10), (4000, 1000), (3000, 2000)])
def test_a_connector_that_keeps_falling_behind_gets_a_warning_and_no_catch_up_estimate(
    written: int, delivered: int
) -> None:
    answers = verdicts(steady(written, delivered))
    assert not any("should finish" in finding.cause for one in answers for finding in one.all_findings)
    assert "unverified" not in {answer.key for answer in answers[10:]}
    assert (answers[-1].key, answers[-1].severity) == ("catching_up", Severity.WARNING)


def test_a_shrinking_backlog_is_ok_and_gets_an_accurate_catch_up_estimate() -> None:
    answers = verdicts(steady(1000, 2000, backlog=1_000_000))
    assert {answer.severity for answer in answers} == {Severity.OK}
    for second in range(120, 600, 10):
        assert answers[second // 10].catch_up_seconds == pytest.approx(1000 - second, abs=120)


@pytest.mark.parametrize("monitor", [True, False])
def test_status_does_not_report_a_growing_backlog_for_rare_changes_on_a_busy_server(monitor: bool) -> None:
    """Debezium confirms a change to the slot only with the next one."""
    samples = []
    for second in range(0, 900, 10):
        changes = second // 120
        stored, confirmed = ((max(0, number) * 120) ** 2 for number in (changes, changes - 1))
        sample = look(second, changes, changes, wal=second**2, confirmed=confirmed)
        sample = with_connect(sample, offset_lsn=WAL + stored)
        samples.append(sample if monitor else with_sender(sample, sent_lsn=None, received_lsn=None))
    assert {answer.key for answer in verdicts(samples)} == {"unverified"}


def test_status_does_not_call_an_outage_a_normal_delay_while_catching_up() -> None:
    away = [down(look(second, 0, 0, wal=60 * MIB)) for second in range(0, 600, 20)]
    answer = verdict(*away, look(600, 0, 0, wal=60 * MIB))
    assert answer.key == "catching_up"
    assert "10 min" not in answer.cause


# --- a snapshot --------------------------------------------------------------------------------


def test_a_snapshot_repeatedly_killed_by_the_idle_transaction_timeout_stays_a_warning() -> None:
    samples = timing_out(snapshots(40, 40, 40), "2s")
    seen_rarely = [
        one if n % 4 == 0 and n else with_postgres(one, transactions=()) for n, one in enumerate(samples)
    ]
    answers = verdicts(seen_rarely)
    assert Severity.OK not in {answer.severity for answer in answers}
    assert all("idle_in_transaction_session_timeout = 2 s" in answer.cause for answer in answers)
    assert "has started again 2 times" in answers[-1].cause


@pytest.mark.parametrize(("offset", "is_named"), [(None, True), (WAL, False)])
def test_idle_transaction_timeout_is_blamed_only_before_the_connector_has_streamed(
    offset: int | None, is_named: bool
) -> None:
    samples = [with_connect(down(look(second, 0, 0)), offset_lsn=offset) for second in range(0, 60, 10)]
    answer = verdict(*timing_out(samples, "100ms"))
    assert answer.key == "connector_down"
    assert ("idle_in_transaction_session_timeout = 100 ms" in answer.cause) == is_named


# --- a missing topic ---------------------------------------------------------------------------


def without_auto_creation(sample: Sample) -> Sample:
    assert isinstance(sample.kafka, KafkaSample)
    return replace(sample, kafka=replace(sample.kafka, may_create_topics=False))


def blocked(*, items: int = 1, rows_per_second: int = 1) -> list[Sample]:
    """The connector delivers for a minute. Then s.items gets its first rows, and nothing arrives anymore."""
    working = [look(at, at, at, wal=at, confirmed=at) for at in range(0, 61, 10)]
    return working + [
        look(at, 60 + (at - 60) * rows_per_second, 60, items=items, wal=at, confirmed=60)
        for at in range(70, 2400, 20)
    ]


@pytest.mark.parametrize("rows_per_second", [0, 1])
@pytest.mark.parametrize("is_setting_known", [True, False])
def test_a_missing_topic_that_blocks_delivery_is_reported_as_the_cause(
    rows_per_second: int, is_setting_known: bool
) -> None:
    samples = blocked(rows_per_second=rows_per_second)
    answers = verdicts(map(without_auto_creation, samples) if is_setting_known else samples)
    assert all("has no topic p.s.items" in one.cause for one in answers[7 if is_setting_known else 12 :])
    assert answers[-1].severity is Severity.CRITICAL
    assert "events_unknown" not in codes(answers)


def test_first_status_run_reports_a_missing_topic_unless_records_are_arriving() -> None:
    def first_look(items: int, records: int) -> Verdict:
        return verdict(
            *(without_auto_creation(look(at, 9, n, items=items)) for at, n in ((0, 5), (2, records)))
        )

    assert "Either a change is already waiting" in first_look(items=1, records=5).cause
    assert first_look(items=1, records=6).severity is Severity.OK
    assert first_look(items=0, records=5).severity is Severity.OK


def test_a_missing_topic_is_not_blamed_if_it_is_unneeded_or_auto_created() -> None:
    empty = map(without_auto_creation, blocked(items=0))
    by_connect = (configured(sample, CONFIG | CREATES) for sample in blocked())
    for samples in (empty, by_connect):
        assert "p.s.items" not in verdict(*samples).cause
    assert verdict(look(0, 5, 5, items=9), look(300, 5, 5, items=9)).severity is Severity.OK


def test_a_deleted_topic_is_reported_even_if_connect_can_create_topics() -> None:
    samples = [configured(sample, CONFIG | CREATES) for sample in blocked()]
    with_topic = KafkaSample({("p.s.orders", 0): 0, ("p.s.items", 0): 0}, {}, (), recent={})
    answer = verdict(replace(samples[0], kafka=with_topic), *samples[1:])
    assert (answer.key, answer.severity) == ("kafka_not_acking", Severity.CRITICAL)
    assert "topic p.s.items has been deleted" in answer.cause


# --- a pause -----------------------------------------------------------------------------------

INTERRUPTIONS: dict[str, Callable[[Sample], Sample]] = {
    "paused": lambda one: with_connect(one, state="PAUSED", tasks=(TaskSample(0, "PAUSED"),)),
    "stopped": lambda one: with_connect(down(one), state="STOPPED", tasks=()),
    "failed": lambda one: with_connect(one, tasks=(TaskSample(0, "FAILED"),)),
    "Kafka is down": lambda one: replace(one, kafka=KAFKA_GONE),
    "Connect is down": lambda one: replace(one, connect=CONNECT_GONE),
    "PostgreSQL is down": lambda one: replace(one, postgres=POSTGRES_GONE),
}


@pytest.mark.parametrize("interrupt", INTERRUPTIONS.values(), ids=INTERRUPTIONS)
@pytest.mark.parametrize("records", [15, 5], ids=["delivered", "skipped"])
def test_watch_reports_undelivered_table_changes_only_after_the_slot_has_passed_them(
    interrupt: Callable[[Sample], Sample], records: int
) -> None:
    before = [look(0, 5, 5), look(5, 15, 5, wal=900)]
    during = [interrupt(look(at, 15, 5, wal=900)) for at in range(10, 400, 30)]
    resumed = look(400, 15, 5, wal=900)
    afterwards = [look(at, 15, records, wal=900, confirmed=900) for at in (410, 420)]

    *waiting, last = verdicts([*before, *during, resumed, *afterwards])
    assert "events_unknown" not in codes(waiting)
    assert last.key == ("events_unknown" if records == 5 else "unverified")


def test_watch_still_reports_skipped_table_changes_after_the_connector_is_paused() -> None:
    skipped = [look(0, 5, 5), *(look(at, 15, 5, wal=900, confirmed=900) for at in (20, 30))]
    paused = INTERRUPTIONS["paused"](look(200, 15, 5, wal=900, confirmed=900))
    assert "events_unknown" in codes([verdict(*skipped, paused)])


def test_changes_delayed_by_a_backlog_or_stalled_producer_are_not_reported_missing() -> None:
    backlog = [look(at, 9000, at, items=int(at > 0), wal=900 * (at > 0)) for at in range(0, 400, 20)]
    stalled = [look(at, at, 0, wal=at) for at in range(0, 400, 20)]
    for samples in (backlog, stalled):
        assert "events_unknown" not in codes(verdicts(configured(one, CONFIG | CREATES) for one in samples))
    assert verdict(*stalled).key == "kafka_not_acking"


def test_a_change_that_a_running_connector_never_confirms_is_reported_as_possibly_lost() -> None:
    answer = verdict(look(0, 5, 5), *(look(at, 6, 5, wal=900) for at in range(5, 120, 10)))
    assert answer.key == "events_unknown"
    assert "snapshot" not in str(answer.next_step.advice)

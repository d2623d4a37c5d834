"""A connector that does what it was told raises no alarm, and only its own topics vouch for it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from outbox_connectors.definition import Capture
from outbox_connectors.definition_file import loading
from outbox_connectors.findings import Severity
from outbox_pipeline.servers.postgres.captured_tables import CapturedTables, SourceTable
from outbox_pipeline.servers.postgres.shell_commands import CommandTarget
from outbox_pipeline.watch.assessment import Assessor
from outbox_pipeline.watch.sources.asked_tables import listing_of
from outbox_pipeline.watch.sources.own_topics import mark_foreign_topics
from outbox_pipeline.watch.sources.sample import KafkaSample, Sample, TableStatistics
from outbox_pipeline.watch.thresholds import Thresholds
from support.pages import ROOT
from support.watch_samples import (
    HEALTHY,
    MIB,
    NAMES,
    NOW,
    PARTITION,
    WAL,
    growing,
    history_of,
    later,
    verdict,
    with_connect,
    with_group,
    with_outbox,
    with_postgres,
    with_reconciliation,
    with_sender,
    with_server,
    with_slot,
)

DEFINITION = loading.load(ROOT / "connectors" / "outbox.yaml", {})
OBSERVED = replace(
    NAMES, topics=(), groups=(), heartbeat_sender="", target=CommandTarget(("--connector", "shop"))
)
OF_TABLES = replace(OBSERVED, target=replace(OBSERVED.target, capture=Capture.TABLES))
ORDERS = SourceTable(1, "s.orders", "s.orders", "s.orders", True, False, True, False, True, True)
UNWRAP = {"transforms": "t", "transforms.t.type": "io.debezium.transforms.ExtractNewRecordState"}
FILTER = {"transforms": "t", "transforms.t.type": "io.debezium.transforms.Filter"}


def captured(config: dict[str, str], *others: SourceTable, **publication: Any) -> CapturedTables:
    config = {"topic.prefix": "p", **config}
    return CapturedTables(config, (ORDERS, *others), "pub", publication_exists=True, **publication)


def look(second: int, tables: CapturedTables, *, wal: int = 0, records: int = 0, **changes: int) -> Sample:
    """The connector has read all WAL, and neither its slot nor its offset has moved."""
    counts = {1: TableStatistics(**changes, since_analyze=sum(changes.values()))}
    listing = replace(listing_of(tables), read_at_wal=WAL + wal)
    sample = with_sender(later(HEALTHY, second, wal=wal), sent_lsn=WAL + wal)
    sample = with_postgres(
        sample, outbox=None, listing=listing, counts=counts, changed_rows=sum(changes.values())
    )
    kafka = KafkaSample({("p.s.orders", 0): records}, {}, (), recent={})
    return replace(sample, names=OF_TABLES, kafka=kafka, reconciliation=None)


def verdicts_of(samples: list[Sample]) -> set[str]:
    assessor = Assessor(Thresholds())
    return {assessor.step(sample).verdict.key for sample in samples}


@pytest.mark.parametrize(
    ("tables", "change", "key"),
    [
        (captured(UNWRAP), "deleted", "unverified"),
        (captured({"skipped.operations": "d"}), "deleted", "unverified"),
        (captured({"skip.messages.without.change": "true"}), "updated", "unverified"),
        (captured({}, operations=("insert",)), "updated", "unverified"),
        (captured({}, row_filters=frozenset({"s.orders"})), "inserted", "unverified"),
        (captured(FILTER), "inserted", "unverified"),
        (captured(UNWRAP), "inserted", "kafka_not_acking"),
        (captured({"topic.naming.strategy": "com.example.Names"}), "deleted", "kafka_not_acking"),
    ],
)
def test_a_change_missing_from_kafka_is_reported_only_if_no_filter_explains_it(
    tables: CapturedTables, change: str, key: str
) -> None:
    samples = [look(second, tables, **{change: int(second > 50)}) for second in range(0, 500, 20)]
    assert verdict(*samples).key == key


def test_watch_reports_stalled_delivery_only_if_kafka_has_fewer_records_than_rows() -> None:
    def key(share: float) -> str:
        seconds = range(0, 400, 10)
        return verdict(*(look(at, captured({}), inserted=at, records=int(at * share)) for at in seconds)).key

    assert (key(1), key(0.5)) == ("unverified", "kafka_not_acking")


def test_no_records_are_expected_from_a_table_omitted_from_a_custom_publication() -> None:
    migrations = replace(ORDERS, oid=2, name="s.migrations", root="s.migrations", published=False)
    tables = captured({"schema.include.list": "s"}, migrations)
    assert [table.name for table in listing_of(tables).asked] == ["s.orders"]
    assert "s.migrations" not in verdict(look(0, tables)).cause


@pytest.mark.parametrize("confirms", [True, False])
def test_bursty_load_triggers_a_slot_warning_only_if_the_connector_never_confirms(confirms: bool) -> None:
    """The slot releases WAL one flush after it has confirmed it. It would last for half an hour."""
    samples, written, confirmed, restart = [], 0, 0, 0
    for second in range(0, 720, 10):
        if not 180 < second < 490:
            written += 5 * MIB
            if second % 60 == 0 and confirms:
                restart, confirmed = confirmed, written

        sample = look(second, captured({}), wal=written, inserted=written // MIB, records=written // MIB)
        safe = 1000 * MIB - (written - restart)
        sample = with_slot(
            sample, confirmed_lsn=WAL + confirmed, restart_lsn=WAL + restart, safe_wal_bytes=safe
        )
        samples.append(with_connect(sample, offset_lsn=WAL + confirmed))

    if confirms:
        assert verdicts_of(samples) == {"unverified"}
    else:
        assert verdict(*samples).key == "time_running_out"


def large_transaction(seconds: int, *, arriving: int = 300_000, wal_rate: int = 8000) -> list[Sample]:
    """300,000 rows are committed at second 20, and 1,000 arrive each second. The slot then stands."""
    samples = [HEALTHY]
    for second in range(20, seconds, 10):
        records = min(arriving, (second - 20) * 1000)
        written = 70 * MIB + (second - 20) * wal_rate
        sample = with_outbox(later(HEALTHY, second, wal=written), inserted=305_000)
        sample = with_slot(sample, confirmed_lsn=WAL + 70 * MIB, safe_wal_bytes=1024 * MIB - written)
        sample = with_connect(with_sender(sample, sent_lsn=WAL + written), offset_lsn=WAL + records * 240)
        samples.append(with_group(sample, 5000 + records, committed={PARTITION: 5000 + records}))
    return samples


def test_a_large_transaction_awaiting_its_offset_flush_causes_no_false_alarm() -> None:
    assert verdicts_of(large_transaction(390)) == {"healthy", "idle"}


def test_watch_still_warns_of_imminent_slot_invalidation_during_a_large_transaction() -> None:
    never_confirmed = large_transaction(430)
    stopped_midway = large_transaction(220, arriving=150_000)
    too_slow = large_transaction(150, wal_rate=4 * MIB)

    for samples in (never_confirmed, stopped_midway, too_slow):
        assert verdict(*samples).key == "time_running_out"


@pytest.mark.parametrize(
    ("template", "topic", "is_used", "key"),
    [
        ("{aggregate_type}", "connect-offsets", False, "reconciliation_stale"),
        ("{aggregate_type}", "__debezium-heartbeat.p", True, "reconciliation_stale"),
        ("{aggregate_type}", "p.transaction", True, "reconciliation_stale"),
        ("p.{aggregate_type}", "p.public.outbox", True, "reconciliation_stale"),
        ("outbox.event.{aggregate_type}", "outbox.event.invoice", False, "reconciliation_stale"),
        ("{aggregate_type}", "order", True, "unverified"),
    ],
)
def test_only_records_in_outbox_topics_are_evidence_of_delivery(
    template: str, topic: str, is_used: bool, key: str
) -> None:
    definition = replace(DEFINITION, destination=replace(DEFINITION.kafka, topic=template))
    config = {"plugin.name": "pgoutput", "database.user": "shop_cdc", "topic.prefix": "p"}
    start = with_reconciliation(replace(HEALTHY, names=OBSERVED), unavailable="no ordered column")
    start = with_connect(start, config=config, used_topics=(topic,) if is_used else ())

    samples = []
    for second in range(0, 100, 20):
        sample = with_outbox(later(start, second, wal=second), inserted=second)
        sample = replace(
            with_slot(sample, confirmed_lsn=WAL + second), kafka=KafkaSample({(topic, 0): second}, {}, ())
        )
        samples.append(mark_foreign_topics(sample, definition))
    assert verdict(*samples).key == key


def test_an_idle_outbox_without_a_definition_gets_advice_to_run_adopt_and_watch() -> None:
    answer = verdict(*(replace(sample, names=OBSERVED) for sample in growing(100, rows=0)))
    assert answer.next_step.command_lines == ("outboxctl -f shop.yaml adopt --connector shop",)
    assert "outboxctl -f shop.yaml watch" in str(answer.next_step.advice)


OLD_LIFE = [later(with_connect(HEALTHY, offset_lsn=WAL, offset_at=NOW), at, wal=at) for at in (0, 30)]
NEW_SERVER = with_server(later(OLD_LIFE[0], 100), system_identifier="7000000000000000002")


def test_watch_resets_its_history_for_a_new_postgres_server_with_the_same_wal_positions() -> None:
    assert verdict(*OLD_LIFE, with_connect(NEW_SERVER, offset_at=NOW + 99)).key == "healthy"
    assert not history_of([*OLD_LIFE, NEW_SERVER]).buckets


def test_a_stored_offset_from_a_replaced_server_is_critical() -> None:
    answer = verdict(*OLD_LIFE, NEW_SERVER)
    assert (answer.key, answer.severity) == ("history_diverged", Severity.CRITICAL)


def test_status_advice_for_an_empty_new_postgres_server_ignores_the_old_servers_history() -> None:
    empty = with_postgres(NEW_SERVER, slots=(), publication=None, outbox=None)
    empty = with_connect(empty, state=None, tasks=(), config=None, offset_lsn=None)
    assert verdict(*OLD_LIFE, empty).next_step == verdict(empty).next_step

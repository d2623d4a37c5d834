"""The evidence for each table: its statistics beside the growth of its topic."""

from __future__ import annotations

import os
from dataclasses import replace
from math import ceil
from pathlib import Path
from typing import Any

import pytest

from outbox_connectors.connector.config_view import matches, passes_filters
from outbox_connectors.connector.table_topics import heartbeat_bypass, table_topics
from outbox_connectors.definition import Capture
from outbox_connectors.definition_file import loading
from outbox_connectors.findings import NextStep, Severity
from outbox_pipeline.database_checks import missing_heartbeat
from outbox_pipeline.servers.postgres.captured_tables import CapturedTables, SourceTable
from outbox_pipeline.watch.assessment import Assessor
from outbox_pipeline.watch.past import history
from outbox_pipeline.watch.past.arrivals import compared, scope_of, written_off
from outbox_pipeline.watch.past.expected_changes import committed_rows
from outbox_pipeline.watch.past.gap_files import GapFiles
from outbox_pipeline.watch.run.gap_memory import GapMemory
from outbox_pipeline.watch.sources.asked_tables import listing_of
from outbox_pipeline.watch.sources.sample import KafkaSample, Sample, TableStatistics
from outbox_pipeline.watch.thresholds import Thresholds
from support.watch_samples import (
    HEALTHY,
    NAMES,
    PUBLICATION,
    WAL,
    history_of,
    later,
    verdict,
    with_connect,
    with_outbox,
    with_postgres,
    with_sender,
    with_server,
    with_slot,
)

CONFIG = {"topic.prefix": "p", "table.include.list": "s.orders,s.items"}
PGOUTPUT = {**CONFIG, "plugin.name": "pgoutput"}
OF_KAFKA = "org.apache.kafka.connect.transforms."
OF_TABLES = replace(
    loading.load(Path(__file__).parents[3] / "connectors" / "outbox.yaml", {}), captured=Capture.TABLES
)
CONNECTOR = replace(
    with_postgres(HEALTHY, outbox=None),
    names=replace(
        NAMES, table="", topics=(), groups=(), target=replace(NAMES.target, capture=Capture.TABLES)
    ),
    reconciliation=None,
)


def table(oid: int, name: str, **changes: Any) -> SourceTable:
    return replace(SourceTable(oid, name, name, name, True, False, True, False, True, True), **changes)


ORDERS, ITEMS = table(1, "s.orders"), table(2, "s.items")


def live(*tables: SourceTable, config: dict[str, str] = CONFIG, **publication: Any) -> CapturedTables:
    return CapturedTables(config, tables or (ORDERS, ITEMS), "p", publication_exists=True, **publication)


def look(seconds: int, rows: int, records: int, tables: CapturedTables | None = None) -> Sample:
    """A sample with this many rows and records of table 1, while table 2 flows and the slot keeps up."""
    listing = replace(listing_of(tables or live()), read_at_wal=WAL + seconds)
    counts = {oid: TableStatistics(n, 0, 0, n, n) for oid, n in ((1, rows), (2, seconds))}
    sample = with_postgres(later(CONNECTOR, seconds, wal=seconds), listing=listing, counts=counts)
    sample = with_sender(with_slot(sample, confirmed_lsn=WAL + seconds), sent_lsn=WAL + seconds)
    ends = {("p.s.orders", 0): records, ("p.s.items", 0): seconds}
    sample = with_connect(sample, offset_lsn=WAL + seconds, used_topics=("p.s.items",))
    return replace(sample, kafka=KafkaSample(ends, {}, (), recent={}))


def loss(tables: CapturedTables | None = None) -> list[Sample]:
    """Two runs from cron, between which ten rows were lost."""
    return [look(0, 5, 5), look(2, 5, 5), look(300, 15, 5, tables), look(302, 15, 5, tables)]


def test_a_table_with_changes_but_no_records_is_reported_until_a_record_arrives() -> None:
    answer = verdict(*loss())
    assert (answer.key, answer.severity) == ("events_unknown", Severity.WARNING)
    assert (answer.evidence["tables"], answer.evidence["rows"]) == (["s.orders"], 10)
    assert verdict(*loss(), look(4000, 15, 5)).key == "events_unknown"
    assert "arrived from 2 of 2 tables" in verdict(*loss(), look(600, 16, 6)).cause


@pytest.mark.parametrize("afterwards", [look(600, 16, 6), look(90_000, 15, 5)], ids=["a record", "a day"])
def test_skipped_rows_are_reported_until_an_operator_writes_them_off(
    afterwards: Sample, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    assessor = Assessor(Thresholds(), note_gaps=GapMemory(OF_TABLES, store=False).record_gaps)
    *_, skipping, later_on = (assessor.step(sample).verdict for sample in (*loss(), afterwards))
    assert (skipping.evidence["tables"], skipping.findings) == (["s.orders"], ())
    assert (later_on.key, later_on.severity) == ("events_unknown", Severity.WARNING)
    assert "changes to s.orders that produced no record" in later_on.cause
    assert "write-off" in later_on.next_step.command_line
    files = GapFiles.of(os.environ, OF_TABLES)
    files.write_off(files.read(), "rebuilt")
    assert assessor.step(later(afterwards, 2)).verdict.severity is Severity.OK


def test_acknowledging_a_data_loss_covers_only_the_rows_that_status_had_shown() -> None:
    arrivals = history_of(loss()).arrivals
    orders, items = (scope_of(entry, ceil(loss()[-1].at * 1000)) for entry in arrivals.tables)
    assert written_off(arrivals, [items]) == arrivals
    accepted = written_off(arrivals, [orders])
    assert [entry.rows for entry in accepted.tables] == [0, 0]
    for before, rows in ((accepted, 3), (arrivals, 13)):
        lost_again = written_off(compared(before, look(600, 18, 5)), [orders])
        assert [entry.rows for entry in lost_again.tables] == [rows, 0]


def test_first_status_run_explains_that_it_observed_tables_only_briefly() -> None:
    answer = verdict(look(0, 5, 0), look(2, 5, 0))
    assert answer.severity is Severity.OK
    assert "in the last 2 s, changes arrived from 1 of 2 tables, 1 was quiet" in answer.cause
    assert "empty although there are rows in s.orders" in answer.cause
    assert "between two runs" in answer.cause


@pytest.mark.parametrize(
    ("rows", "records", "key"),
    [
        (200, 0, "events_unknown"),
        (200, 1, "events_unknown"),
        (200, 200, "unverified"),
        (0, 0, "unverified"),
    ],
)
def test_a_recreated_table_is_reported_if_its_rows_produce_no_records(
    rows: int, records: int, key: str
) -> None:
    def replaced(seconds: int) -> Sample:
        sample = look(seconds, 0, 5 + records, live(table(3, "s.orders"), ITEMS))
        counts = {oid: TableStatistics(n, 0, 0, n, n) for oid, n in ((3, rows), (2, seconds))}
        return with_postgres(sample, counts=counts)

    assert verdict(look(0, 5, 5), look(2, 5, 5), replaced(300), replaced(302)).key == key


def test_a_renamed_table_is_still_checked_until_it_is_excluded_or_replaced() -> None:
    renamed = table(1, "s.purchases")
    assert "s.purchases (renamed from s.orders)" in verdict(*loss(live(renamed, ITEMS))).cause
    without_it = live(renamed, ITEMS, config={**CONFIG, "table.include.list": "s.items"})
    for tables in (without_it, live(renamed, ITEMS, table(3, "s.orders"))):
        assert verdict(*loss(tables)).severity is Severity.OK


def test_delayed_table_statistics_do_not_cause_a_false_loss_warning() -> None:
    late = [look(0, 5, 5), look(2, 6, 15), look(900, 6, 15), look(3000, 15, 15), look(3002, 15, 15)]
    assert verdict(*late).severity is Severity.OK
    assert verdict(*late, look(3300, 16, 15), look(3302, 16, 15)).key == "events_unknown"
    first, *others = loss()
    just_delivered = KafkaSample({("p.s.orders", 0): 5}, {}, (), recent={"p.s.orders": 10})
    assert verdict(replace(first, kafka=just_delivered), *others).severity is Severity.OK


def test_watch_reports_unconfirmed_rows_missing_only_once_postgres_has_sent_them() -> None:
    standing = [with_slot(sample, confirmed_lsn=WAL) for sample in (*loss(), look(400, 15, 5))]
    assert "events_unknown" in {finding.code for finding in verdict(*standing).all_findings}
    behind = [with_sender(sample, sent_lsn=WAL) for sample in standing]
    assert "events_unknown" not in {finding.code for finding in verdict(*behind).all_findings}


@pytest.mark.parametrize(
    ("tables", "words"),
    [
        (live(row_filters=frozenset({"s.orders"})), "row filter"),
        (live(config={**CONFIG, "transforms": "f", "transforms.f.type": f"{OF_KAFKA}Filter"}), "drop or"),
        (live(config={**CONFIG, "topic.naming.strategy": "com.example.Names"}), "topic.naming.strategy"),
        (live(config={**CONFIG, "skipped.operations": "c"}), "1 was quiet"),
    ],
)
def test_rows_that_may_be_filtered_or_rerouted_are_not_reported_as_lost(
    tables: CapturedTables, words: str
) -> None:
    answer = verdict(*loss(tables))
    assert answer.severity is Severity.OK
    assert words in answer.cause


def test_status_without_kafka_access_learns_from_connect_that_a_topic_was_never_used() -> None:
    blind = [replace(sample, kafka=None) for sample in loss()]
    assert "Connect has never used topic p.s.orders" in verdict(*blind).cause
    for used in (("p.s.orders", "p.s.items"), None):
        answer = verdict(*(with_connect(sample, used_topics=used) for sample in blind))
        assert "2 could not be checked" in answer.cause


def test_loss_warning_mentions_a_topic_that_was_never_created() -> None:
    without_it = KafkaSample({("p.s.items", 0): 300}, {}, ())
    samples = (replace(sample, kafka=without_it) for sample in loss())
    assert "topic p.s.orders does not exist" in verdict(*samples).cause


def test_loss_warning_gives_a_deleted_topic_as_the_cause() -> None:
    first, *others = loss()
    without_it = KafkaSample({("p.s.items", 0): 300}, {}, ())
    answer = verdict(first, *(replace(sample, kafka=without_it) for sample in others[1:]))
    assert "topic p.s.orders has been deleted" in answer.cause


def test_status_explains_that_hidden_topics_and_standby_tables_cannot_be_checked() -> None:
    used = ("p.s.orders", "p.s.items")
    hidden = [replace(with_connect(one, used_topics=used), kafka=KafkaSample({}, {}, ())) for one in loss()]
    assert "not visible" in verdict(*hidden).cause
    assert "is a standby" in verdict(*(with_server(one, in_recovery=True) for one in loss())).cause


@pytest.mark.parametrize(
    ("after", "operations", "rows"),
    [
        (TableStatistics(110, 0, 0, 110, 60), "cdu", 10),
        (TableStatistics(110, 0, 0, 100, 50), "cdu", 0),  # rolled back
        (TableStatistics(110, 0, 0, 340, 0, 1), "cdu", None),  # rolled back, and a new estimate
        (TableStatistics(900, 0, 0, 900, 0, 1), "cdu", 800),  # analyzed because of these rows
        (TableStatistics(100, 90, 0, 100, 7, 1), "cdu", 7),
        (
            TableStatistics(110, 9, 0, 100, 59),
            "c",
            0,
        ),  # the inserts were rolled back, the updates are skipped
        (TableStatistics(3, 0, 0, 3, 3), "cdu", None),  # reset
    ],
)
def test_committed_row_count_from_table_statistics_excludes_rollbacks(
    after: TableStatistics, operations: str, rows: int | None
) -> None:
    assert committed_rows(TableStatistics(100, 0, 0, 100, 50), after, operations) == rows


def test_rows_of_partitions_and_child_tables_are_mapped_to_the_right_topic() -> None:
    root = table(1, "s.orders", holds_rows=False)
    leaves = [table(oid, f"s.orders_{oid}", root="s.orders", parent=1) for oid in (3, 4)]
    (asked,) = listing_of(live(root, *leaves, via_root=True)).asked
    assert (asked.name, asked.oids, asked.topics) == ("s.orders", (3, 4), ("p.s.orders",))
    own, inherited = listing_of(live(ORDERS, table(3, "internal.chunk", parent=1))).asked
    assert (own.oids, inherited.oids, inherited.topics) == ((1,), (3,), ("p.internal.chunk",))
    assert inherited.name.startswith("s.orders")


def test_table_topic_names_follow_debezium_naming_and_regex_routing() -> None:
    assert table_topics({"topic.prefix": "p", "topic.delimiter": "-"}).topic_of("s.ä b") == "p-s-__b"
    route = {
        "transforms": "r",
        "transforms.r.type": f"{OF_KAFKA}RegexRouter",
        "transforms.r.regex": r"p\.(?<schema>s)\.(.*)",
        "transforms.r.replacement": "cdc.$2",
    }
    topics = table_topics({**CONFIG, **route})
    assert (topics.topic_of("s.orders"), topics.topic_of("t.x"), topics.unknown) == (
        "cdc.orders",
        "p.t.x",
        "",
    )
    assert table_topics({**CONFIG, **route, "transforms.r.regex": "(p+)+"}).topic_of("s.orders") is None
    assert table_topics({**CONFIG, **route, "transforms.r.predicate": "some"}).unknown


@pytest.mark.parametrize(
    ("kind", "options", "is_known"),
    [
        (f"{OF_KAFKA}InsertField$Value", {}, True),
        (f"{OF_KAFKA}RegexRouter", {"regex": r"p\.s\.(.*)", "replacement": "$1"}, True),
        (f"{OF_KAFKA}RegexRouter", {"regex": "(.*)", "replacement": "cdc.$1"}, False),
        (f"{OF_KAFKA}Filter", {}, False),
        ("io.debezium.transforms.ExtractNewRecordState", {}, True),
        ("io.debezium.transforms.ExtractNewRecordState", {"route.by.field": "destination"}, False),
    ],
)
def test_heartbeat_topic_is_unknown_if_a_transformation_may_reroute_or_drop_it(
    kind: str, options: dict[str, str], is_known: bool
) -> None:
    config = {**CONFIG, "heartbeat.interval.ms": "1000", "transforms": "t", "transforms.t.type": kind}
    topics = table_topics(config | {f"transforms.t.{key}": value for key, value in options.items()})
    assert topics.heartbeat_topic == ("__debezium-heartbeat.p" if is_known else "")


@pytest.mark.parametrize("entry", ["s.orders", r"S\.Orders", "s.ord.rs", "s.order.", "orders", r"s\.o\.ders"])
@pytest.mark.parametrize("name", ["s.orders", "S.ORDERS", "s_orders", "s.orders2", "as.orders", "s.o.ders"])
def test_plain_names_in_the_table_include_list_are_matched_as_regexes(entry: str, name: str) -> None:
    assert passes_filters({"table.include.list": entry}, name) == matches(f"(?i){entry}", name)


def test_per_table_delivery_history_is_saved_between_runs(tmp_path: Path) -> None:
    past = history_of(loss(live(table(1, "s.purchases"), ITEMS)))
    history.save(tmp_path / "history.json", past)
    assert history.load(tmp_path / "history.json").arrivals == past.arrivals


def partial_loss(rows: int, records: int, tables: CapturedTables | None = None) -> list[Sample]:
    """Runs from cron. After the first, the table has this many rows and its topic this many records."""
    later_runs = (look(seconds, rows, records, tables) for seconds in (300, 302))
    return [look(0, 5, 5, tables), look(2, 5, 5, tables), *later_runs]


def test_a_partial_loss_is_reported_even_though_the_topic_grows() -> None:
    samples = partial_loss(5270, 255)
    answer = verdict(*samples)
    assert (answer.key, answer.evidence["rows"]) == ("events_unknown", 5015)
    assert "has received fewer records than that" in answer.cause
    assert "arrived from 1 of 2 tables" in verdict(*samples[:3]).cause


@pytest.mark.parametrize("looks", [3, 4], ids=["before the slot has passed it", "afterwards"])
def test_watch_does_not_report_a_partial_loss_of_rows_again_once_it_is_acknowledged(looks: int) -> None:
    samples = partial_loss(5270, 255)[:looks]
    arrivals = history_of(samples).arrivals
    arrivals = written_off(arrivals, [scope_of(arrivals.tables[0], ceil(samples[-1].at * 1000))])
    for seconds in (600, 602, 604):
        arrivals = compared(arrivals, look(seconds, 5280, 265))
        assert not arrivals.tables[0].passed


def test_a_backlog_on_a_growing_topic_is_not_reported_as_a_loss() -> None:
    first, second, *behind = partial_loss(5270, 255)
    samples = [first, second, *(with_slot(one, confirmed_lsn=WAL + 2) for one in behind)]
    assert "events_unknown" not in {finding.code for finding in verdict(*samples).all_findings}
    assert (
        "arrived from 2 of 2 tables" in verdict(*samples, look(600, 5270, 5270), look(602, 5270, 5270)).cause
    )


def test_status_calls_a_table_unchecked_if_its_shortfall_of_records_may_be_harmless() -> None:
    first, *others = partial_loss(5270, 255)
    assert isinstance(first.kafka, KafkaSample)
    counted_late = [replace(first, kafka=replace(first.kafka, recent={"p.s.orders": 5015})), *others]
    filtered = partial_loss(5270, 255, live(row_filters=frozenset({"s.orders"})))
    for samples in (counted_late, filtered, partial_loss(60, 10)):
        answer = verdict(*samples)
        assert answer.severity is Severity.OK
        assert "arrived from 1 of 2 tables, 1 could not be checked (s.orders" in answer.cause


def test_status_claims_no_table_as_verified_if_it_cannot_evaluate_table_include_list() -> None:
    tables = live(config={**CONFIG, "table.include.list": r"s.items,s\.\p{Alpha}+"})
    cause = verdict(*partial_loss(9, 9, tables)).cause
    assert r"only the connector can evaluate s\.\p{Alpha}+ in table.include.list" in cause
    assert "changes arrived from" not in cause


def test_a_table_with_a_non_ascii_name_and_missing_records_is_reported_as_unchecked() -> None:
    tables = live(table(1, "s.zé"), ITEMS, config={"topic.prefix": "p"})
    answer = verdict(*partial_loss(15, 5, tables))
    assert answer.severity is Severity.OK
    assert "1 could not be checked (s.zé" in answer.cause


def test_heartbeat_advice_bypasses_transformations_that_may_fail_on_heartbeats() -> None:
    def step(config: dict[str, str]) -> NextStep:
        finding = missing_heartbeat.check(live(config=config))
        assert finding is not None
        return finding.next_step

    unwrap = {
        **CONFIG,
        "transforms": "u",
        "transforms.u.type": "io.debezium.transforms.ExtractNewRecordState",
    }
    assert "predicate" not in str(step(unwrap).advice)
    keyed = {**unwrap, "transforms": "u,k", "transforms.k.type": f"{OF_KAFKA}ValueToKey", "predicates": "x"}
    bypass = heartbeat_bypass(keyed, "s.beat")
    assert bypass == {
        "predicates": "x,debezium_heartbeat",
        "predicates.debezium_heartbeat.type": f"{OF_KAFKA}predicates.TopicNameMatches",
        "predicates.debezium_heartbeat.pattern": "__debezium-heartbeat.p|p.s.beat",
        "transforms.k.predicate": "debezium_heartbeat",
        "transforms.k.negate": "true",
    }
    assert 'transforms.k.negate="true"' in str(step(keyed).advice)
    assert heartbeat_bypass(keyed | bypass, "s.beat") == {}
    with_its_own = step({**keyed, "transforms.k.predicate": "x"})
    assert "heartbeat.interval.ms" not in str(with_its_own.advice)
    assert not with_its_own.command_line


def test_suggested_heartbeat_query_uses_insert_if_updates_are_not_published() -> None:
    finding = missing_heartbeat.check(live(operations=("insert",)))
    assert finding is not None
    assert "; INSERT INTO" in str(finding.next_step.advice)
    assert "GRANT SELECT, INSERT, DELETE" in finding.next_step.command_line


@pytest.mark.parametrize(
    ("rows", "connect", "is_reported"),
    [
        (5, {}, True),
        (0, {}, False),
        (5, {"used_topics": None}, False),
        (5, {"used_topics": ("p.s.orders",)}, False),
        (5, {"offset_lsn": WAL}, False),
        (5, {"config": {**PGOUTPUT, "snapshot.mode": "no_data"}}, False),
        (5, {"config": {**PGOUTPUT, "snapshot.include.collection.list": "s.items"}}, False),
    ],
)
def test_a_snapshot_that_produces_no_records_is_reported(
    rows: int, connect: dict[str, Any], is_reported: bool
) -> None:
    silent = with_connect(look(0, rows, 0), config=PGOUTPUT, offset_lsn=None, used_topics=())
    sample = replace(with_connect(silent, **connect), kafka=None)
    assert (verdict(sample, later(sample, 2)).key == "kafka_not_acking") is is_reported


@pytest.mark.parametrize(
    ("rows", "has_row_filter", "config", "is_reported"),
    [
        (5000, False, {}, True),
        (0, False, {}, False),
        (5000, True, {}, False),
        (5000, False, {"transforms": "own", "transforms.own.type": "com.example.Filter"}, False),
    ],
    ids=["unfiltered", "empty", "row filter", "unknown transformation"],
)
def test_an_unfiltered_outbox_with_rows_but_no_records_is_reported(
    rows: int, has_row_filter: bool, config: dict[str, str], is_reported: bool
) -> None:
    sample = with_outbox(HEALTHY, inserted=rows, live=rows)
    sample = with_postgres(sample, publication=replace(PUBLICATION, row_filter=has_row_filter))
    sample = with_connect(
        sample, config={"plugin.name": "pgoutput", **config}, offset_lsn=None, used_topics=()
    )
    sample = replace(sample, kafka=None)
    assert (verdict(sample, later(sample, 2)).key == "kafka_not_acking") is is_reported

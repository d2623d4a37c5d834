"""A connector of ordinary tables that does not stream yet, and runs of `status` that are far apart."""

from __future__ import annotations

from dataclasses import replace

import pytest

from outbox_connectors.definition import Capture
from outbox_connectors.findings import Finding
from outbox_pipeline.connect.source_server import on_same_slot
from outbox_pipeline.database_checks import captured_table, connector_privileges, missing_heartbeat
from outbox_pipeline.servers.postgres.captured_tables import CapturedTables, ConnectorPrivileges, SourceTable
from outbox_pipeline.servers.postgres.shell_commands import CommandTarget
from outbox_pipeline.watch.assessment import Assessor
from outbox_pipeline.watch.past.history import History
from outbox_pipeline.watch.sources.sample import DiskSample, SentTable, TaskSample, WatchedNames
from outbox_pipeline.watch.thresholds import Thresholds
from support import watch_samples as samples
from support.watch_samples import MIB, later, verdict, with_connect, with_postgres, with_slot

NAMES = replace(samples.NAMES, target=CommandTarget(("--connector", "shop"), capture=Capture.TABLES))
TABLES = with_postgres(replace(samples.HEALTHY, names=NAMES, reconciliation=None), outbox=None)
REASON = "PSQLException: ERROR: must be superuser to create FOR ALL TABLES publication"


def lacking(privileges: ConnectorPrivileges) -> tuple[Finding, ...]:
    return tuple(connector_privileges.findings(privileges, streams=True, takes_snapshot=True))


def test_a_failed_first_connector_start_is_not_reported_as_a_missing_slot() -> None:
    failed = with_connect(TABLES, tasks=(TaskSample(0, "FAILED", REASON, exceptions=(REASON,)),))
    failed = with_postgres(failed, slots=(), publication=None)
    first = verdict(with_connect(failed, offset_lsn=None))
    assert first.key == "task_failed"
    assert REASON in dict(first.details)["error"]
    assert verdict(failed).key == "slot_missing", "with a stored offset, there was a slot"


@pytest.mark.parametrize(
    ("error", "words"),
    [
        ("must be superuser to create FOR ALL TABLES publication", "publication.autocreate.mode"),
        ("must be owner of table orders", "publication.autocreate.mode"),
        ("permission denied for table orders", "GRANT SELECT ON shop.orders TO "),
        ("something new", "worker's log"),
    ],
)
def test_task_failures_from_missing_privileges_get_a_matching_fix(error: str, words: str) -> None:
    reason = f"PSQLException: ERROR: {error}"
    failed = with_connect(
        samples.down(TABLES), tasks=(TaskSample(0, "FAILED", reason, exceptions=(reason,)),)
    )
    failed = with_postgres(failed, problems=lacking(ConnectorPrivileges("cdc", True, ["shop.orders"], [])))
    assert words in str(verdict(failed).next_step)


@pytest.mark.parametrize("may_replicate", [False, True])
def test_suggested_grant_does_not_embed_the_role_name_from_the_connector_config(may_replicate: bool) -> None:
    privileges = ConnectorPrivileges("reporting", may_replicate, ["hr.salaries"], ["hr"])
    down = with_connect(with_postgres(samples.down(TABLES), problems=lacking(privileges)), offset_type=None)

    step = verdict(down).next_step
    assert "from the connector's configuration, so review" in str(step.advice)
    assert "CONNECTOR_ROLE=reporting" in str(step.advice)
    assert "reporting" not in step.command_line


def test_a_missing_privilege_is_reported_as_the_cause_of_an_unread_slot() -> None:
    problems = lacking(ConnectorPrivileges("cdc", True, ["shop.orders"], []))
    down = with_postgres(samples.down(TABLES), problems=problems)
    answer = verdict(with_connect(down, state="RUNNING", tasks=(TaskSample(0, "RUNNING"),)))
    assert (answer.key, "cannot read shop.orders" in answer.cause) == ("connector_down", True)
    assert "database_problem" not in samples.outranked(answer)


def test_status_identifies_the_transaction_that_blocks_slot_creation() -> None:
    waiting = with_postgres(with_slot(TABLES, confirmed_lsn=None), transactions=(samples.WRITER,))
    answer = verdict(with_connect(waiting, offset_lsn=None, tasks=()))
    assert answer.severity == "warning"
    assert any("backend 555" in finding.cause for finding in answer.all_findings[:1])


def test_a_running_connector_without_a_task_is_reported_as_down() -> None:
    assert verdict(with_connect(TABLES, tasks=())).key == "connector_down"


@pytest.mark.parametrize("pause", [130, 600, 3600])
def test_a_short_wal_burst_does_not_dominate_the_disk_full_forecast(pause: int) -> None:
    stopped = samples.with_settings(samples.down(TABLES), slot_cap_bytes=None)
    stopped = replace(stopped, disk=DiskSample(free_bytes=4000 * MIB))
    before = later(stopped, pause, wal=pause * MIB // 10)
    left = verdict(stopped, before, later(before, 2, wal=10 * MIB)).seconds_left
    assert left is not None
    assert (left.earliest or 0) > 3600


def test_disk_full_forecast_states_how_much_history_it_is_based_on() -> None:
    stopped = samples.with_settings(samples.down(TABLES), slot_cap_bytes=None)
    stopped = replace(stopped, disk=DiskSample(free_bytes=4000 * MIB))
    quiet = later(stopped, 3 * 3600, wal=10 * MIB)
    busy = verdict(stopped, quiet, later(quiet, 90, wal=90 * MIB))
    assert "from the last 1 min 30 s of history" in dict(busy.details)["time left"]
    assert "from 1 min 30 s of history" in verdict(quiet, later(quiet, 90, wal=90 * MIB)).one_line


def test_suggested_heartbeat_table_is_owned_by_the_connector_user_that_must_publish_it() -> None:
    config = {"publication.autocreate.mode": "filtered", "database.user": "cdc", "slot.name": "shop"}
    live = CapturedTables(config, (), "dbz_publication", publication_exists=True)
    finding = missing_heartbeat.check(live)
    assert finding is not None
    assert 'public.debezium_heartbeat_shop OWNER TO "cdc"' in finding.next_step.command_line


@pytest.mark.parametrize(("age", "key"), [(600, "heartbeat_missing"), (30, "catching_up")])
def test_first_status_run_detects_missing_heartbeats_from_an_old_offset(age: int, key: str) -> None:
    finding = missing_heartbeat.check(CapturedTables({"slot.name": "shop"}, (), "dbz_publication"))
    quiet = with_postgres(later(TABLES, 0, wal=100 * MIB), no_heartbeat=finding, changed_rows=7)
    quiet = samples.with_sender(quiet, sent_lsn=samples.WAL + 100 * MIB)
    quiet = with_connect(quiet, offset_at=samples.NOW - age)
    answer = verdict(quiet, later(quiet, 2))
    assert answer.key == key
    assert ("heartbeat.action.query" in str(answer.next_step.advice)) is (key == "heartbeat_missing")


@pytest.mark.parametrize("limit_mib", [256, 2048])
def test_watch_reports_an_idle_outbox_as_missing_heartbeats_rather_than_stalled(limit_mib: int) -> None:
    """Other tables write WAL so fast that the limit comes into sight in the watch's first minute."""
    idle = with_postgres(samples.HEALTHY, heartbeat_senders=0)
    idle = samples.with_settings(idle, slot_cap_bytes=limit_mib * MIB)
    assessor, keys = Assessor(Thresholds(), History()), []
    for second in range(0, 70, 2):
        wal = (100 + 2 * second) * MIB
        sample = with_slot(later(idle, second, wal=wal), safe_wal_bytes=limit_mib * MIB - wal)
        keys.append(assessor.step(samples.with_sender(sample, sent_lsn=samples.WAL + wal)).verdict.key)
    assert list(dict.fromkeys(keys)) == ["healthy", "heartbeat_missing"]


def test_two_connectors_sharing_one_slot_are_reported() -> None:
    configs = {"shop": {}, "copy": {"slot.name": "debezium"}, "other": {"slot.name": "other"}}
    assert on_same_slot("shop", configs) == ["copy"]
    answer = verdict(with_connect(TABLES, rivals=("copy",)))
    assert (answer.key, answer.evidence) == ("slot_taken", {"connectors": ["copy"]})


def test_status_notes_when_it_could_not_check_for_a_second_connector_on_the_slot() -> None:
    assert any("not check whether another" in one for one in verdict(with_connect(TABLES, rivals=None)).notes)
    assert not any("not checked" in one for one in verdict(TABLES).notes)


def test_exhausted_wal_senders_are_reported_as_the_cause_of_a_down_connector() -> None:
    answer = verdict(samples.with_server(samples.down(TABLES), free_wal_senders=0))
    assert "max_wal_senders" in answer.cause
    assert answer.next_step.command_lines[-1].endswith("restart --failed"), "the task may fail a moment later"


def test_status_notes_that_tolerating_all_errors_drops_records_silently() -> None:
    tolerant = with_connect(TABLES, config={**(samples.CONNECT.config or {}), "errors.tolerance": "all"})
    assert any("dropped silently" in note for note in verdict(tolerant).notes)


def test_status_suggests_a_max_slot_wal_keep_size_of_half_the_free_disk_space() -> None:
    unlimited = samples.with_settings(TABLES, slot_cap_bytes=None)
    assert "4000MB" in verdict(replace(unlimited, disk=DiskSample(8000 * MIB))).next_step.command_line


def test_an_unpublished_signal_table_is_reported() -> None:
    name = "public.signal"
    signal = SourceTable(0, name, name, name, True, False, True, False, False, published=False)
    live = CapturedTables({"signal.data.collection": name}, (signal,), "p", publication_exists=True)
    assert any("signal table" in one.finding.cause for one in captured_table.skipped(live))


@pytest.mark.parametrize(
    ("heartbeat", "topic"), [("0", "shop.public.orders"), ("1000", "__debezium-heartbeat.shop")]
)
def test_a_missing_topic_that_is_not_auto_created_is_reported(heartbeat: str, topic: str) -> None:
    config = {**(samples.CONNECT.config or {}), "topic.prefix": "shop", "heartbeat.interval.ms": heartbeat}
    blocked = with_connect(TABLES, config=config, offset_lsn=None)
    tables = (("public.orders", True), ("public.empty", False), ("public.größen", True))
    blocked = with_postgres(blocked, sent_tables=tuple(SentTable(*table) for table in tables))
    blocked = replace(blocked, kafka=replace(samples.KAFKA, heartbeat_topic=False))
    answer = verdict(blocked, later(blocked, 2))
    assert answer.key == "kafka_not_acking"
    assert topic in answer.cause
    assert answer.evidence["missing_topics"] == list(dict.fromkeys([topic, "shop.public.orders"]))


@pytest.mark.parametrize("names", [samples.NAMES, NAMES], ids=["outbox", "tables"])
@pytest.mark.parametrize("kafka_seen", [True, False])
def test_advice_for_stalled_delivery_includes_restarting_the_connect_worker(
    names: WatchedNames, kafka_seen: bool
) -> None:
    history = [replace(sample, names=names) for sample in samples.growing(200)]
    answer = verdict(*(sample if kafka_seen else replace(sample, kafka=None) for sample in history))
    assert answer.key == "kafka_not_acking"
    assert "runbook, then restart the worker" in str(answer.next_step)

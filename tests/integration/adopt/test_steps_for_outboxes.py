"""The alarms about somebody else's outbox come to an end."""

from __future__ import annotations

import json
import os
import re
import shlex
import time
from pathlib import Path

import pytest
import yaml

from fixtures.existing_outbox import DEBEZIUM_DEFAULT, ExistingOutbox
from outbox_connectors.errors import ExitCode
from outbox_pipeline.adopt.observation import Observer
from outbox_pipeline.servers.state.gap_table import Gap
from outbox_pipeline.watch.past.gap_files import GapFiles
from support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_apply")]

HAS_PASSED = "SELECT FROM pg_replication_slots WHERE slot_name = %s AND confirmed_flush_lsn > %s"


def test_adopting_a_connector_fixes_its_signal_table_failure_and_lets_its_slot_advance(
    existing: ExistingOutbox,
) -> None:
    existing.sql("CREATE TABLE signals (id text PRIMARY KEY, type text, data text)")
    tables = "public.outboxevent,public.signals"
    existing.start(
        DEBEZIUM_DEFAULT, {"table.include.list": tables, "signal.data.collection": "public.signals"}
    )
    existing.sql("""INSERT INTO signals VALUES ('1', 'log', '{"message": "hello"}')""")
    until(lambda: (status := existing.client.status(existing.name)) and status.failed, "the task's failure")

    existing.adopt()
    existing.run("apply")
    assert "no_predicate" not in existing.run("doctor", exits=None).out
    existing.write(3)
    existing.await_delivery()

    ((end,),) = existing.sql("SELECT pg_current_wal_lsn()")

    def has_advanced() -> bool:
        existing.run("watch", "--heartbeat-only", "--once")
        return bool(existing.sql(HAS_PASSED, existing.name, end))

    until(has_advanced, "the slot's advance", pause_seconds=3.0)


def test_adopt_keeps_a_custom_transform_and_reports_the_resulting_limitations(
    existing: ExistingOutbox,
) -> None:
    """Adoption cannot add a heartbeat table then, so `doctor` advises a heartbeat query."""
    stamp = {
        "transforms": "outbox,stamp",
        "transforms.stamp.type": "org.apache.kafka.connect.transforms.InsertHeader",
        "transforms.stamp.header": "origin",
        "transforms.stamp.value.literal": "shop",
    }
    existing.start(DEBEZIUM_DEFAULT, stamp)
    assert "transforms.stamp.type" in existing.adopt()["limits"][0]
    assert "already exists" in existing.run("adopt", "--connector", existing.name, exits=ExitCode.USAGE).err

    findings = existing.run("--json", "doctor", exits=None).document()["findings"]
    (step,) = (finding["next_step"] for finding in findings if finding["code"] == "no_heartbeat")
    with existing.database.connect() as conn:
        conn.execute(shlex.split(step["commands"][0])[-1].encode())

    definition = yaml.safe_load(Path("outbox.yaml").read_text("utf-8"))
    definition["connect"]["config"].update(re.findall(r'([a-z._]+)="(.*?)"', step["advice"]))
    Path("outbox.yaml").write_text(json.dumps(definition), "utf-8")
    assert "delivery was not tested" in existing.run("apply").out
    existing.run("plan")
    for command in (
        ("relay", "--init"),
        ("recover",),
        ("replay", "--aggregate", "order", "1", "--reason", "x"),
    ):
        assert "transforms.stamp.type" in existing.run(*command, exits=ExitCode.REFUSED).err

    ((end,),) = existing.sql("SELECT pg_current_wal_lsn()")
    until(lambda: existing.sql(HAS_PASSED, existing.name, end), "the slot's advance", pause_seconds=1.0)
    existing.assert_consumers_saw_no_difference()


def test_status_forgets_a_data_loss_only_if_database_and_topics_were_both_replaced(
    existing: ExistingOutbox, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    before_the_topics = time.time()
    existing.start(DEBEZIUM_DEFAULT)
    observer = Observer(existing.database.server.connect_url, "status", os.environ, print)
    files = GapFiles.of(os.environ, observer.fetch_definition(existing.name, None))
    ((server,),) = existing.sql("SELECT system_identifier::text FROM pg_control_system()")

    files.record(Gap("all_replaced", "a loss", before_the_topics, server="1"))
    files.record(Gap("database_replaced", "a loss", time.time(), server="1"))
    files.record(Gap("topics_replaced", "a loss", before_the_topics, server=server))
    existing.run("--connector", existing.name, "status", exits=None)
    assert {gap.code for gap in files.read()} == {"database_replaced", "topics_replaced"}

"""What a canary that did not arrive says: the first station of the way that explains it."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from outbox_connectors.definition_file import loading
from outbox_pipeline.connect.canary import PathState, explain_failure
from outbox_pipeline.connect.client import ConnectorStatus, SourceOffset, TaskStatus
from support import watch_samples

DEFINITION = loading.load(Path(__file__).parents[3] / "connectors" / "outbox.yaml", {})
POSITION = 0x16B3748
SLOT = replace(watch_samples.SLOT, restart_lsn=0x16B3700, confirmed_lsn=0x16B3740, failover=True)
OFFSET = SourceOffset("shop", POSITION, POSITION, POSITION, "INSERT", False, {})
RUNNING = ConnectorStatus("shop", "RUNNING", "w:8083", (TaskStatus(0, "RUNNING", "w:8083"),))
FAILED_TASK = TaskStatus(0, "FAILED", "w:8083", "org.apache.kafka.ConnectException: no publication\n\tat x")
HEALTHY = PathState(slot=SLOT, connect_problem="", connector=RUNNING, topic_exists=True, log_end=POSITION + 8)


@pytest.mark.parametrize(
    ("seen", "problem", "remedy"),
    [
        (replace(HEALTHY, slot=None), "slot shop_outbox does not exist", "outboxctl apply"),
        (replace(HEALTHY, slot=None, offset=OFFSET), "slot shop_outbox does not exist", "outboxctl recover"),
        (replace(HEALTHY, slot=replace(SLOT, wal_status="lost")), "slot shop_outbox is lost", "recover"),
        (
            replace(HEALTHY, connect_problem="Connection refused", connector=None),
            "Kafka Connect does not answer: Connection refused",
            "connect.url",
        ),
        (replace(HEALTHY, connector=None), "does not exist", "outboxctl apply"),
        (
            replace(HEALTHY, connector=replace(RUNNING, tasks=(FAILED_TASK,))),
            "task 0 of connector shop-outbox has FAILED: ConnectException: no publication",
            "restart --failed",
        ),
        (replace(HEALTHY, connector=replace(RUNNING, state="PAUSED", tasks=())), "is PAUSED", "status"),
        (
            replace(HEALTHY, slot=replace(SLOT, sender=None)),
            "no process reads slot shop_outbox",
            "worker's log",
        ),
        (
            replace(HEALTHY, slot=replace(SLOT, confirmed_lsn=0x16B3800)),
            "Debezium has read past the canary at 0/16B3748 without delivering it",
            "table.include.list",
        ),
        (
            replace(HEALTHY, topic_exists=False),
            "topic shop.public.outbox_heartbeat does not exist",
            "create the topic",
        ),
        (HEALTHY, "confirmed only up to 0/16B3740; the canary is at 0/16B3748", "backlog"),
        (
            replace(HEALTHY, slot=replace(SLOT, confirmed_lsn=None)),
            "confirmed only up to 0/0",
            "backlog",
        ),
    ],
)
def test_canary_failure_reports_the_first_broken_pipeline_stage(
    seen: PathState, problem: str, remedy: str
) -> None:
    found = explain_failure(seen, DEFINITION, POSITION)
    said, advice = found.cause, str(found.next_step)
    assert problem in said.replace(DEFINITION.connect.connector, "shop-outbox")
    assert remedy in advice

"""An outbox without an ordered column, whose rows cannot be compared and whose events do not arrive."""

from __future__ import annotations

import re
import shlex
from pathlib import Path
from typing import Any

import pytest

from fixtures.existing_outbox import DEBEZIUM_DEFAULT, ExistingOutbox
from outbox_connectors.errors import ExitCode
from support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_apply")]

DROPS_EVENTS = {
    "transforms": "outbox,drop",
    "transforms.drop.type": "org.apache.kafka.connect.transforms.Filter",
    "transforms.drop.predicate": "isNoHeartbeat",
}


def test_status_warns_of_undelivered_rows_in_an_outbox_without_an_ordered_column(
    existing: ExistingOutbox, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def status_after_events() -> dict[str, Any]:
        existing.write(5)
        existing.run("watch", "--heartbeat-only", "--once")
        return existing.run("--json", "status", "--interval", "0.5", exits=None).document()

    def stale() -> dict[str, Any] | None:
        found = status_after_events()
        return found if found["verdict"] == "reconciliation_stale" else None

    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    existing.start(DEBEZIUM_DEFAULT)
    existing.adopt()
    lines = "".join(f"    {key}: {value}\n" for key, value in DROPS_EVENTS.items())
    existing.edit("\n  config:\n", f"\n  config:\n{lines}")
    existing.run("apply")
    delivered = len(existing.written)

    found = until(stale, "the warning", pause_seconds=1.0)
    assert found is not None
    assert (found["severity"], found["connector"]["drift"]) == ("warning", [])
    assert found["reconciliation"]["unavailable"]
    assert 0 < found["evidence"]["rows"] <= len(existing.written) - delivered
    existing.run("status", exits=ExitCode.WARNING)

    (command,) = found["next_step"]["commands"]
    audited = existing.run("--json", *shlex.split(command)[1:], exits=ExitCode.CRITICAL).document()
    assert set(audited["missing"]) == {event_id for _, event_id in existing.written[delivered:]}
    assert existing.run("--json", "status", exits=ExitCode.CRITICAL).document()["verdict"] == "events_missing"


def test_status_reports_a_connector_that_is_blocked_because_its_first_topic_is_missing(
    existing: ExistingOutbox,
) -> None:
    """The rows are older than the first sample, so the statistics show none that waits."""

    def blocked() -> dict[str, Any] | None:
        options = ("--connector", existing.name, "status", "--no-history", "--interval", "0.5")
        found = existing.run("--json", *options, exits=None).document()
        return found if found["verdict"] == "kafka_not_acking" else None

    creation = ("topic.creation.default.partitions", "topic.creation.default.replication.factor")
    properties = {**DEBEZIUM_DEFAULT.properties, **dict.fromkeys(creation)}
    existing.start_tables(DEBEZIUM_DEFAULT.create, properties)
    existing.write(5)

    found = until(blocked, "the warning", pause_seconds=1.0)
    assert found is not None
    assert "has written no record" in found["cause"]

    properties |= dict(re.findall(r'([a-z.]+)="(.*?)"', found["next_step"]["advice"]))
    existing.client.put_config(existing.name, existing.config(properties))
    existing.await_delivery()

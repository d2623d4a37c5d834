"""`outboxctl upgrade-check` on a live pipeline. pg_upgrade itself runs in tests/upgrades."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from fixtures.provision import Pipeline, run_outboxctl
from fixtures.stack import Database
from outbox_connectors.errors import ExitCode
from support.waiting import until

pytestmark = pytest.mark.usefixtures("quick_apply")


def test_events_in_the_slot_are_counted_and_stay_there(own_pipeline: Pipeline) -> None:
    def causes(target: str) -> dict[str, str]:
        answer = own_pipeline.run("upgrade-check", "--to", target, "--json")
        assert answer.code == ExitCode.CRITICAL, answer.err
        return {found["code"]: found["cause"] for found in answer.document()["findings"]}

    assert own_pipeline.run("apply").code == 0
    assert own_pipeline.run("upgrade-check", "--to", "18").code == 0
    assert own_pipeline.run("upgrade-check", "--to", "17").code == ExitCode.USAGE
    with own_pipeline.site.connect(own_pipeline.site.writer):
        assert {"writers_connected", "connector_not_stopped"} <= causes("19").keys()

    assert own_pipeline.run("connectors", "stop").code == 0
    until(lambda: "offset_stored" in causes("19"), "the slot is released", pause_seconds=0.5)
    assert own_pipeline.run("send", "order", "42", "Placed", "{}").code == 0
    for _ in range(2):
        assert causes("19")["events_in_slot"].endswith(": 1")
    assert list(causes("18")) == ["connector_not_running"]


def test_a_relay_to_rabbitmq_needs_only_postgres(database: Database, tmp_path: Path) -> None:
    postgres = {"admin": database.conninfo, "database": database.name}
    relay = {"destination": "rabbitmq", "url": "amqp://app@127.0.0.1:1"}
    file = tmp_path / "outbox.yaml"
    file.write_text(json.dumps({"pipeline": "shop", "postgres": postgres, "relay": relay}))
    assert "next: start the relay" in run_outboxctl(["-f", str(file), "upgrade-check", "--to", "18"], ()).out

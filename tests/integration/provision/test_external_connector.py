"""`connect.managed_by: external`: every command works without Connect's API, or refuses in one line."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from fixtures.existing_outbox import DEBEZIUM_DEFAULT, ExistingOutbox
from outbox_connectors.errors import ExitCode
from support.connector_service import ConnectorService, connector_service
from support.harness import Pipeline
from support.waiting import until

STATUS = ("status", "--json", "--no-history", "--interval", "0.2")


@pytest.fixture
def service(untouched: Pipeline) -> Iterator[ConnectorService]:
    with connector_service(untouched.site.database) as running:
        yield running


@pytest.fixture
def external(untouched: Pipeline, service: ConnectorService) -> Iterator[Pipeline]:
    pipeline = untouched.changed(connect={"url": service.closed_url, "managed_by": "external"})
    yield pipeline
    service.delete()
    assert pipeline.run("destroy", "--yes", "--data").code == ExitCode.OK


def test_commands_report_an_external_connector_that_is_not_reading_its_slot(external: Pipeline) -> None:
    definition = external.site.definition
    assert external.run(*STATUS).document()["next_step"]["commands"][0].endswith(" apply")
    applied = external.run("--json", "apply")
    assert applied.code == ExitCode.DIFFERENT
    assert applied.document()["unread_slots"] == [definition.postgres.slot]
    assert applied.document()["connectors"] == [external.run("render").document()]
    assert external.plan() == {f"connector {definition.connect.connector}": "missing"}
    assert external.run(*STATUS).document()["verdict"] == "connector_down"
    doctor = external.run("--json", "doctor")
    assert {"connector_missing", "connector_external"} <= {f["code"] for f in doctor.document()["findings"]}
    assert "outboxctl connectors" not in doctor.out


def test_commands_that_need_the_connect_api_are_rejected_for_an_external_connector(
    external: Pipeline,
) -> None:
    external.run("apply")
    for command in (
        "connectors list",
        "connectors register",
        "connectors restart --force",
        "connectors offsets reset --yes",
        "switch --to relay",
        "switch --to cdc",
        "reshard 2",
        "watch --restart-failed",
    ):
        answer = external.run(*command.split())
        assert answer.code in (ExitCode.REFUSED, ExitCode.USAGE), (command, answer)
        assert "external" in answer.err, (command, answer)
        assert len(answer.err.splitlines()) == 1, (command, answer)


def test_apply_does_not_silently_recreate_the_dropped_slot_of_an_external_connector(
    external: Pipeline,
) -> None:
    external.run("apply")
    external.sql("SELECT pg_drop_replication_slot({slot})")
    refused = external.run("apply")
    assert (refused.code, "outboxctl recover" in refused.err) == (ExitCode.REFUSED, True)
    assert external.run(*STATUS).document()["next_step"]["commands"][0].endswith(" recover")
    findings = external.run("--json", "doctor").document()["findings"]
    steps = {f["next_step"]["commands"][0].split()[-1] for f in findings if f["code"] == "slot_missing"}
    assert steps == {"recover"}


@pytest.mark.slow
def test_commands_work_with_a_running_external_connector(
    external: Pipeline, service: ConnectorService, tmp_path: Path
) -> None:
    external.run("apply")
    rendered = external.run("render")
    (tmp_path / "connector.json").write_text(rendered.out)
    service.create(rendered.document()["config"])
    event_id = external.run("--json", "send", "order", "1", "OrderPlaced", "{}").document()["id"]
    for command in (
        "apply",
        "plan",
        "audit",
        "prune",
        "slots",
        f"trace {event_id}",
        f"replay --id {event_id} --reason test",
        "write-off --reason test --dry-run",
        "watch --heartbeat-only --once",
        f"connectors validate --file {tmp_path / 'connector.json'}",
    ):
        answer = external.run(*command.split())
        assert answer.code == ExitCode.OK, (command, answer)
    status = until(lambda: (seen := external.run(*STATUS).document())["verdict"] == "healthy" and seen)
    assert status["unreachable"] == []
    assert external.run("--json", "doctor").document()["unreachable"] == []
    refused = external.run("destroy", "--yes")
    assert (refused.code, "delete it in the service" in refused.err) == (ExitCode.REFUSED, True)
    assert external.plan() == {}


@pytest.mark.slow
def test_adopt_command_takes_over_an_external_connector_from_its_json_config_file(
    existing: ExistingOutbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    existing.start(DEBEZIUM_DEFAULT)
    monkeypatch.delenv("OUTBOX_CONNECT_URL")
    config = existing.config(DEBEZIUM_DEFAULT.properties)
    Path("all.json").write_text(json.dumps(config | {"table.include.list": "public.outboxevent.*"}))
    refused = existing.run(
        "adopt", "--file", "all.json", "--connector", existing.name, exits=ExitCode.REFUSED
    )
    assert r"table.include.list=public\.outboxevent " in refused.err

    Path("connector.json").write_text(json.dumps(config))
    report = existing.adopt("--file", "connector.json", "--add-position")
    existing.keep_rows()
    assert "no_heartbeat" in [finding["code"] for finding in report["unsafe"]]
    existing.run("audit")
    (wanted,) = existing.run("--json", "apply", exits=ExitCode.DIFFERENT).document()["connectors"]
    existing.run("watch", "--heartbeat-only", "--once")  # harmless before the connector is corrected
    existing.assert_consumers_saw_no_difference()
    password = {"database.password": config["database.password"]}
    existing.client.put_config(existing.name, wanted["config"] | password)
    until(lambda: existing.run("apply", exits=None).code == ExitCode.OK, "a canary arrives")
    until(lambda: existing.run(*STATUS, exits=None).document()["verdict"] == "healthy")
    existing.assert_consumers_saw_no_difference()

"""`outboxctl connectors` against a real Connect: register, look, pause, stop, resume, restart, delete."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from fixtures.connector import ConnectorPipeline
from fixtures.stack import Stack
from outbox_connectors.errors import ExitCode
from outbox_pipeline import live_pipeline
from outbox_pipeline.connect.registration import fingerprint
from outbox_pipeline.provision.debezium_connector import fetch_wanted_config
from support.harness import run_outboxctl
from support.waiting import PATIENCE_SECONDS, until


def state_of(pipeline: ConnectorPipeline) -> str:
    status = pipeline.connect.status(pipeline.connector)
    return status.state if status else "absent"


@pytest.mark.slow
def test_a_connector_can_be_registered_paused_resumed_restarted_and_deleted(
    pipeline: ConnectorPipeline,
) -> None:
    name = pipeline.connector
    dry = pipeline.outboxctl("register", "--dry-run")
    assert dry.code == 0, dry.text
    assert f"{name}: would be created" in dry.out
    assert "  + topic.prefix = " in dry.out
    assert "  + database.password = ${env:OUTBOX_CDC_PASSWORD}" in dry.out
    assert state_of(pipeline) == "absent"

    created = pipeline.outboxctl("register", "--wait", "2")
    assert created.code == 0, created.text
    assert created.out.startswith(f"{name}: created")
    assert "topic.prefix" not in created.out
    pipeline.wait_until_running()
    looked = pipeline.outboxctl("status")
    assert looked.code == 0, looked.text
    assert "task 0: RUNNING" in looked.out
    again = pipeline.outboxctl("register")
    assert (again.code, again.out) == (0, f"{name}: nothing to change; its task is running\n")

    paused = pipeline.outboxctl("pause")
    assert paused.code == 0, paused.text
    assert state_of(pipeline) == "PAUSED"
    assert pipeline.outboxctl("status").code == 4
    assert pipeline.outboxctl("resume", "--wait", "0").code == 0
    pipeline.wait_until_running()

    stopped = pipeline.outboxctl("stop")
    assert "no task runs; the slot is not in use and keeps WAL" in stopped.out
    refused = pipeline.outboxctl("restart")
    assert refused.code == 1
    assert "is STOPPED: a restart does nothing" in refused.err
    assert pipeline.outboxctl("resume", "--wait", "1").code == 0
    pipeline.wait_until_running()
    assert pipeline.outboxctl("restart", "--wait", "1").code == 0
    pipeline.wait_until_running()
    nothing = pipeline.outboxctl("restart", "--failed", "--json")
    assert nothing.document()["action"] == "none"

    without_terminal = pipeline.outboxctl("delete")
    assert without_terminal.code == 2
    assert "slot" in without_terminal.err
    assert "add --yes" in without_terminal.err
    declined = pipeline.outboxctl("delete", typed="n\n")
    assert (declined.code, "was not confirmed" in declined.err) == (1, True), declined.text
    assert state_of(pipeline) == "RUNNING"
    deleted = pipeline.outboxctl("delete", typed="y\n")
    assert (deleted.code, deleted.out.strip()) == (0, f"{name}: deleted")
    assert state_of(pipeline) == "absent"
    slot = pipeline.definition.postgres.slot
    found = pipeline.conn.execute("SELECT slot_name FROM pg_replication_slots WHERE slot_name = %s", (slot,))
    assert found.fetchone() == (slot,)


@pytest.mark.slow
def test_register_shows_which_settings_change_when_it_updates_a_connector(
    pipeline: ConnectorPipeline,
) -> None:
    pipeline.register()
    text = pipeline.file.read_text()
    changed = text.replace("connect:\n", "connect:\n  config: {poll.interval.ms: 20, max.batch.size: 4096}\n")
    pipeline.file.write_text(changed)
    dry = pipeline.outboxctl("register", "--dry-run", "--json")
    assert dry.code == 0, dry.text
    assert dry.document()["action"] == "update"
    assert dry.document()["changes"] == [
        {"field": "max.batch.size", "have": None, "want": "4096"},
        {"field": "poll.interval.ms", "have": "10", "want": "20"},
    ]
    assert (pipeline.connect.config(pipeline.connector) or {})["poll.interval.ms"] == "10"
    updated = pipeline.outboxctl("register", "--wait", "0")
    assert "  ~ poll.interval.ms = 10 -> 20" in updated.out
    assert (pipeline.connect.config(pipeline.connector) or {})["poll.interval.ms"] == "20"


@pytest.mark.slow
@pytest.mark.parametrize("form", ["named", "bare"])
@pytest.mark.core
def test_a_connector_can_be_registered_from_json_without_a_definition_file(
    pipeline: ConnectorPipeline, tmp_path: Path, form: str
) -> None:
    dry = pipeline.outboxctl("register", "--dry-run", "--json").document()
    config = {change["field"]: change["want"] for change in dry["changes"]}
    config["tasks.max"] = 1  # a number, as people write it
    name = pipeline.connector
    document = {"name": name, "config": config} if form == "named" else config
    file = tmp_path / "connector.json"
    file.write_text(json.dumps(document))
    arguments = [] if form == "named" else [name]
    ran = pipeline.outboxctl("register", *arguments, "--file", str(file), "--wait", "0", definition=False)
    assert ran.code == 0, ran.text
    pipeline.wait_until_running()
    assert pipeline.outboxctl("status", name, definition=False).code == 0
    assert name in pipeline.outboxctl("list", definition=False).out
    assert pipeline.outboxctl("stop", name, definition=False).code == 0


def test_connector_validation_prints_one_line_for_each_invalid_property(pipeline: ConnectorPipeline) -> None:
    text = pipeline.file.read_text()
    wrong = "connect:\n  config: {slot.name: Not-A-Slot, max.queue.size: 1, lsn.flush.mode: sometimes}\n"
    pipeline.file.write_text(text.replace("connect:\n", wrong))
    for verb in ("validate", "register"):
        ran = pipeline.outboxctl(verb)
        assert ran.code == 1, ran.text
        lines = [
            line.split(":")[0].strip()
            for line in ran.out.splitlines()
            if line.startswith("  ") and ": " in line
        ]
        assert {"slot.name", "max.queue.size", "lsn.flush.mode"} <= set(lines), ran.text
    assert state_of(pipeline) == "absent"
    errors = pipeline.outboxctl("validate", "--json").document()["errors"]
    assert {"slot.name", "max.queue.size", "lsn.flush.mode"} <= {error["field"] for error in errors}


def test_register_reports_a_wrong_database_password_without_printing_it(
    pipeline: ConnectorPipeline, tmp_path: Path
) -> None:
    dry = pipeline.outboxctl("register", "--dry-run", "--json").document()
    config = {change["field"]: change["want"] for change in dry["changes"]}
    file = tmp_path / "connector.json"
    file.write_text(
        json.dumps({"name": pipeline.connector, "config": {**config, "database.password": "hunter2"}})
    )
    ran = pipeline.outboxctl("register", "--file", str(file), "--dry-run")
    assert ran.code == 1
    assert "password authentication failed" in ran.text
    assert "because of errors in database.password" in ran.err
    assert "  + database.password = ***" in ran.out
    assert "readable through Connect's REST API" in ran.err
    assert "hunter2" not in ran.text


@pytest.mark.slow
def test_connectors_commands_show_the_root_cause_of_a_failed_task_and_can_restart_it(
    pipeline: ConnectorPipeline,
) -> None:
    publication = pipeline.definition.postgres.publication
    pipeline.conn.execute(f'DROP PUBLICATION "{publication}"'.encode())
    refused = pipeline.outboxctl("register")
    assert refused.code == ExitCode.REFUSED, refused.text
    assert " apply" in refused.err
    ran = pipeline.outboxctl("register", "--accept-change", "--wait", str(int(PATIENCE_SECONDS)))
    assert ran.code == 1, ran.text
    assert "Publication autocreation is disabled" in ran.out
    again = pipeline.outboxctl("register")
    assert again.code == 1, again.text
    assert "restarted; FAILED" in again.out
    assert "Publication autocreation is disabled" in again.out
    looked = pipeline.outboxctl("status", "--json")
    assert looked.code == 5
    assert "Publication autocreation is disabled" in looked.document()["tasks"][0]["why"]
    pipeline.conn.execute(f'CREATE PUBLICATION "{publication}" FOR TABLE outbox'.encode())
    ran = pipeline.outboxctl("restart", "--failed", "--wait", "1")
    assert until(lambda: pipeline.outboxctl("status").code == 0), ran.text


@pytest.mark.slow
def test_register_does_not_report_the_old_failure_after_the_config_is_corrected(
    pipeline: ConnectorPipeline,
) -> None:
    wanted = fetch_wanted_config(
        live_pipeline.Pipeline(pipeline.conn, pipeline.definition, print, lambda: pipeline.connect)
    )
    pipeline.connect.put_config(pipeline.connector, {**wanted, "publication.name": "misspelt"})
    pipeline.wait_until_failed()
    ran = pipeline.outboxctl("register", "--wait", "10")
    assert ran.code == 0, ran.text
    assert "FAILED" not in ran.text
    pipeline.wait_until_running()


@pytest.mark.slow
def test_connector_restart_requires_force_when_postgresql_is_unreachable(pipeline: ConnectorPipeline) -> None:
    pipeline.register()
    pipeline.variables["PGPORT"] = "1"
    ran = pipeline.outboxctl("restart")
    assert ran.code == 7, ran.text
    assert "cannot be compared: PostgreSQL at" in ran.err
    assert "restart --force" in ran.err
    ran = pipeline.outboxctl("restart", "--force", "--wait", "0")
    assert ran.code == 0, ran.text


def test_a_local_connect_worker_is_reached_without_the_http_proxy(
    stack: Stack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    answer = run_outboxctl(["connectors", "--url", stack.connect_url, "status", "nobody"], ())
    assert "nobody" in answer.err
    assert answer.code != ExitCode.UNREACHABLE


def test_error_for_an_unknown_connector_lists_the_existing_connectors(pipeline: ConnectorPipeline) -> None:
    for verb in (
        ["status"],
        ["pause"],
        ["stop"],
        ["resume"],
        ["restart"],
        ["delete", "--yes"],
        ["offsets", "show"],
    ):
        ran = pipeline.outboxctl(*verb, "nobody")
        assert ran.code == 1, (verb, ran.text)
        assert "there is no connector nobody" in ran.err, (verb, ran.text)
        assert "existing connectors:" in ran.err


def test_connectors_subcommands_support_json_output(pipeline: ConnectorPipeline) -> None:
    pipeline.register()
    assert pipeline.outboxctl("list", "--json").document()[0]["name"]
    assert pipeline.outboxctl("status", "--json").document()["state"] == "RUNNING"
    assert pipeline.outboxctl("validate", "--json").document()["errors"] == []
    for verb in (
        ["pause"],
        ["resume", "--wait", "0"],
        ["restart", "--wait", "0"],
        ["stop"],
        ["delete", "--yes"],
    ):
        dry = pipeline.outboxctl(*verb, "--dry-run", "--json")
        assert dry.code == 0, dry.text
        assert (dry.document()["action"], dry.document()["dry_run"]) == (verb[0], True)
    assert state_of(pipeline) == "RUNNING"


def test_unreachable_kafka_connect_is_reported_without_printing_credentials(
    pipeline: ConnectorPipeline, stack: Stack
) -> None:
    environ = dict(pipeline.variables, OUTBOX_CONNECT_URL="http://ann:hunter2@127.0.0.1:1")
    pipeline.variables = environ
    ran = pipeline.outboxctl("list", definition=False)
    assert ran.code == 6
    assert "Kafka Connect at http://127.0.0.1:1: does not answer: Connection refused" in ran.err
    assert "hunter2" not in ran.text
    ran = pipeline.outboxctl("--url", "http://ann:hunter2@127.0.0.1:1", "list")
    assert ran.code == 2
    assert "hunter2" not in ran.text


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (None, "cannot be read"),
        ("{", "is not JSON"),
        ("[]", "is not a JSON object"),
        ('{"connector.class": "x"}', "the connector has no name"),
        ('{"name": "x", "config": {}}', "connector.class is missing"),
        ('{"name": "x", "config": {"connector.class": "x", "a": []}}', "a is not a string"),
    ],
)
def test_register_rejects_a_file_that_is_not_a_valid_connector_config(
    pipeline: ConnectorPipeline, tmp_path: Path, content: str | None, problem: str
) -> None:
    file = tmp_path / "connector.json"
    if content is not None:
        file.write_text(content)
    ran = pipeline.outboxctl("register", "--file", str(file))
    assert ran.code == 2, ran.text
    assert problem in ran.err
    assert str(file) in ran.err


def test_register_reports_a_connector_class_that_is_not_installed(
    pipeline: ConnectorPipeline, tmp_path: Path
) -> None:
    file = tmp_path / "connector.json"
    file.write_text('{"name": "x", "config": {"connector.class": "io.example.Nothing"}}')
    ran = pipeline.outboxctl("register", "--file", str(file))
    assert ran.code == 1, ran.text
    assert "connector.class: " in ran.out
    assert "io.example.Nothing" in ran.out


@pytest.mark.slow
def test_register_needs_confirmation_to_change_the_format_of_a_connectors_kafka_records(
    pipeline: ConnectorPipeline, tmp_path: Path
) -> None:
    """Somebody's own connector with a literal secret: kept in the file, shown nowhere."""
    pipeline.register()
    live = pipeline.connect.config(pipeline.connector) or {}
    secret = {"signal.kafka.password": "hunter2"}
    pipeline.connect.put_config(pipeline.connector, {**live, **secret, "extended.headers.enabled": "true"})
    pipeline.wait_until_running()
    refused = pipeline.outboxctl("register")
    assert refused.code == 7, refused.text
    assert "change the format of its records (extended.headers.enabled)" in refused.err
    force = ("register", "--accept-change", "--wait", "0", "--backup-dir", str(tmp_path), "--replaces")
    assert pipeline.outboxctl(*force, fingerprint(live)).code == 7
    forced = pipeline.outboxctl(*force, fingerprint(pipeline.connect.config(pipeline.connector) or {}))
    assert forced.code == 0, forced.text
    assert "hunter2" not in refused.text + forced.text
    (kept,) = tmp_path.glob("*Z.json")
    assert json.loads(kept.read_text())["config"]["signal.kafka.password"] == "hunter2"

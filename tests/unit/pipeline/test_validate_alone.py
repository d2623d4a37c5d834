"""`connectors validate --file` without a definition and a worker, and a login that a reference spoils."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from outbox_connectors.errors import ExitCode
from outbox_connectors.shared.service.signals import Interruption
from outbox_pipeline import cli
from outbox_pipeline.connect.answers import explained

CONFIG = {
    "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
    "plugin.name": "pgoutput",
    "topic.prefix": "crm",
    "slot.name": "crm",
    "publication.autocreate.mode": "filtered",
    "table.include.list": "public.crm_outboxrecord",
    "transforms": "outbox",
    "transforms.outbox.type": "io.debezium.transforms.outbox.EventRouter",
    "transforms.outbox.route.by.field": "topic",
    "slot.drop.on.stop": "true",
}


def validated(folder: Path, monkeypatch: pytest.MonkeyPatch, *options: str) -> int:
    monkeypatch.delenv("OUTBOX_CONNECT_URL", raising=False)
    file = folder / "connector.json"
    file.write_text(json.dumps({"name": "crm", "config": CONFIG}), "utf-8")
    command = ["-f", str(folder / "none.yaml"), "connectors", "validate", "--file", str(file), *options]
    return cli.run(command, Interruption())


def test_connectors_validate_shows_harmless_config_differences_only_with_the_all_option(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert validated(tmp_path, monkeypatch) == ExitCode.CRITICAL
    said = capsys.readouterr()
    assert "critical, loses events: slot.drop.on.stop=true" in said.err
    assert "differs" not in said.err
    assert "not validated by Kafka Connect" in said.out
    assert validated(tmp_path, monkeypatch, "--all") == ExitCode.CRITICAL
    assert "note, differs: route.by.field is topic" in capsys.readouterr().err


def test_connectors_validate_json_output_labels_each_problem_with_its_kind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    validated(tmp_path, monkeypatch, "--json")
    findings = json.loads(capsys.readouterr().out)["findings"]
    assert {one["kind"] for one in findings} >= {"loses_events", "stops", "differs"}


def test_connector_login_error_points_out_a_secret_reference_that_connect_did_not_resolve() -> None:
    user = "${secretsmanager:prod/outbox:user}"
    config = {"database.user": user, "database.password": "${env:OUTBOX_CDC_PASSWORD}"}
    told = explained(f'password authentication failed for user "{user}"', config)
    assert f"does not resolve {user}, the value of database.user" in told
    assert "OUTBOX_CDC_PASSWORD" not in told
    told = explained('password authentication failed for user "cdc"', {**config, "database.user": "cdc"})
    assert "OUTBOX_CDC_PASSWORD" in told

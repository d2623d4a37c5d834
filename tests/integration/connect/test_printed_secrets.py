"""No output shows the value of a property that is not known to be harmless."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from fixtures.existing_outbox import DEBEZIUM_DEFAULT, ExistingOutbox
from support.harness import Pipeline, run_outboxctl
from support.waiting import until

MARK = "Zq7secret"
SECRETS = {
    "keyfile": f'{{"type": "service_account", "private_key": "{MARK}"}}',
    "azblob.account.key": MARK,
    "azure.storage.connection.string": f"AccountName=a;AccountKey={MARK}",
    "headers": f"Authorization: Bearer {MARK}",
    "connection.url": f"jdbc:oracle:thin:scott/{MARK}@//db:1521/x",
    "value.converter.schema.registry.url": f"https://{MARK}@registry",
}


def output_of(command: str) -> str:
    """Run a command, which must not print the mark."""
    answer = run_outboxctl(command.split(), (MARK,))
    return answer.out + answer.err


def test_register_prints_the_names_of_secret_properties_but_masks_their_values(
    existing: ExistingOutbox,
) -> None:
    rejected = {"notification.http.retries": f"{MARK}1"}  # Connect repeats a value that is no number
    Path("c.json").write_text(json.dumps(existing.config({"name": existing.name, **SECRETS, **rejected})))

    text = output_of("connectors register --file c.json --dry-run")
    assert f"+ topic.prefix = {existing.name}" in text
    assert all(f"+ {key} = ***" in text for key in SECRETS)
    assert "keyfile" in output_of("--json connectors register --file c.json --dry-run")
    assert "notification.http.retries" in output_of("connectors validate --file c.json")


def test_secret_connector_properties_in_a_definition_are_masked_in_command_output(
    untouched: Pipeline,
) -> None:
    pipeline = untouched.changed(connect={"config": SECRETS})
    for command in (
        "--json plan",
        "--json apply --dry-run",
        "render",
        "render --explain",
        "support-bundle --offline",
    ):
        answer = pipeline.run(*command.split())
        assert "keyfile" in answer.out, command
        assert MARK not in answer.out + answer.err, command
    assert MARK in pipeline.run("render", "--show-secrets").out


def test_secrets_are_masked_in_the_stack_trace_of_a_failed_task(existing: ExistingOutbox) -> None:
    existing.client.put_config(existing.name, existing.config({"producer.override.metric.reporters": MARK}))
    until(lambda: (status := existing.client.status(existing.name)) and status.failed, "its failure")

    assert "***" in output_of(f"connectors status {existing.name}")
    assert "***" in output_of("--json connectors list")


@pytest.mark.slow
def test_status_and_adopt_do_not_reveal_the_secrets_of_an_existing_connector(
    existing: ExistingOutbox,
) -> None:
    existing.start(DEBEZIUM_DEFAULT, SECRETS)
    status = f"--connector {existing.name} status --evidence --interval 0.2 --wait 0"
    assert "keyfile = ***" in output_of(status)

    report = output_of(f"--json adopt --connector {existing.name}")
    assert MARK not in Path("outbox.yaml").read_text()
    assert "relay, switch, replay, recover: keyfile" in report, "a hidden property may still change records"

    assert "applied:" in output_of("apply --no-wait")
    assert SECRETS.items() <= (existing.client.stored_config(existing.name) or {}).items()

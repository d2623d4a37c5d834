"""A definition that names RabbitMQ: how it is read, and the commands that refuse it."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from outbox_connectors.definition import Definition, RabbitMQ
from outbox_connectors.definition_file.loading import loads
from outbox_connectors.errors import DefinitionError, UsageError
from outbox_connectors.record import Row
from outbox_connectors.shared.secret_reference import resolve
from outbox_connectors.shared.service.signals import Interruption
from outbox_connectors.shared.text.masking import Secret
from outbox_pipeline import cli
from outbox_pipeline.destinations import destination_of
from outbox_pipeline.destinations.protocol import NEED_KAFKA
from outbox_pipeline.destinations.rabbitmq.message import rounds

REFUSED = (
    "render",
    "connectors list",
    "recover",
    "write-off --reason test",
    "reshard 2",
    "failover-check --standby host=b",
    "switch --to cdc",
    "tail",
    "replay --since 2026-01-01 --reason test",
)
REFUSED_OPTIONS = (
    "watch --heartbeat-only",
    "alerts --postgres-exporter",
    "audit --inbox dbname=a --topic a",
)
WORKING = {
    "init",
    "plan",
    "apply",
    "ddl",
    "doctor",
    "destroy",
    "status",
    "slots",
    "watch",
    "alerts",
    "send",
    "audit",
    "trace",
    "prune",
    "relay",
    "dead-letters",
    "support-bundle",
}
WITHOUT_DEFINITION = {
    "adopt",
    "check",
    "consume",
    "dashboard",
    "inbox",
    "rewind",
    "schema",
    "completion",
    "runbook",
    "webhooks",
}


def load(relay: dict[str, str | None], **sections: object) -> Definition:
    relay = {"destination": "rabbitmq", "url": "amqp://app@broker", **relay}
    document = {"pipeline": "shop", "postgres": {"database": "shop"}, "relay": relay, **sections}
    return loads(json.dumps(document), source="outbox.yaml", environ={})


@pytest.fixture
def file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> str:
    path = str(tmp_path / "outbox.yaml")
    assert cli.run(["-f", path, "init", "shop", "--destination", "rabbitmq"], Interruption()) == 0
    capsys.readouterr()
    return path


def test_password_in_a_rabbitmq_url_is_hidden_when_the_definition_is_printed() -> None:
    definition = load({"url": "amqps://app:hunter%402@broker/%2Fshop"})
    broker = definition.destination
    assert isinstance(broker, RabbitMQ)
    assert (broker.port, broker.virtual_host, broker.password.value) == (5671, "/shop", "hunter@2")
    assert "hunter" not in repr(definition)


def test_a_rabbitmq_definition_ignores_the_kafka_sections() -> None:
    kafka = {"client": {"bootstrap.servers": "kafka"}}
    found = load({}, postgres={"connector": {"database": "other"}}, kafka=kafka, watch={"groups": ["a"]})
    assert (found.postgres.database, found.postgres.login, found.watch.groups) == ("other", None, ())
    with pytest.raises(UsageError, match="is for pipelines to Kafka"):
        _ = found.kafka
    with pytest.raises(DefinitionError, match="only from the standard table that apply creates"):
        load({}, outbox={"columns": {"id": "Id"}})


@pytest.mark.parametrize(
    ("key", "value", "problem"),
    [
        ("destination", None, "relay.destination is missing"),
        ("destination", "kafka", "postgres.database applies only to RabbitMQ"),
        ("url", None, "relay.url is missing"),
        ("url", "amqp://app:hunter2@broker:port", "relay.url is not usable"),
        ("url", "amqp://app:1/hunter2@broker", "relay.url is not usable"),
        ("url", "amqp://app@a..b", "relay.url is not usable"),
        ("url", "amqp://broker", "has no user name"),
        ("password", "${vault:hunter2}", "cannot be resolved"),
        ("ca_file", "ca.crt", "use amqps://"),
        ("routing_key", "{aggregate_type.upper}", "relay.routing_key is not usable"),
        ("exchange", "", "relay.exchange is not usable"),
        ("management_url", "http://app:hunter2@broker", "without credentials"),
    ],
)
def test_invalid_rabbitmq_settings_are_reported_without_the_password(
    key: str, value: str | None, problem: str
) -> None:
    with pytest.raises(DefinitionError, match=problem) as raised:
        load({key: value})
    assert "hunter2" not in str(raised.value)


def test_doctor_warns_of_a_password_that_crosses_the_network_unencrypted() -> None:
    def risky(**relay: str | None) -> list[str]:
        return [one.cause.split(",")[0] for one in destination_of(load(relay)).read_risks()]

    assert risky(management_url="http://broker:15672") == ["with relay.url", "with relay.management_url"]
    assert risky(url="amqps://app@broker") == risky(url="amqp://app@localhost") == []


def test_env_and_file_references_in_a_rabbitmq_password_are_resolved(tmp_path: Path) -> None:
    (path := tmp_path / "secrets").write_text("a = b=c\n")
    written = ("plain", "${env:NAME}", f"${{file:{path}}}", f"${{file:{path}:a}}")
    assert [resolve(Secret(one), {"NAME": "x"}).value for one in written] == ["plain", "x", "a = b=c", "b=c"]
    with pytest.raises(DefinitionError, match="cannot be read"):
        resolve(Secret(f"${{file:{tmp_path}}}"), {})


def test_every_command_is_classified_as_needing_kafka_or_not() -> None:
    others = cli.COMMANDS.keys() - WORKING - WITHOUT_DEFINITION
    assert (
        others
        == {name for name in NEED_KAFKA if not name.startswith("--")}
        == {command.split()[0] for command in REFUSED}
    )


@pytest.mark.parametrize("command", [*REFUSED, *REFUSED_OPTIONS])
def test_kafka_only_commands_are_rejected_for_a_rabbitmq_pipeline(
    command: str, file: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert cli.run(["-f", file, *command.split()], Interruption()) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert "is for pipelines to Kafka" in line


def test_missing_rabbitmq_extra_gives_a_one_line_install_hint(file: str) -> None:
    program = """if True:
        import sys
        sys.modules["pika"] = None
        from outbox_pipeline import cli
        for name in cli.COMMANDS:
            cli.cli.get_command(None, name)
        cli.main()
    """
    done = subprocess.run(
        [sys.executable, "-c", program, "-f", file, "status"], capture_output=True, text=True
    )
    (line,) = done.stderr.splitlines()
    assert (done.returncode, line.rpartition("; ")[2]) == (2, "pip install 'outbox-pipeline[rabbitmq]'")


def test_relay_sends_rabbitmq_at_most_one_event_per_aggregate_at_a_time() -> None:
    rows = [
        Row(one, "order", one[0], "", "", None, "", None, None, None, None)
        for one in ("a1", "a2", "b1", "a3", "b2")
    ]
    assert [[row.id for row in some] for some in rounds(rows)] == [["a1", "b1"], ["a2", "b2"], ["a3"]]

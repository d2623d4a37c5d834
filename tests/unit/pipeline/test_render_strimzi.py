"""`outboxctl render --format strimzi`: resources that Kubernetes accepts, without a secret in them."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import yaml

from outbox_connectors.connector.strimzi import is_resource_name
from outbox_connectors.shared.service.signals import Interruption
from outbox_pipeline import cli

REFERENCE = "${secrets:shop/cdc:password}"
TEXT = """\
pipeline: shop
postgres:
  shards: 2
  connector: {host: db, database: shop, user: cdc, password: "${secrets:shop/cdc:password}"}
kafka:
  client: {bootstrap.servers: k}
  defaults: {replication_factor: 3, config: {min.insync.replicas: 2}}
  aggregates: {order: {partitions: 12}, Order: {}, order_line: {}}
watch: {heartbeat_interval: off}
"""


def render(folder: Path, text: str, *options: str) -> int:
    file = folder / "outbox.yaml"
    file.write_text(text)
    versions = ("--debezium", "3.7.0.Final", "--postgres", "18")
    return cli.run(["-f", str(file), "render", "--format", "strimzi", *versions, *options], Interruption())


def test_strimzi_output_has_a_kubernetes_resource_for_every_topic_and_connector(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert render(tmp_path, TEXT) == 0
    found = list(yaml.safe_load_all(capsys.readouterr().out))
    assert [one["kind"] for one in found] == ["KafkaTopic"] * 7 + ["KafkaConnector"] * 2
    assert found[0]["spec"] == {
        "topicName": "outbox.event.order",
        "partitions": 12,
        "replicas": 3,
        "config": {"min.insync.replicas": "2"},
    }
    assert found[-1]["spec"]["config"]["database.password"] == REFERENCE
    assert len(set(filter(is_resource_name, (one["metadata"]["name"] for one in found)))) == len(found)
    assert render(tmp_path, TEXT, "--json") == 0
    assert json.loads(capsys.readouterr().out)["items"] == found


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (TEXT.replace(REFERENCE, "hunter22"), "let Connect resolve it"),
        (TEXT + "connect: {connector: my_shop}", "'my_shop' is not a name that Kubernetes accepts"),
    ],
    ids=["secret", "name"],
)
def test_strimzi_output_rejects_literal_secrets_and_invalid_kubernetes_names(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], text: str, message: str
) -> None:
    assert render(tmp_path, text) == 2
    out, err = capsys.readouterr()
    assert message in err
    assert not out
    assert "hunter22" not in err

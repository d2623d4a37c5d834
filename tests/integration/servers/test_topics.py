"""Topics on a real broker: inspected, created, widened, changed; and a broker that is not there."""

from __future__ import annotations

import socket
import time
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import pytest

from fixtures.stack import Stack
from outbox_connectors.definition import Kafka, TopicSpec
from outbox_connectors.errors import DefinitionError, Failed, Unreachable
from outbox_pipeline.servers.kafka import topics
from support.kafka_admin import administrator
from support.waiting import PATIENCE_SECONDS, until


def kafka(bootstrap: str, **client: str) -> Kafka:
    properties = {name.replace("_", "."): value for name, value in client.items()}
    template = TopicSpec("outbox.event.{aggregate_type}", 1, 1, {})
    return Kafka({"bootstrap.servers": bootstrap, **properties}, template.name, template, {})


def spec(
    name: str, partitions: int = 3, replicas: int = 1, config: Mapping[str, str] | None = None
) -> TopicSpec:
    return TopicSpec(name, partitions, replicas, config or {})


def test_a_topic_is_created_with_the_requested_partitions_and_config(
    stack: Stack, pipeline_name: str
) -> None:
    broker = kafka(stack.kafka)
    asked = spec(pipeline_name, 3, config={"retention.ms": "604800000", "max.message.bytes": "2000000"})
    assert topics.create(broker, [asked]) == (pipeline_name,)
    state = topics.inspect(broker, [pipeline_name])[pipeline_name]
    assert state is not None
    assert (state.partitions, state.replication_factor, state.leaderless) == (3, 1, 0)
    assert asked.config.items() <= state.config.items()
    assert state.config["cleanup.policy"] == "delete"


def test_inspecting_a_missing_kafka_topic_does_not_create_it(stack: Stack, pipeline_name: str) -> None:
    broker = kafka(stack.kafka)
    assert topics.inspect(broker, [pipeline_name]) == {pipeline_name: None}
    assert topics.inspect(broker, [pipeline_name]) == {pipeline_name: None}
    assert topics.inspect(broker, []) == {}


def test_creating_an_existing_topic_leaves_it_unchanged(stack: Stack, pipeline_name: str) -> None:
    broker = kafka(stack.kafka)
    topics.create(broker, [spec(pipeline_name, 2)])
    other = f"{pipeline_name}.other"
    assert topics.create(broker, [spec(pipeline_name, 5), spec(other)]) == (other,)
    state = topics.inspect(broker, [pipeline_name])[pipeline_name]
    assert state is not None
    assert state.partitions == 2


def test_the_partition_count_of_a_kafka_topic_can_be_increased_but_not_decreased(
    stack: Stack, pipeline_name: str
) -> None:
    broker = kafka(stack.kafka)
    topics.create(broker, [spec(pipeline_name, 2)])
    topics.add_partitions(broker, {pipeline_name: 6})
    state = topics.inspect(broker, [pipeline_name])[pipeline_name]
    assert state is not None
    assert state.partitions == 6
    with pytest.raises(Failed, match="can only be increased"):
        topics.add_partitions(broker, {pipeline_name: 3})


def test_changing_one_topic_setting_keeps_the_others(stack: Stack, pipeline_name: str) -> None:
    broker = kafka(stack.kafka)
    topics.create(broker, [spec(pipeline_name, config={"retention.ms": "1000000", "segment.ms": "500000"})])
    topics.alter_config(broker, {pipeline_name: {"retention.ms": "2000000"}})
    state = topics.inspect(broker, [pipeline_name])[pipeline_name]
    assert state is not None
    assert (state.config["retention.ms"], state.config["segment.ms"]) == ("2000000", "500000")


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"replication_factor": 3}, "lower replication_factor"),
        ({"partitions": 0}, "partitions"),
        ({"config": {"retention.mss": "1"}}, "retention.mss"),
        ({"config": {"retention.ms": "soon"}}, "retention.ms"),
        ({"name": "not a topic!"}, "letters, digits"),
    ],
)
def test_a_topic_creation_error_includes_the_topic_and_the_reason(
    stack: Stack, pipeline_name: str, change: dict[str, Any], text: str
) -> None:
    wanted = replace(spec(pipeline_name), **change)
    with pytest.raises(Failed) as caught:
        topics.create(kafka(stack.kafka), [wanted])
    assert text in str(caught.value)
    assert wanted.name in str(caught.value)
    assert "\n" not in str(caught.value)


def test_altering_a_missing_kafka_topic_fails_with_an_error_that_names_it(
    stack: Stack, pipeline_name: str
) -> None:
    with pytest.raises(Failed, match=pipeline_name):
        topics.alter_config(kafka(stack.kafka), {pipeline_name: {"retention.ms": "1"}})
    with pytest.raises(Failed, match=pipeline_name):
        topics.add_partitions(kafka(stack.kafka), {pipeline_name: 2})


def test_the_error_for_an_unreachable_broker_includes_its_address() -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{unused.getsockname()[1]}"
        with pytest.raises(Unreachable) as caught:
            topics.inspect(kafka(address), ["any"], timeout_seconds=2)
    assert f"Kafka at {address}" in str(caught.value)
    assert "Connection refused" in str(caught.value)


def test_the_error_for_an_unknown_kafka_host_includes_the_host_name() -> None:
    with pytest.raises(Unreachable, match=r"kafka\.invalid"):
        topics.inspect(kafka("kafka.invalid:9092"), ["any"], timeout_seconds=60)


def test_using_tls_with_a_plaintext_listener_suggests_checking_security_protocol(stack: Stack) -> None:
    with pytest.raises(Unreachable) as caught:
        topics.inspect(kafka(stack.kafka, security_protocol="ssl"), ["any"], timeout_seconds=2)
    assert "security.protocol" in str(caught.value)


def test_a_sasl_connection_error_does_not_reveal_the_password(stack: Stack) -> None:
    client = {"security_protocol": "sasl_plaintext", "sasl_mechanism": "PLAIN"}
    broker = kafka(stack.kafka, sasl_username="ann", sasl_password="hunter2", **client)
    with pytest.raises(Unreachable) as caught:
        topics.inspect(broker, ["any"], timeout_seconds=5)
    assert "hunter2" not in str(caught.value)


def test_an_unknown_librdkafka_property_raises_a_definition_error() -> None:
    with pytest.raises(DefinitionError, match=r"bootstrap\.serverz"):
        topics.inspect(kafka("localhost:1", bootstrap_serverz="x"), ["any"])


def test_a_topic_deleted_during_inspection_is_reported_as_missing(stack: Stack, pipeline_name: str) -> None:
    broker = kafka(stack.kafka)
    topics.create(broker, [spec(pipeline_name, 1)])

    def exists() -> bool:
        return pipeline_name in admin.list_topics(timeout=PATIENCE_SECONDS).topics

    def deleting_clock() -> float:
        """Delete the topic on the first call, which comes between the two requests of `inspect`."""
        if exists():
            admin.delete_topics([pipeline_name])[pipeline_name].result(PATIENCE_SECONDS)
            until(lambda: not exists(), "the topic's deletion")
        return time.monotonic()

    admin = administrator(broker.client)
    assert topics.inspect(broker, [pipeline_name], clock=deleting_clock) == {pipeline_name: None}

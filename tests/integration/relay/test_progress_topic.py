"""The progress topic tells a copy of the database from the original, and never stops delivery."""

from __future__ import annotations

import time
from contextlib import closing
from dataclasses import replace

import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import AclOperation, ResourceType

from fixtures.relay import Relayed
from outbox_connectors.definition import Definition
from outbox_connectors.errors import ExitCode, Refused
from outbox_pipeline.destinations.kafka import progress
from outbox_pipeline.destinations.protocol import ProgressRecord
from outbox_pipeline.relay import admission
from outbox_pipeline.servers.state.relay_names import relay_names
from support.denied_acls import denied
from support.kafka_admin import administrator
from support.kafka_proxy import FORGETFUL_CLIENT, kafka_proxy
from support.waiting import PATIENCE_SECONDS, until


def test_the_last_number_of_each_stripe_is_read(relayed: Relayed) -> None:
    producer = Producer(dict(relayed.definition.kafka.client))
    for stripe, values in {0: range(100), 1: [8], 2: [9, "foreign"]}.items():
        for value in values:
            producer.produce(relay_names(relayed.definition).progress_topic, str(value), str(stripe), stripe)
    assert producer.flush(PATIENCE_SECONDS) == 0

    assert progress.read(relayed.definition) == {0: (99, 99), 1: (8, 0), 2: (9, 0)}


@pytest.mark.slow
@pytest.mark.parametrize("operation", [AclOperation.READ, AclOperation.WRITE], ids=["read", "write"])
def test_a_missing_acl_is_only_a_warning(relayed: Relayed, operation: AclOperation) -> None:
    topic, log = relay_names(relayed.definition).progress_topic, relayed.path.with_suffix(".log")
    relayed.write(20)
    with denied(relayed, ResourceType.TOPIC, topic, operation):
        relayed.start(log=log)
        relayed.await_left(0)
        until(lambda: f"topic {topic}" in log.read_text(), "the warning")
    assert relayed.ledger().clean


@pytest.mark.slow
def test_a_relay_runs_and_starts_without_the_topic(relayed: Relayed) -> None:
    admin, topic = (
        administrator(relayed.definition.kafka.client),
        relay_names(relayed.definition).progress_topic,
    )
    relayed.write(20)
    process = relayed.start()
    relayed.await_left(0)
    admin.delete_topics([topic])[topic].result(PATIENCE_SECONDS)
    relayed.write(20)
    relayed.await_left(0)
    process.terminate()
    assert "warning" not in process.communicate(timeout=PATIENCE_SECONDS)[0]

    relayed.write(20)
    done = relayed.run("relay", "--until-empty")
    assert (done.code, "run outboxctl relay --init" in done.err) == (ExitCode.OK, True), done.err
    assert relayed.run("relay", "--init").code == ExitCode.OK
    assert "is a copy" not in relayed.run("relay", "--until-empty").err
    assert relayed.ledger().clean


@pytest.mark.slow
def test_a_copy_is_noticed_even_if_reading_is_slow(relayed: Relayed, monkeypatch: pytest.MonkeyPatch) -> None:
    """One silent broker makes each read take longer than the relay intends to watch the topic."""
    relayed.carry()
    original, read = Producer(dict(relayed.definition.kafka.client)), progress.read

    def read_slowly(definition: Definition) -> dict[int, ProgressRecord]:
        original.produce(relay_names(definition).progress_topic, "7", "0", 0)
        original.flush(PATIENCE_SECONDS)
        time.sleep(admission.OTHER_RELAY_SECONDS)
        return read(definition)

    monkeypatch.setattr(admission, "OTHER_RELAY_SECONDS", 0.1)
    monkeypatch.setattr(progress, "read", read_slowly)
    with pytest.raises(Refused, match="publishing from another database"):
        relayed.carry()


@pytest.mark.slow
def test_numbers_are_written_again_after_a_broker_has_listed_no_brokers(relayed: Relayed) -> None:
    """A broker does that while it shuts down, and a client may then never reconnect (librdkafka#5301)."""
    definition = relayed.definition

    def is_written(number: int) -> bool:
        writer.write(0, number)
        return any(record.number == number for record in progress.read(definition).values())

    with kafka_proxy(definition.kafka.client["bootstrap.servers"]) as proxy:
        kafka = replace(definition.kafka, client={"bootstrap.servers": proxy.address, **FORGETFUL_CLIENT})
        with closing(progress.ProgressWriter(replace(definition, destination=kafka), print)) as writer:
            until(lambda: is_written(1), "the first number")
            proxy.hide_broker(clients=1)
            until(lambda: is_written(2), "the second number")

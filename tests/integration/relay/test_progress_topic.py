"""The progress topic tells a copy of the database from the original, and never stops delivery."""

from __future__ import annotations

import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import AclOperation, ResourceType

from fixtures.relay import Relayed
from outbox_connectors.errors import ExitCode
from outbox_pipeline.destinations.kafka import progress
from outbox_pipeline.servers.state.relay_names import relay_names
from support.denied_acls import denied
from support.kafka_admin import administrator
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

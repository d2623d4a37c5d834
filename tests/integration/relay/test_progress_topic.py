"""The progress topic tells a copy of the database from the original, and never stops delivery."""

from __future__ import annotations

import time
from contextlib import closing, nullcontext
from dataclasses import replace
from itertools import count

import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import AclOperation, ResourceType

from fixtures.relay import Relayed
from outbox_connectors.definition import Definition
from outbox_connectors.errors import ExitCode, Refused
from outbox_pipeline.destinations.kafka import progress
from outbox_pipeline.destinations.protocol import ProgressRecord
from outbox_pipeline.relay import other_databases
from outbox_pipeline.servers.state.relay_names import relay_names
from support.denied_acls import denied
from support.kafka_admin import administrator
from support.kafka_proxy import FORGETFUL_CLIENT, kafka_proxy
from support.waiting import PATIENCE_SECONDS, until


def test_the_relay_reads_only_the_last_ten_records_per_partition_of_its_bookkeeping_topic(
    relayed: Relayed,
) -> None:
    producer = Producer(dict(relayed.definition.kafka.client))
    for stripe, values in {0: ["7 shop"] * 100, 1: ["-8 a copy"], 2: ["9 shop", "foreign", "9"]}.items():
        for value in values:
            producer.produce(relay_names(relayed.definition).progress_topic, value, str(stripe), stripe)
    assert producer.flush(PATIENCE_SECONDS) == 0

    assert progress.read(relayed.definition) == {
        0: [(7, "shop", offset) for offset in range(90, 100)],
        1: [(-8, "a copy", 0)],
        2: [(9, "shop", 0)],
    }


@pytest.mark.slow
@pytest.mark.parametrize("operation", [AclOperation.READ, AclOperation.WRITE], ids=["read", "write"])
def test_the_relay_warns_and_keeps_publishing_without_access_to_its_bookkeeping_topic(
    relayed: Relayed, operation: AclOperation
) -> None:
    topic, log = relay_names(relayed.definition).progress_topic, relayed.path.with_suffix(".log")
    relayed.write(20)
    with denied(relayed, ResourceType.TOPIC, topic, operation):
        relayed.start(log=log)
        relayed.await_left(0)
        until(lambda: f"topic {topic}" in log.read_text(), "the warning")
    assert relayed.ledger().clean


@pytest.mark.slow
def test_the_relay_keeps_publishing_after_its_bookkeeping_topic_is_deleted(relayed: Relayed) -> None:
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
    process.communicate(timeout=PATIENCE_SECONDS)
    assert process.returncode == ExitCode.OK

    relayed.write(20)
    done = relayed.run("relay", "--until-empty")
    assert (done.code, "run outboxctl relay --init" in done.err) == (ExitCode.OK, True), done.err
    assert relayed.run("relay", "--init").code == ExitCode.OK
    assert "cannot check" not in relayed.run("relay", "--until-empty").err
    assert relayed.ledger().clean


@pytest.mark.slow
@pytest.mark.parametrize("is_running", [True, False], ids=["a running relay", "one late record"])
def test_the_relay_refuses_to_start_only_if_a_relay_on_another_database_is_active(
    relayed: Relayed, monkeypatch: pytest.MonkeyPatch, is_running: bool
) -> None:
    """One silent broker makes each read take longer than the relay intends to watch the topic."""
    relayed.carry()
    with relayed.connect() as conn:
        conn.execute("UPDATE outbox_relay_batch SET n = 7 WHERE stripe = -1")  # as on another server
    original, read, reads = Producer(dict(relayed.definition.kafka.client)), progress.read, count()

    def read_slowly(definition: Definition) -> dict[int, list[ProgressRecord]]:
        if is_running or next(reads) < 2:
            original.produce(relay_names(definition).progress_topic, "7 shop", "0", 0)
            original.flush(PATIENCE_SECONDS)
        time.sleep(other_databases.OTHER_RELAY_SECONDS)
        return read(definition)

    monkeypatch.setattr(other_databases, "OTHER_RELAY_SECONDS", 0.1)
    monkeypatch.setattr(progress, "read", read_slowly)
    with pytest.raises(Refused, match="from another database: shop") if is_running else nullcontext():
        relayed.carry()


@pytest.mark.slow
def test_the_relay_resumes_recording_its_progress_after_kafka_returns_no_brokers(relayed: Relayed) -> None:
    """A broker does that while it shuts down, and a client may then never reconnect (librdkafka#5301)."""
    definition = relayed.definition

    def is_written(number: int) -> bool:
        writer.write(0, number, "shop")
        return any(record.database == number for record in progress.read(definition).get(0, ()))

    with kafka_proxy(definition.kafka.client["bootstrap.servers"]) as proxy:
        kafka = replace(definition.kafka, client={"bootstrap.servers": proxy.address, **FORGETFUL_CLIENT})
        with closing(progress.ProgressWriter(replace(definition, destination=kafka), print)) as writer:
            until(lambda: is_written(1), "the first record")
            proxy.hide_broker(clients=1)
            until(lambda: is_written(2), "the second record")

"""What the watch reads from a real Kafka, and that reading from it never ends the process."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition

from fixtures.stack import Stack, in_use, run, running_stack
from outbox_connectors.definition import Kafka, TopicSpec
from outbox_connectors.errors import Unreachable
from outbox_pipeline.servers.kafka import topics
from outbox_pipeline.watch.sources.kafka import KafkaSource
from outbox_pipeline.watch.sources.sample import KafkaSample
from support.kafka_admin import administrator
from support.kafka_proxy import FORGETFUL_CLIENT, kafka_proxy
from support.run_length import sized
from support.waiting import PATIENCE_SECONDS, until

TESTS = Path(__file__).parents[2]
PROGRAM = TESTS / "programs" / "kafka_reader.py"
BROKER = "test-restarts"  # a stack of its own: nobody else expects its broker to go away
RESTARTS = 2  # with AdminClient.list_consumer_group_offsets the first or the second ended the process
# What a broker answers that has just started, until it has loaded its groups.
COORDINATOR_STARTS = (
    KafkaError.NOT_COORDINATOR,
    KafkaError.COORDINATOR_NOT_AVAILABLE,
    KafkaError.COORDINATOR_LOAD_IN_PROGRESS,
)
RACING_SECONDS = sized(5.0, 30.0)  # AdminClient.list_offsets ended it in less than 20, on two busy cores


def kafka(bootstrap: str, prefix: str) -> Kafka:
    template = TopicSpec(prefix + ".{aggregate_type}", 1, 1, {})
    return Kafka({"bootstrap.servers": bootstrap}, template.name, template, {})


def make_topic(broker: Kafka, name: str, partitions: int) -> None:
    topics.create(broker, [TopicSpec(name, partitions, 1, {})])


def first_look(source: KafkaSource) -> KafkaSample:
    """Take a sample with a new list of topics: at first, a source may reuse the list of the previous test."""
    sample = source.look()
    return sample if sample.ends else source.look()


def produce(bootstrap: str, topic: str, partition: int, count: int) -> None:
    producer = Producer({"bootstrap.servers": bootstrap, "log_level": 0})
    for _ in range(count):
        producer.produce(topic, b"x", partition=partition)
    assert producer.flush(PATIENCE_SECONDS) == 0


def commit(bootstrap: str, group: str, place: TopicPartition) -> None:
    client = Consumer({"bootstrap.servers": bootstrap, "group.id": group, "log_level": 0})
    until(lambda: _committed(client, place), "a commit")
    client.close()


def _committed(client: Consumer, place: TopicPartition) -> bool:
    try:
        client.commit(offsets=[place], asynchronous=False)
    except KafkaException as error:
        if error.args[0].code() not in COORDINATOR_STARTS:
            raise
        return False
    return True


def trim(broker: Kafka, to: TopicPartition) -> None:
    """Delete the records before an offset. The leaders are known by then, so this cannot crash."""
    admin = administrator(broker.client)
    assert to.topic in admin.list_topics(timeout=PATIENCE_SECONDS).topics
    admin.delete_records([to])[to].result(PATIENCE_SECONDS)


@contextmanager
def reading(broker: Kafka, manner: str, *groups: str) -> Iterator[subprocess.Popen[str]]:
    """Read from Kafka in another process while the block runs; that process has to survive it."""
    bootstrap = broker.client["bootstrap.servers"]
    command = [sys.executable, str(PROGRAM), bootstrap, broker.topic, manner, *groups]
    with subprocess.Popen(
        command,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, "PYTHONPATH": str(TESTS)},
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "reading\n"
        yield process
        out, err = process.communicate(timeout=PATIENCE_SECONDS)
    assert process.returncode == 0, f"ended with {process.returncode}: {err}"
    assert int(out) > 0


def test_watch_reads_start_end_and_committed_offsets_from_kafka(stack: Stack, pipeline_name: str) -> None:
    broker, topic, group = kafka(stack.kafka, pipeline_name), f"{pipeline_name}.order", f"{pipeline_name}.g"
    make_topic(broker, topic, 2)
    produce(stack.kafka, topic, 0, 5)
    produce(stack.kafka, topic, 1, 2)
    trim(broker, TopicPartition(topic, 0, 3))
    commit(stack.kafka, group, TopicPartition(topic, 0, 4))
    never = f"{pipeline_name}.never"

    sample = first_look(KafkaSource(broker, (group, never)))

    assert sample.ends == {(topic, 0): 5, (topic, 1): 2}
    assert sample.starts == {(topic, 0): 3, (topic, 1): 0}
    found = {seen.name: (seen.state, seen.members, seen.committed) for seen in sample.groups}
    assert found == {group: ("EMPTY", 0, {(topic, 0): 4}), never: ("DEAD", 0, {})}


@pytest.mark.slow
def test_watch_resumes_reading_kafka_after_a_broker_returns_an_empty_broker_list(
    stack: Stack, pipeline_name: str
) -> None:
    """A broker does that while it shuts down, and a client may then never reconnect (librdkafka#5301)."""
    broker, topic, group = kafka(stack.kafka, pipeline_name), f"{pipeline_name}.order", f"{pipeline_name}.g"
    make_topic(broker, topic, 1)
    produce(stack.kafka, topic, 0, 2)
    commit(stack.kafka, group, TopicPartition(topic, 0, 1))

    def has_read_record_at(offset: int) -> bool:
        try:
            unread = source.look().groups[0].unread.get((topic, 0))
        except (Unreachable, KafkaException):
            return False
        return unread is not None and unread.offset == offset and unread.written_at is not None

    with kafka_proxy(stack.kafka) as proxy:
        client = {"bootstrap.servers": proxy.address, **FORGETFUL_CLIENT}
        source = KafkaSource(replace(broker, client=client), (group,))
        until(lambda: has_read_record_at(1), "the first sample")

        proxy.hide_broker(clients=3)  # for the offsets, the group and the unread records
        produce(stack.kafka, topic, 0, 1)
        commit(stack.kafka, group, TopicPartition(topic, 0, 2))

        until(lambda: has_read_record_at(2), "a complete sample")
        source.close()


def test_monitoring_kafka_does_not_join_or_create_a_consumer_group(stack: Stack, pipeline_name: str) -> None:
    broker, group = kafka(stack.kafka, pipeline_name), f"{pipeline_name}.g"
    make_topic(broker, f"{pipeline_name}.order", 1)
    source = KafkaSource(broker, (group,))
    assert [source.look().groups[0].state for _ in range(3)] == ["DEAD"] * 3
    source.close()
    admin = administrator(broker.client)
    listed = admin.list_consumer_groups().result(PATIENCE_SECONDS)
    assert group not in {found.group_id for found in listed.valid}


def test_watch_stops_reporting_the_offsets_of_a_deleted_kafka_topic(stack: Stack, pipeline_name: str) -> None:
    broker = kafka(stack.kafka, pipeline_name)
    kept, deleted = f"{pipeline_name}.kept", f"{pipeline_name}.deleted"
    for name in (kept, deleted):
        make_topic(broker, name, 1)
    source = KafkaSource(broker, ())
    assert first_look(source).ends == {(kept, 0): 0, (deleted, 0): 0}
    admin = administrator(broker.client)
    admin.delete_topics([deleted])[deleted].result(PATIENCE_SECONDS)
    until(lambda: source.look().ends == {(kept, 0): 0}, "the deleted topic left out")
    admin.delete_topics([kept])[kept].result(PATIENCE_SECONDS)
    until(lambda: source.look().ends == {}, "no topic left")


@pytest.mark.slow
def test_error_for_an_unreachable_broker_includes_the_reason() -> None:
    source = KafkaSource(kafka("127.0.0.1:1", "nowhere"), ("g",))
    with pytest.raises(Unreachable, match=r"Kafka does not answer: .*Connection refused"):
        source.look()


@pytest.mark.slow
def test_a_kafka_metadata_update_while_reading_offsets_does_not_crash_the_watch(
    stack: Stack, pipeline_name: str
) -> None:
    """AdminClient.list_offsets goes on using a request that another thread has finished and freed."""
    broker = kafka(stack.kafka, pipeline_name)
    for name in range(4):
        make_topic(broker, f"{pipeline_name}.t{name}", 3)
    with reading(broker, "preempted") as process:
        end = time.monotonic() + RACING_SECONDS
        while process.poll() is None and time.monotonic() < end:
            time.sleep(0.1)


@pytest.mark.slow
@pytest.mark.kafka
def test_a_restart_of_the_kafka_group_coordinator_does_not_crash_the_watch() -> None:
    """AdminClient.list_consumer_group_offsets crashes when the broker is no coordinator (yet)."""
    with in_use(BROKER):
        run(BROKER, "up", "kafka")
        server = running_stack(BROKER)
        broker = kafka(server.kafka, "restarted")
        make_topic(broker, "restarted.order", 1)
        commit(server.kafka, "readers", TopicPartition("restarted.order", 0, 0))
        with reading(broker, "steady", "readers") as process:
            for _ in range(RESTARTS):
                server.stop("kafka")
                server.start("kafka")
                if process.poll() is not None:
                    break


def test_pipelines_in_one_watch_share_a_cached_list_of_kafka_topics(stack: Stack, pipeline_name: str) -> None:
    broker, now = kafka(stack.kafka, pipeline_name), time.monotonic()
    older, newer = f"{pipeline_name}.older", f"{pipeline_name}.newer"
    first, second = (KafkaSource(broker, (), clock=lambda: now) for _ in range(2))
    make_topic(broker, older, 1)
    until(lambda: first.look().ends, "the first topic")
    make_topic(broker, newer, 1)
    produce(stack.kafka, newer, 0, 1)
    assert set(second.look().ends) == {(older, 0)}
    assert KafkaSource(broker, (), heartbeat_topic=newer, clock=lambda: now).look().heartbeat_topic

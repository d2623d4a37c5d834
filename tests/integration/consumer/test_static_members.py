"""Consumers with a group.instance.id. Those that could abort run as separate programs."""

from __future__ import annotations

import subprocess
import sys
import time
from pathlib import Path
from typing import Final

import pytest

from fixtures.consumer import Bench, running
from outbox_consumers.errors import FencedConsumer
from outbox_consumers.loop import group_member
from support.consumer_programs import CONSUME, consumer_program
from support.kafka_admin import administrator
from support.network_proxy import network_proxy
from support.pages import ROOT
from support.waiting import PATIENCE_SECONDS, until

pytestmark = pytest.mark.slow

STATIC: Final[dict[str, object]] = {"group.instance.id": "one"}
DESCRIBE_DURING_AN_OUTAGE: Final = """
import sys, time
from confluent_kafka import KafkaException
from outbox_consumers.kafka.topic_listing import TopicListing
from support.network_proxy import network_proxy

with network_proxy(int(sys.argv[1])) as proxy:
    listing = TopicListing({"bootstrap.servers": proxy.address, "socket.timeout.ms": 1000}, 10)
    listing.read_names(())
    proxy.delay_seconds = 0.6
    try:
        listing.describe_group("billing", 0.3)
    except KafkaException as error:
        print(error.args[0].name())
    proxy.delay_seconds = 0
    time.sleep(4)
    print(len(listing.describe_group("billing", 60).members))
"""


def broker_port(bench: Bench) -> int:
    return int(bench.server.kafka.rpartition(":")[2])


def test_a_kafka_outage_right_after_partition_assignment_does_not_crash_the_consumer(
    bench: Bench, tmp_path: Path
) -> None:
    with network_proxy(broker_port(bench)) as proxy:
        kafka = STATIC | {"bootstrap.servers": proxy.address}
        with consumer_program(bench, tmp_path, kafka=kafka) as program:
            until(lambda: "assigned" in program.log)

            # The member looks for partitions without an owner as long as it believes Kafka to be available.
            time.sleep(group_member.SECOND_ROUND_SECONDS - 1.5)
            proxy.is_cut = True
            until(lambda: "cannot check now" in program.log or program.process.poll() is not None)
            proxy.is_cut = False

            bench.send_many(10)
            until(lambda: len(bench.query("TABLE effect")) == 10 or program.process.poll() is not None)
    assert program.process.returncode == 0, program.log
    bench.applied_once()


def test_describing_a_consumer_group_during_an_outage_times_out_without_a_crash(bench: Bench) -> None:
    command = [sys.executable, "-c", DESCRIBE_DURING_AN_OUTAGE, str(broker_port(bench))]
    output = subprocess.check_output(command, cwd=ROOT / "tests", text=True, timeout=PATIENCE_SECONDS)
    assert output.split() == ["_TIMED_OUT", "0"]


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_each_consumer_worker_process_gets_its_own_kafka_group_instance_id(
    bench: Bench, tmp_path: Path, protocol: str
) -> None:
    admin = administrator({"bootstrap.servers": bench.server.kafka})

    def instance_ids() -> set[str]:
        answer = admin.describe_consumer_groups([bench.topic], request_timeout=3600)[bench.topic]
        members = [] if answer.exception(PATIENCE_SECONDS) else answer.result().members
        return {member.group_instance_id for member in members if member.assignment.topic_partitions}

    kafka = STATIC | {"group.protocol": protocol}
    with consumer_program(bench, tmp_path, (*CONSUME, "--workers", "2"), kafka=kafka) as program:
        until(lambda: instance_ids() == {"one.1", "one.2"})
        bench.send_many(30)
        until(lambda: len(bench.query("TABLE effect")) == 30)
    assert program.process.returncode == 0, program.log
    bench.applied_once()


def test_a_consumer_waits_until_its_predecessor_releases_the_kafka_group_instance_id(
    bench: Bench, caplog: pytest.LogCaptureFixture
) -> None:
    """With group.protocol=consumer, the broker rejects the successor instead of fencing the predecessor."""
    kafka = STATIC | {"group.protocol": "consumer"}
    predecessor, successor = bench.applying(kafka=kafka), bench.applying(kafka=kafka)
    bench.send_many(10)

    with running(predecessor):
        until(lambda: predecessor.counters.processed == 10)
        with running(successor):
            until(lambda: "group.instance.id one is held by an earlier session" in caplog.text)
            predecessor.stop()
            until(lambda: "billing: stopped" in caplog.text or not predecessor.health().healthy)
            bench.send_many(10)
            until(lambda: successor.counters.processed == 10)
    bench.applied_once()


def test_a_consumer_fails_if_another_process_keeps_using_its_kafka_group_instance_id(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_member, "RELEASE_SECONDS", 1)
    kafka = STATIC | {"group.protocol": "consumer"}
    bench.send_many(10)

    with running(bench.applying(kafka=kafka)) as owner:
        until(lambda: owner.counters.processed == 10)
        with pytest.raises(FencedConsumer, match="another process uses the same group"):
            bench.applying(kafka=kafka).run()
        bench.send_many(10)
        until(lambda: owner.counters.processed == 20)
    bench.applied_once()

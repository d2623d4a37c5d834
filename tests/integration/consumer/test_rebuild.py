"""A rebuild applies every event again, and nobody builds from a topic without its beginning unawares."""

from __future__ import annotations

import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource, ResourceType

from fixtures.consumer import Bench, make_bench, running, write_effect
from fixtures.stack import Database, Stack
from outbox_consumers import Consumer
from support.kafka_admin import administrator
from support.named_application import ApplicationCommands
from support.waiting import PATIENCE_SECONDS, until

REBUILD = "rewind billing:app --to earliest --forget-all"
NOTICE = "no longer has the beginning"


@pytest.fixture
def bench(broker: Stack, database: Database, pipeline_name: str) -> Bench:
    bench = make_bench(broker, database, pipeline_name, partitions=1)
    for event_type in "Saved", "Deleted":
        bench.send_next(5, kind=event_type)
    bench.flush()
    return bench


def model(bench: Bench) -> Consumer:
    app = bench.app()
    for event_type in "Saved", "Deleted":
        app.handler(event_type)(write_effect)
    return app


def build(bench: Bench) -> list[int]:
    bench.run("TRUNCATE effect")
    with running(model(bench)):
        until(lambda: 9 in bench.effects())
    return bench.effects()


def delete_beginning(bench: Bench, policy: str) -> None:
    admin = administrator({"bootstrap.servers": bench.server.kafka})
    (deletion,) = admin.delete_records([TopicPartition(bench.topic, 0, 3)]).values()
    deletion.result(PATIENCE_SECONDS)

    entry = ConfigEntry("cleanup.policy", policy, incremental_operation=AlterConfigOpType.SET)
    topic = ConfigResource(ResourceType.TOPIC, bench.topic, incremental_configs=[entry])
    admin.incremental_alter_configs([topic])[topic].result(PATIENCE_SECONDS)
    until(lambda: admin.describe_configs([topic])[topic].result()["cleanup.policy"].value == policy)


def test_a_rebuild_applies_all_events_again(bench: Bench, on_app: ApplicationCommands, caplog) -> None:
    assert build(bench) == list(range(10))
    assert "add --yes" in on_app(model(bench), REBUILD, 2)
    assert "concerns all types" in on_app(model(bench), f"{REBUILD} --type Saved --yes", 2)

    said = on_app(model(bench), "check billing:app") + on_app(model(bench), f"{REBUILD} --yes")
    assert build(bench) == list(range(10))
    assert NOTICE not in said + caplog.text


@pytest.mark.parametrize("policy", ["delete", "compact,delete", "compact"])
def test_a_missing_beginning_is_reported_unless_the_topic_is_compacted(
    bench: Bench, on_app: ApplicationCommands, caplog, policy: str
) -> None:
    is_incomplete = policy != "compact"
    delete_beginning(bench, policy)
    assert (NOTICE in on_app(model(bench), "check billing:app")) == is_incomplete
    assert build(bench) == list(range(3, 10))

    assert (NOTICE in on_app(model(bench), REBUILD, 7 if is_incomplete else 2)) == is_incomplete
    assert len(bench.query("TABLE inbox")) == 7
    on_app(model(bench), f"{REBUILD} --yes")
    assert build(bench) == list(range(3, 10))
    assert caplog.text.count(NOTICE) == is_incomplete  # only at the first start

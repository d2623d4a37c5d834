"""The last batch numbers, as the check for a restored database reads them from a real broker."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from confluent_kafka import Producer

from fixtures.stack import Stack
from outbox_connectors.definition import TopicSpec
from outbox_connectors.definition_file import loading
from outbox_pipeline.destinations.kafka import progress
from outbox_pipeline.servers.kafka import topics
from outbox_pipeline.servers.state.relay_names import relay_names
from support.waiting import PATIENCE_SECONDS

EXAMPLE = loading.load(Path(__file__).parents[3] / "connectors" / "outbox.yaml", {})


def test_the_last_number_is_found_behind_aborted_batches_and_foreign_records(
    stack: Stack, pipeline_name: str
) -> None:
    client = {"bootstrap.servers": stack.kafka}
    definition = replace(EXAMPLE, pipeline=pipeline_name, destination=replace(EXAMPLE.kafka, client=client))
    names = relay_names(definition)
    topics.create(definition.kafka, [TopicSpec(names.progress_topic, 5, 1, {})])
    producer = Producer({**client, "transactional.id": pipeline_name})
    producer.init_transactions(PATIENCE_SECONDS)

    def write(values: dict[int, list[bytes]]) -> None:
        producer.begin_transaction()
        for stripe, of_stripe in values.items():
            for value in of_stripe:
                producer.produce(names.progress_topic, value, partition=stripe)
        assert producer.flush(PATIENCE_SECONDS) == 0

    many = progress.FIRST_SPAN + 1
    write({0: [b"6", b"7"], 1: [b"8"], 2: [b"9", *[b"foreign"] * many]})
    producer.commit_transaction(PATIENCE_SECONDS)
    write({1: [b"10"] * many, 3: [b"1"] * many})
    producer.abort_transaction(PATIENCE_SECONDS)
    assert progress.read_last_published(definition, 5, PATIENCE_SECONDS) == {0: 7, 1: 8, 2: 9}

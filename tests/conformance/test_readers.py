"""Other people's clients read the records with their default settings.

The relay writes them here; test_wire.py shows that the connector writes the same bytes.
"""

from __future__ import annotations

import asyncio
import subprocess
from contextlib import closing
from typing import Any

import pytest
from aiokafka import AIOKafkaConsumer
from confluent_kafka import Consumer, Message, TopicPartition
from faststream.kafka import KafkaBroker, KafkaMessage

from fixtures.relay import NewRelayed
from outbox_pipeline import outbox
from support.pages import ROOT
from support.waiting import PATIENCE_SECONDS, until

pytestmark = pytest.mark.slow

Texts = list[dict[str, str]]  # the headers of each record


def write(conn: Any) -> None:
    """Write a plain event, one with a header column, a tombstone, and a row of a writer that sends NULL."""
    fields: Any = {"aggregate_type": "order", "aggregate_id": "42", "event_type": "Placed"}
    with conn.transaction():
        outbox.add(conn, {"total": 1}, **fields)
        outbox.add(conn, {"total": 2}, header_columns={"tenant_id": "acme"}, **fields)
        outbox.add(conn, None, **fields)
        conn.execute(
            "INSERT INTO outbox VALUES (gen_random_uuid(), 'order', '42', 'Placed', 1, '[]', now(), DEFAULT,"
            " NULL, NULL, NULL, NULL, NULL)"
        )


def by_confluent_kafka(servers: str, topic: str) -> Texts:
    messages: list[Message] = []

    def has_all() -> bool:
        messages.extend(consumer.consume(4, 0.5))
        return len(messages) == 4

    with closing(Consumer({"bootstrap.servers": servers, "group.id": topic})) as consumer:
        consumer.assign([TopicPartition(topic, 0, 0)])
        until(has_all, "four records")
    all_headers: Any = [message.headers() for message in messages]
    return [{name: value.decode() for name, value in headers} for headers in all_headers]


async def by_aiokafka(servers: str, topic: str) -> Texts:
    async with AIOKafkaConsumer(topic, bootstrap_servers=servers, auto_offset_reset="earliest") as consumer:
        records = [await asyncio.wait_for(consumer.getone(), PATIENCE_SECONDS) for _ in range(4)]
    return [{name: value.decode() for name, value in record.headers} for record in records]


async def by_faststream(servers: str, topic: str) -> tuple[Texts, list[object]]:
    broker = KafkaBroker(servers)
    arrived: asyncio.Queue[tuple[dict[str, str], object]] = asyncio.Queue()

    @broker.subscriber(topic, auto_offset_reset="earliest")
    async def receive(body: Any, message: KafkaMessage) -> None:
        await arrived.put((message.headers, body))

    async with broker:
        await broker.start()
        messages = [await asyncio.wait_for(arrived.get(), PATIENCE_SECONDS) for _ in range(4)]
    return [headers for headers, _ in messages], [body for _, body in messages]


def by_console_consumer(servers: str, topic: str) -> Texts:
    command = [
        *("java", "-XX:TieredStopAtLevel=1", "-cp", f"{ROOT}/.stack/lib/kafka/*"),
        *("org.apache.kafka.tools.consumer.ConsoleConsumer", "--bootstrap-server", servers, "--topic", topic),
        *("--partition", "0", "--offset", "earliest", "--max-messages", "4"),
        *("--formatter-property", "print.headers=true"),
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_SECONDS, check=True)
    printed = [line.partition("\t")[0] for line in done.stdout.splitlines() if line.startswith("id:")]
    return [dict(header.split(":", 1) for header in headers.split(",")) for headers in printed]


def read_with_all(servers: str, topic: str) -> None:
    headers = by_confluent_kafka(servers, topic)
    assert [record["tenant_id"] for record in headers] == ["", "acme", "", ""]
    assert ["content-type" in record for record in headers] == [True, True, False, True]
    assert asyncio.run(by_aiokafka(servers, topic)) == headers
    assert asyncio.run(by_faststream(servers, topic)) == (headers, [{"total": 1}, {"total": 2}, b"", []])
    assert by_console_consumer(servers, topic) == headers


def test_third_party_kafka_clients_read_relay_records_with_default_settings(new_relayed: NewRelayed) -> None:
    relayed = new_relayed(outbox={"header_columns": ["tenant_id"]}, kafka={"defaults": {"partitions": 1}})
    with relayed.connect() as conn:
        write(conn)
    assert relayed.carry() == 4
    kafka = relayed.definition.kafka
    read_with_all(kafka.client["bootstrap.servers"], kafka.topic_of("order"))

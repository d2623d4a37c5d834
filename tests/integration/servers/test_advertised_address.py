"""Each kind of Kafka client reports an advertised address that it cannot reach, but does not guess one."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator

import pytest

from fixtures.stack import Stack
from outbox_connectors.definition import Kafka, TopicSpec
from outbox_connectors.errors import Unreachable
from outbox_consumers.kafka.topic_listing import TopicListing
from outbox_pipeline.servers import time_limits
from outbox_pipeline.servers.kafka import open_administrator
from outbox_pipeline.servers.kafka.offset_reader import OffsetReader
from outbox_pipeline.servers.kafka.topic_reader import Reader
from support.network_proxy import NetworkProxy, network_proxy

pytestmark = pytest.mark.slow

SECONDS = 3.0


def list_with_reader(kafka: Kafka) -> object:
    with Reader(kafka) as reader:
        return reader.list_topics(re.compile(".+"))


CLIENTS: dict[str, Callable[[Kafka], object]] = {
    "consumer": lambda kafka: TopicListing(kafka.client, SECONDS).read_names(()),
    "administrator": lambda kafka: open_administrator(kafka).read_metadata(SECONDS),
    "offsets": lambda kafka: OffsetReader(kafka, "unused").read_partitions(),
    "records": list_with_reader,
}


def reached_at(address: str) -> Kafka:
    return Kafka(
        client={"bootstrap.servers": address}, topic="t", defaults=TopicSpec("t", 1, 1, {}), aggregates={}
    )


@pytest.fixture
def proxy(stack: Stack, monkeypatch: pytest.MonkeyPatch) -> Iterator[NetworkProxy]:
    monkeypatch.setattr(time_limits, "KAFKA_OFFSETS", SECONDS)
    monkeypatch.setattr(time_limits, "READER_METADATA", SECONDS)
    with network_proxy(int(stack.kafka.rpartition(":")[2])) as proxy:
        yield proxy


@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize("host", ["k.invalid", "localhost"])
def test_kafka_clients_report_an_advertised_broker_address_that_is_unreachable(
    proxy: NetworkProxy, client: str, host: str
) -> None:
    proxy.advertised_host, proxy.advertised = host, 1
    with pytest.raises(Unreachable, match=f"at {host}:1, the address that a broker advertises") as raised:
        CLIENTS[client](reached_at(proxy.address))
    assert "advertised.listeners" in raised.value.remedy


@pytest.mark.parametrize("client", CLIENTS)
def test_kafka_clients_connect_if_advertised_and_bootstrap_addresses_differ(
    proxy: NetworkProxy, client: str
) -> None:
    proxy.advertised = proxy.target
    CLIENTS[client](reached_at(proxy.address))


@pytest.mark.parametrize("client", ["consumer", "administrator"])
@pytest.mark.parametrize("address", ["k.invalid:1", "localhost:1"])
def test_error_for_a_wrong_kafka_bootstrap_address_does_not_blame_advertised_listeners(
    client: str, address: str
) -> None:
    with pytest.raises(Unreachable, match=r"check bootstrap\.servers") as raised:
        CLIENTS[client](reached_at(address))
    assert "advertis" not in str(raised.value)


def test_error_for_a_stopped_kafka_broker_does_not_blame_its_advertised_address(proxy: NetworkProxy) -> None:
    with network_proxy(proxy.target) as broker:
        reader = OffsetReader(reached_at(f"localhost:{broker.port}"), "unused")
        reader.read_partitions()
        broker.is_cut = True
        with pytest.raises(Unreachable):
            reader.read_partitions()

    with pytest.raises(Unreachable, match="Connection refused") as raised:
        reader.read_partitions()
    assert "advertis" not in str(raised.value)

"""Which Kafka clients are used again, and by whom."""

from __future__ import annotations

from contextlib import suppress

from outbox_connectors.definition import Kafka, TopicSpec
from outbox_pipeline.servers.kafka import ClientPool, PerCluster


def test_kafka_clients_share_a_pool_only_if_their_settings_are_equal() -> None:
    pools = PerCluster(ClientPool[object])
    a, again, b = (
        pools.of(Kafka({"sasl.username": user}, "t", TopicSpec("t", 1, 1, {}), {})) for user in "aab"
    )
    assert a is again
    assert a is not b


def test_kafka_client_pool_reuses_a_client_unless_it_is_in_use_cleared_or_has_failed() -> None:
    pool = ClientPool[object]()
    with pool.borrow(object) as first, pool.borrow(object) as second:
        assert first is not second
    with pool.borrow(object) as again:
        assert again is first
        pool.clear()
    with suppress(OSError), pool.borrow(object) as failed:
        raise OSError
    with pool.borrow(object) as last:
        assert len({first, second, failed, last}) == 4

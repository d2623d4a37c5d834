"""How `recover` judges a slot on PostgreSQL 17 that is in use after its publication has changed."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from fixtures.provision import NewSite
from fixtures.stack import Stack
from outbox_connectors.findings import Severity
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.recovery import recover_external
from outbox_pipeline.servers import time_limits
from outbox_pipeline.servers.postgres import catalog, connect_as_admin, slots
from support.harness import PASSWORD
from support.waiting import until

pytestmark = pytest.mark.slow

INSERT = "INSERT INTO public.orders VALUES ('')"
# More than the sockets hold, so that a client that reads nothing keeps the slot without catching up.
BACKLOG = "INSERT INTO public.orders SELECT repeat('x', 1000000) FROM generate_series(1, 40)"


@pytest.fixture
def shard(postgres_server: Callable[[int], Stack], new_site: NewSite) -> Iterator[Pipeline]:
    site = new_site(postgres_server(17), PASSWORD)
    with site.admin() as conn:
        pipeline = Pipeline(conn, site.definition)
        run(pipeline, "CREATE TABLE public.orders (note text)", "CREATE PUBLICATION {} FOR ALL TABLES")
        conn.execute("SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", [pipeline.slot])
        yield pipeline


def run(shard: Pipeline, *statements: str) -> None:
    for statement in statements:
        shard.conn.execute(statement.format(shard.definition.postgres.publication).encode())


def is_undecodable(shard: Pipeline) -> bool:
    return slots.is_undecodable_when_released(shard.conn, shard.definition)


def is_not_read(shard: Pipeline) -> bool:
    return recover_external.judge_slot(shard).severity is Severity.CRITICAL


@pytest.mark.parametrize("is_broken", [is_undecodable, is_not_read])
@pytest.mark.parametrize("has_unpublished_change", [True, False])
def test_recover_treats_a_briefly_busy_slot_as_broken_only_if_it_cannot_be_decoded(
    shard: Pipeline, is_broken: Callable[[Pipeline], bool], has_unpublished_change: bool
) -> None:
    meanwhile = [INSERT] if has_unpublished_change else []
    run(shard, BACKLOG, "DROP PUBLICATION {}", *meanwhile, "CREATE PUBLICATION {} FOR ALL TABLES")
    with ThreadPoolExecutor() as pool, connect_as_admin(shard.definition, "holder") as other:
        with slots.hold(other, shard.definition):
            result = pool.submit(is_broken, shard)
            time.sleep(1)
        assert result.result() is has_unpublished_change


def test_recover_treats_a_streaming_replication_slot_as_intact_without_waiting(shard: Pipeline) -> None:
    def is_streaming() -> bool:
        slot = catalog.read_slot(shard.conn, shard.slot)
        return slot is not None and slot.sender is not None and slot.sender.state == "streaming"

    run(shard, "ALTER PUBLICATION {} SET (publish = 'insert')", INSERT)
    with slots.hold(shard.conn, shard.definition):
        until(is_streaming, "the client to catch up")
        began = time.monotonic()
        assert not is_undecodable(shard)
        assert time.monotonic() - began < time_limits.PEEK_FIRST


def test_recover_treats_a_slot_as_intact_while_its_client_is_still_catching_up(
    shard: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time_limits, "PEEK_FIRST", 0.5)
    run(shard, "ALTER PUBLICATION {} SET (publish = 'insert')", BACKLOG)
    with slots.hold(shard.conn, shard.definition):
        assert not is_undecodable(shard)

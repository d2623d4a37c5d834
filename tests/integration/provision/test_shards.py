"""The publications and slots of several shards, on each major version of PostgreSQL."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import LiteralString

import psycopg
import pytest
from psycopg.rows import TupleRow

from fixtures.provision import MAJORS, NewSite
from fixtures.stack import Stack
from fixtures.tiers import on_each
from outbox_connectors.definition import Definition
from outbox_connectors.errors import Failed, Refused
from outbox_pipeline import outbox, provision, reshard
from outbox_pipeline.connect import offsets
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.relay import admission
from outbox_pipeline.servers.plan import ObjectPlan, State
from outbox_pipeline.watch.sources.sampling import Sampler
from support.fewer_majors import by_default
from support.harness import Site
from support.waiting import PATIENCE_SECONDS, until
from support.watch_samples import verdict

Connection = psycopg.Connection[TupleRow]


@pytest.fixture(params=on_each([major for major in by_default(18) if major >= 15]), ids="pg{}".format)
def filtering(request: pytest.FixtureRequest, postgres_server: Callable[[int], Stack]) -> Stack:
    """A PostgreSQL that has row filters."""
    return postgres_server(request.param)


@pytest.fixture
def sharded(new_site: NewSite, filtering: Stack) -> Site:
    site = new_site(filtering, postgres={"shards": 3})
    with site.admin() as conn:
        provision.apply_postgres(Pipeline(conn, site.definition))
    return site


def write(conn: Connection, count: int) -> None:
    with conn.transaction():
        for key in range(count):
            outbox.add(conn, aggregate_type="order", aggregate_id=f"k{key}", event_type="Placed", payload={})


def rows_in_slots(conn: Connection, definition: Definition) -> list[int]:
    names = (shard.postgres for shard in definition.shards)
    return [sum(held.rows for held in offsets.peek(conn, one.slot, one.publication, 0)) for one in names]


def differing(conn: Connection, definition: Definition) -> list[ObjectPlan]:
    plans = (step.plan() for step in provision.postgres_steps(Pipeline(conn, definition)))
    return [one for one in plans if one.state is not State.PRESENT]


@pytest.mark.slow
@pytest.mark.parametrize("filtering", on_each([major for major in MAJORS if major >= 15]), indirect=True)
def test_every_postgres_version_assigns_rows_to_the_same_shards(sharded: Site) -> None:
    with sharded.admin() as conn:
        write(conn, 100)
        assert differing(conn, sharded.definition) == []
        assert rows_in_slots(conn, sharded.definition) == [35, 33, 32]


@pytest.mark.slow
@pytest.mark.parametrize("row_filter", ["", "WHERE ((hashtext(aggregate_id) & 2147483647) % 3 = 0)"])
def test_plan_detects_a_changed_shard_row_filter_and_the_suggested_sql_restores_it(
    sharded: Site, row_filter: str
) -> None:
    name = sharded.definition.shards[1].postgres.publication
    with sharded.admin() as conn:
        conn.execute(f"ALTER PUBLICATION {name} SET TABLE outbox_heartbeat, outbox {row_filter}")
        (found,) = differing(conn, sharded.definition)
        assert found.why.startswith("does not publish exactly shard 2 of 3")
        conn.execute(found.remedy)
        assert differing(conn, sharded.definition) == []


def test_watch_detects_a_changed_row_filter_on_a_shard_publication(sharded: Site) -> None:
    shard = sharded.definition.shards[1]
    with sharded.admin() as conn, Sampler.of(shard, only_postgres=True) as sampler:
        assert verdict(sampler.take(silence_seconds=PATIENCE_SECONDS)).key == "connector_down"
        conn.execute(f"ALTER PUBLICATION {shard.postgres.publication} SET TABLE outbox WHERE (position > 9)")
        found = verdict(sampler.take())
        assert found.key == "table_not_published"
        conn.execute(shlex.split(found.next_step.command_lines[0])[-1])
        assert verdict(sampler.take()).key == "connector_down"


def test_an_outdated_shard_count_in_the_definition_blocks_apply_and_the_relay(sharded: Site) -> None:
    outdated = sharded.definition.with_shards(1)
    with sharded.admin() as conn:
        with pytest.raises(Refused, match=r"the live pipeline has 3; .* set postgres.shards: 3"):
            provision.apply_postgres(Pipeline(conn, outdated))
        with pytest.raises(Refused, match=r"_1of3: .* has a slot"):
            admission.admit_relay(conn, outdated)


@pytest.mark.parametrize("column", ["other text", "aggregate_id text", "aggregate_id uuid NOT NULL"])
def test_sharding_rejects_a_table_without_a_non_null_text_aggregate_id(
    new_site: NewSite, filtering: Stack, column: LiteralString
) -> None:
    site = new_site(filtering, postgres={"shards": 2})
    with site.admin() as conn:
        conn.execute(f"CREATE TABLE outbox (id uuid PRIMARY KEY, {column})")
        with pytest.raises(Failed, match="has no column aggregate_id that is text or varchar and NOT NULL"):
            provision.apply_postgres(Pipeline(conn, site.definition))


def test_sharding_works_with_a_renamed_varchar_key_column(new_site: NewSite, filtering: Stack) -> None:
    columns = {"columns": {"aggregate_id": "Key"}}
    site = new_site(filtering, postgres={"shards": 2}, outbox=columns, record={"headers": []})
    with site.admin() as conn:
        conn.execute(
            "CREATE TABLE outbox (id uuid PRIMARY KEY, aggregate_type text NOT NULL, payload jsonb,"
            ' "Key" varchar(40) NOT NULL)'
        )
        provision.apply_postgres(Pipeline(conn, site.definition))
        assert differing(conn, site.definition) == []


@pytest.mark.slow
def test_sharding_is_rejected_on_postgres_14(
    new_site: NewSite, postgres_server: Callable[[int], Stack]
) -> None:
    site = new_site(postgres_server(14), postgres={"shards": 2})
    expected = "row filters of PostgreSQL 15, but the server is 14"
    with site.admin() as conn, pytest.raises(Failed, match=expected):
        provision.apply_postgres(Pipeline(conn, site.definition))


@pytest.mark.slow
@pytest.mark.parametrize("partition", ["none", "daily"])
def test_changing_the_shard_count_sends_each_outbox_row_to_exactly_one_slot(
    new_site: NewSite, filtering: Stack, stack: Stack, partition: str
) -> None:
    kafka = {"client": {"bootstrap.servers": stack.environ["OUTBOX_KAFKA_BOOTSTRAP"]}}
    site = new_site(filtering, outbox={"partition": partition}, kafka=kafka)
    old, new = site.definition, site.definition.with_shards(3)
    with site.admin() as conn, site.admin() as early, site.admin() as late, ThreadPoolExecutor() as aside:
        provision.apply_postgres(Pipeline(conn, old))
        conn.execute("CREATE TABLE orders (id int)")
        reshard.prepare(Pipeline(conn, new, print))
        with late.transaction():  # it begins before the cutover, and writes its events after it
            late.execute("INSERT INTO orders VALUES (1)")
            with early.transaction():
                write(early, 3)
                said: list[str] = []
                moved = aside.submit(reshard.cut_over, Pipeline(conn, old, said.append), new)
                until(lambda: said, "the cutover waits")
                write(early, 4)
            moved.result()
            write(late, 100)
        assert (rows_in_slots(conn, old), rows_in_slots(conn, new)) == ([7], [35, 33, 32])
        assert differing(conn, new) == []

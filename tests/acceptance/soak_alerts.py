"""Under a real Prometheus with the printed rules, only outages page, and they do so within ten minutes.

No threshold is shortened. The situations run at the same time, each in a pipeline of its own.
Only `make soak` runs this file.
"""

from __future__ import annotations

import itertools
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import psycopg
import pytest
from psycopg import sql

from fixtures.stack import Database, Stack, run, running_stack
from local_stack import java
from support.paged_pipeline import PagedPipeline
from support.waiting import until

NAME = "test-alerts"
PAGE_SECONDS = 600.0
USUAL_LIMIT = "10GB"  # what `status` advises; with less, the WAL of the set-up makes the forecast critical
# The query returns twenty rows a second, so a snapshot takes long without using the CPU.
SLOW_SNAPSHOT = {
    "snapshot.select.statement.overrides": "public.orders",
    "snapshot.select.statement.overrides.public.orders": "SELECT * FROM orders WHERE pg_sleep(0.05) NOTNULL",
    "snapshot.fetch.size": "20",
}

pytestmark = [
    pytest.mark.postgres,
    pytest.mark.kafka,
    pytest.mark.connect,
    pytest.mark.needs("promtool"),  # the same package has Prometheus
    pytest.mark.timeout(2400),
]

NewPipeline = Callable[[], PagedPipeline]


def limit_wal(stack: Stack, size: str) -> None:
    with psycopg.connect(stack.conninfo(), autocommit=True) as conn:
        conn.execute(sql.SQL("ALTER SYSTEM SET max_slot_wal_keep_size = {}").format(size))
        conn.execute("SELECT pg_reload_conf()")


@pytest.fixture(scope="module")
def own_stack() -> Iterator[Stack]:
    run(NAME, "reset")
    try:
        run(NAME, "up", "postgres", "kafka")
        with pytest.MonkeyPatch.context() as patch:  # six connectors, one with a full queue and buffer
            patch.setenv(java.FLAGS_VARIABLE, "-Xmx1500m")
            run(NAME, "up")
        stack = running_stack(NAME)
        limit_wal(stack, USUAL_LIMIT)
        yield stack
    finally:
        run(NAME, "reset")


@pytest.fixture
def new(own_stack: Stack, new_database: Callable[[Stack], Database], tmp_path: Path) -> Iterator[NewPipeline]:
    with ExitStack() as created:

        def create() -> PagedPipeline:
            name = f"p{uuid.uuid4().hex[:8]}"
            return created.enter_context(
                closing(PagedPipeline(name, new_database(own_stack), tmp_path / name))
            )

        yield create


def with_connector(p: PagedPipeline, config: dict[str, str] | None = None) -> PagedPipeline:
    p.edit(connect={"config": config or {}})
    p.succeed("apply")
    p.serve("watch")
    p.start_prometheus()
    return p


def with_relay(p: PagedPipeline, *groups: str, watch: bool = True) -> PagedPipeline:
    p.edit(watch={"groups": [f"{p.name}-{group}" for group in groups]})
    p.succeed("relay", "--init")
    p.serve("relay")
    if watch:
        p.serve("watch")
    p.start_prometheus()
    return p


def with_tables(p: PagedPipeline, rows: int, config: dict[str, str]) -> PagedPipeline:
    p.register(rows, config)
    until(lambda: p.execute("SELECT FROM pg_replication_slots WHERE slot_name = %s", p.name), "the slot")
    p.serve("watch")
    p.start_prometheus()
    return p


# Each outage returns the time at which it began.


def lost_slot(p: PagedPipeline) -> float:
    with_connector(p).run("connectors", "stop")
    p.write()
    limit_wal(p.stack, "1MB")
    while not p.execute("SELECT FROM pg_replication_slots WHERE wal_status = 'lost'"):
        for statement in ("SELECT pg_current_xact_id()", "SELECT pg_switch_wal()", "CHECKPOINT"):
            p.execute(statement)
    limit_wal(p.stack, USUAL_LIMIT)
    return time.time()


def stopped_connector_and_restarting_watch(p: PagedPipeline) -> float:
    with_connector(p).run("connectors", "stop")
    p.repeat(p.write, 5)
    p.repeat(lambda: p.restart("watch"), 40)
    return time.time()


def dead_consumer(p: PagedPipeline) -> float:
    with_relay(p, "billing").write(10)
    p.consume(f"{p.name}-billing", 10, 15)
    p.repeat(p.write, 5)
    return time.time()


def restarting_consumer_and_restarting_watch(p: PagedPipeline) -> float:
    began = dead_consumer(p)
    p.repeat(lambda: p.consume(f"{p.name}-billing", 0, 20), 10)
    p.repeat(lambda: p.restart("watch"), 40)
    return began


def restarting_relay_without_a_watch(p: PagedPipeline) -> float:
    with_relay(p, watch=False).kill("relay")
    p.edit(kafka={"topic": f"{p.name}.new.{{aggregate_type}}", "defaults": {"replication_factor": 5}})
    p.write(100)  # their topic cannot be created
    p.serve("relay")
    p.repeat(lambda: p.restart("relay"), 30)
    return time.time()


def restarting_snapshot(p: PagedPipeline) -> float:
    p.execute(f"ALTER DATABASE {p.database.name} SET transaction_timeout = '20s'")
    began = time.time()
    with_tables(p, 20_000, SLOW_SNAPSHOT)
    return began


def restarting_snapshot_and_restarting_watch(p: PagedPipeline) -> float:
    began = restarting_snapshot(p)
    p.repeat(lambda: p.restart("watch"), 40)
    return began


def await_pages(outages: dict[str, tuple[PagedPipeline, float]]) -> None:
    """Wait until ten minutes after the last outage began, then print and check the time to each page."""
    time.sleep(max(0.0, max(began for _, began in outages.values()) + PAGE_SECONDS - time.time()))
    late = []
    for name, (p, began) in outages.items():
        delays = {alert: round(at - began) for alert, at in p.pages().items()}
        print(f"{name}: paged after {delays} s")
        if not delays or not 0 <= min(delays.values()) <= PAGE_SECONDS:
            late.append(name)
    assert not late


def test_each_kind_of_outage_triggers_a_paging_alert_within_ten_minutes(new: NewPipeline) -> None:
    p = new()
    outages = {lost_slot.__name__: (p, lost_slot(p))}  # alone, because the limit applies to every slot
    others = {
        outage: new()
        for outage in (
            stopped_connector_and_restarting_watch,
            dead_consumer,
            restarting_consumer_and_restarting_watch,
            restarting_relay_without_a_watch,
            restarting_snapshot,
            restarting_snapshot_and_restarting_watch,
        )
    }
    with ThreadPoolExecutor(3) as pool:
        began = {outage: pool.submit(outage, p) for outage, p in others.items()}
    await_pages(outages | {outage.__name__: (p, began[outage].result()) for outage, p in others.items()})


# Each harmless situation returns a check that it has lasted until the end.

Check = Callable[[], object]


def idle_night(p: PagedPipeline) -> Check:
    with_connector(p)
    return lambda: p.query("outbox_slot_active == 1")


def rolling_deployments(p: PagedPipeline) -> Check:
    with_relay(p, "billing").repeat(p.write, 2)
    p.repeat(lambda: p.consume(f"{p.name}-billing", 10**6, 60), 20)
    p.repeat(lambda: p.restart("relay", gracefully=True), 70)
    p.repeat(lambda: p.restart("watch", gracefully=True), 80)
    return lambda: p.query("resets(outbox_relay_published_total[15m]) > 3")


def updates_of_an_idle_connector(p: PagedPipeline) -> Check:
    with_tables(p, 10, {})
    sizes = itertools.count(1000)
    p.repeat(lambda: p.connect.put_config(p.name, {**p.config, "max.batch.size": str(next(sizes))}), 60)
    return lambda: p.query('outbox_finding{key="connector_flapping"} == 1')


def updates_of_a_busy_connector(p: PagedPipeline) -> Check:
    check = updates_of_an_idle_connector(p)
    p.repeat(p.write_orders, 2)
    return check


def pause(p: PagedPipeline) -> Check:
    with_connector(p).run("connectors", "pause")
    p.repeat(p.write, 5)
    return lambda: p.query('outbox_finding{key="connector_stopped"} == 1')


def backfill_in_one_transaction(p: PagedPipeline) -> Check:
    p.throttle(f"connector-producer-{p.name}-outbox-0", 2000)
    with_connector(p, {"producer.override.batch.size": "8192"}).write_overtaken(60_000)
    return lambda: p.query("outbox_topic_records_total > 1000 < 60000")


def backdated_backfill_through_the_relay(p: PagedPipeline) -> Check:
    p.throttle(p.name, 4000)
    p.edit(kafka={"client": {"client.id": p.name}})
    p.succeed("relay", "--init")
    p.write(60_000, age="1 year")
    p.serve("relay", "--batch", "10")
    p.serve("watch")
    p.start_prometheus()
    return lambda: p.query("outbox_topic_records_total > 1000 < 60000")


def long_snapshot(p: PagedPipeline) -> Check:
    with_tables(p, 40_000, SLOW_SNAPSHOT)
    return lambda: p.query('outbox_verdict{key="snapshot_running"} == 1')


def slow_consumer(p: PagedPipeline) -> Check:
    with_relay(p, "billing").write(5000)
    p.repeat(lambda: p.consume(f"{p.name}-billing", 10**6, 3600, pause=5), 1)
    return lambda: p.query('outbox_finding{key="group_lagging"} == 1')


def test_normal_operations_such_as_backfills_and_deployments_trigger_no_paging_alert(
    new: NewPipeline,
) -> None:
    pipelines = {
        situation: new()
        for situation in (
            backfill_in_one_transaction,
            idle_night,
            rolling_deployments,
            updates_of_an_idle_connector,
            updates_of_a_busy_connector,
            pause,
            backdated_backfill_through_the_relay,
            long_snapshot,
            slow_consumer,
        )
    }
    with ThreadPoolExecutor(3) as pool:
        checks = {situation.__name__: pool.submit(situation, p) for situation, p in pipelines.items()}
    started = {name: check.result() for name, check in checks.items()}
    time.sleep(PAGE_SECONDS)

    assert {situation.__name__: pages for situation, p in pipelines.items() if (pages := p.pages())} == {}
    assert [name for name, has_lasted in started.items() if not has_lasted()] == []


def test_a_kafka_outage_triggers_a_paging_alert_for_every_kind_of_pipeline(
    new: NewPipeline, own_stack: Stack
) -> None:
    connector, relay, tables = (
        with_connector(new()),
        with_relay(new(), watch=False),
        with_tables(new(), 10, {}),
    )
    for p, write in ((connector, connector.write), (relay, relay.write), (tables, tables.write_orders)):
        p.repeat(write, 5)

    began = time.time()
    own_stack.stop("kafka")
    try:
        await_pages({"connector": (connector, began), "relay": (relay, began), "tables": (tables, began)})
    finally:
        own_stack.start("kafka")

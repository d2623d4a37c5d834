"""The rows of the fault matrix that need a standby, three brokers or a second relay.

Every event must take effect once and in order, and no process may exit. Only `make soak` runs this file.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from fixtures.stack import Stack, run, running_stack
from local_stack.cluster import BROKERS
from outbox_connectors.definition import TopicSpec
from outbox_connectors.definition_file import loading
from outbox_pipeline.servers.kafka import topics
from support.database_copies import at, physical_copy
from support.harness import run_outboxctl
from support.kafka_admin import administrator
from support.network_proxy import network_proxy
from support.outages import Fault, await_commits, interrupt_relay, interrupt_service, survive
from support.waiting import PATIENCE_SECONDS, until
from support.workload import Publisher, Workload, create_database, define_pipeline

pytestmark = [pytest.mark.postgres, pytest.mark.kafka, pytest.mark.timeout(1800)]

NAME = "test-relay-faults"
RATE = 20  # events a second
OUTAGE_SECONDS = 45
LONGEST_DELAY_SECONDS = 30
REPLICATED = {"partitions": 6, "replication_factor": 3, "config": {"min.insync.replicas": "2"}}


@contextmanager
def servers(brokers: int) -> Iterator[Stack]:
    run(NAME, "reset")
    try:
        run(NAME, "--brokers", str(brokers), "up", "postgres", "kafka")
        yield running_stack(NAME)
    finally:
        run(NAME, "reset")


def longest_delay(loaded: Workload) -> float:
    """Return the longest time that an event of the writer has waited in the outbox."""
    [(delay,)] = loaded.pipeline.sql(
        "SELECT max(relayed_at - occurred_at) FROM outbox_history WHERE aggregate_type = 'count'"
    )
    print(f"{loaded.summary()}; longest delay {delay}", flush=True)
    return float(delay.total_seconds())


@pytest.mark.parametrize("lag_seconds", [0.02, 1.0])
def test_relay_keeps_delivering_after_a_failover_to_an_asynchronous_standby(
    tmp_path: Path, lag_seconds: float
) -> None:
    """The consumer's database is on another server, and loses nothing."""
    with ExitStack() as started:
        stack = started.enter_context(servers(1))
        database, port = create_database(stack, "failover"), int(stack.environ["PGPORT"])
        consumers = started.enter_context(physical_copy(database))
        address, link = (started.enter_context(network_proxy(port)) for _ in range(2))
        follows = make_conninfo(database.conninfo, port=link.port)
        standby = started.enter_context(physical_copy(database, follows=follows))

        defined = at(define_pipeline(database, tmp_path), database.name, address.port)
        loaded = Workload(defined, Publisher.RELAY, rate=100)
        loaded.effects = at(defined, database.name, consumers.port).site.database
        started.enter_context(loaded.running())
        survive([lambda: None], busy=[loaded], quiet=[])  # until everything has started

        link.delay_seconds = lag_seconds
        loaded.writer.start()
        await_commits([loaded], 200)
        link.is_cut = True
        stack.kill("postgres")
        with psycopg.connect(make_conninfo(database.conninfo, port=standby.port), autocommit=True) as conn:
            conn.execute("SELECT pg_promote()")
            kept = conn.execute("SELECT id::text FROM outbox UNION SELECT id::text FROM outbox_history")
            for undone in loaded.writer.committed.keys() - {event_id for (event_id,) in kept}:
                del loaded.writer.committed[undone]
        address.target = standby.port

        survive([lambda: None], busy=[loaded], quiet=[])
        assert longest_delay(loaded) < LONGEST_DELAY_SECONDS
        assert "may repeat some events" in (tmp_path / "failover-relay.log").read_text()
        loaded.pipeline.succeed("audit")


def test_delivery_continues_when_one_of_two_relays_is_cut_off_from_kafka(tmp_path: Path) -> None:
    with servers(1) as stack, network_proxy(int(stack.kafka.rpartition(":")[2])) as proxy:
        direct = define_pipeline(create_database(stack, "cut_off"), tmp_path)
        proxied = direct.changed(kafka={"client": {"bootstrap.servers": proxy.address}})

        def cut_off() -> None:
            proxy.is_cut = True
            time.sleep(OUTAGE_SECONDS)
            proxy.is_cut = False

        with (
            Workload(proxied, Publisher.RELAY, rate=RATE).running() as loaded,
            direct.start("relay") as other,
        ):
            try:
                survive([partial(time.sleep, 10)], busy=[loaded], quiet=[])  # until both have stripes
                survive([cut_off], busy=[loaded], quiet=[])
            finally:
                other.kill()
            survive([lambda: None], busy=[loaded], quiet=[])
            assert longest_delay(loaded) < LONGEST_DELAY_SECONDS
            loaded.pipeline.succeed("audit")


def test_relay_keeps_delivering_while_one_of_three_brokers_is_frozen(tmp_path: Path) -> None:
    """Each broker is frozen in turn, so the active controller is too."""
    with servers(3) as stack:
        defined = define_pipeline(create_database(stack, "frozen"), tmp_path, kafka={"defaults": REPLICATED})
        admin, topic = administrator(defined.site.definition.kafka.client), "frozen.count"

        def is_in_sync() -> bool:
            partitions = admin.list_topics(timeout=PATIENCE_SECONDS).topics[topic].partitions.values()
            return all(len(partition.isrs) == 3 for partition in partitions)

        with Workload(defined, Publisher.RELAY, rate=RATE).running() as loaded:
            survive([lambda: None], busy=[loaded], quiet=[])  # until everything has started
            for broker in BROKERS:
                freeze = partial(interrupt_service, stack, broker, Fault.FREEZE, OUTAGE_SECONDS)
                survive([freeze], busy=[loaded], quiet=[])
                assert longest_delay(loaded) < LONGEST_DELAY_SECONDS
                until(is_in_sync, "all replicas are in sync", pause_seconds=1)
            loaded.pipeline.succeed("audit")


def test_topics_blocked_by_a_stopped_broker_do_not_delay_other_topics(tmp_path: Path) -> None:
    """The progress topic has one replica, and the topic of payments requires all three."""
    with servers(3) as stack:
        strict = {"payment": {"config": {"min.insync.replicas": "3"}}}
        kafka = {"defaults": REPLICATED, "aggregates": strict}
        defined = define_pipeline(create_database(stack, "stopped"), tmp_path, kafka=kafka)
        topics.create(defined.site.definition.kafka, [TopicSpec("stopped.relay", 8, 1, {})])
        loaded = Workload(defined, Publisher.RELAY, rate=RATE)

        def send_payments() -> None:
            for key in range(OUTAGE_SECONDS):
                loaded.pipeline.succeed("send", "payment", str(key), "Paid", "{}")
                time.sleep(1)

        with loaded.running():
            survive([lambda: None], busy=[loaded], quiet=[])  # until everything has started
            stack.stop(BROKERS[1])
            interrupt_relay(loaded, Fault.RESTART, 0)
            survive([send_payments], busy=[loaded], quiet=[])
            assert longest_delay(loaded) < 10
            assert defined.sql("SELECT count(*) FROM outbox WHERE aggregate_type = 'payment'") == [
                (OUTAGE_SECONDS,)
            ]

            stack.start(BROKERS[1])
            until(lambda: not defined.sql("TABLE outbox"), "the payments", pause_seconds=1)
            loaded.pipeline.succeed("audit")


def test_relay_init_and_adopt_choose_a_replication_factor_that_fits_the_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with servers(3) as stack:
        defined = define_pipeline(create_database(stack, "replicas"), tmp_path)
        kafka = defined.site.definition.kafka
        assert defined.run("relay", "--init").code == 0
        progress = topics.inspect(kafka, ["replicas.relay"])["replicas.relay"]
        assert (kafka.defaults.replication_factor, progress and progress.replication_factor) == (None, 3)

        for variable, value in {**stack.environ, "PGDATABASE": "replicas"}.items():
            monkeypatch.setenv(variable, value)
        monkeypatch.chdir(tmp_path)
        defined.sql(
            "CREATE TABLE polled (id serial PRIMARY KEY, topic text, aggregate_id text, payload json)"
        )
        topics.create(kafka, [TopicSpec("polled", 1, 2, {})])
        assert run_outboxctl(["adopt", "--table", "polled", "--topic", "polled"], ()).code == 0
        assert loading.load(Path("outbox.yaml"), stack.environ).kafka.defaults.replication_factor == 2

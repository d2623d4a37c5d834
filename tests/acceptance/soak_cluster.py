"""Three brokers and two Connect workers: each is killed or restarted in turn while events are delivered.

Events must arrive again while the victim is still down, and after an unclean election has lost some of them.
Only `make soak` runs this file.
"""

from __future__ import annotations

import ctypes
import json
import re
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, suppress
from functools import partial, reduce
from pathlib import Path
from typing import Any

import pytest
import yaml
from confluent_kafka import OFFSET_BEGINNING, Consumer, ElectionType, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from fixtures.consumer import Bench, create_tables, running
from fixtures.stack import Stack, run, running_stack
from local_stack.cluster import BROKERS, WORKERS, node_id
from local_stack.processes import descendants
from outbox_connectors.errors import ExitCode
from outbox_pipeline import outbox
from outbox_pipeline.servers.kafka import topics
from outbox_pipeline.servers.kafka.topic_reader import Reader
from support.harness import Pipeline
from support.outages import Fault, await_commits, interrupt_service, survive
from support.waiting import PATIENCE_SECONDS, until
from support.workload import Publisher, Workload, create_database, define_pipeline

ROOT = Path(__file__).parents[2]
EXAMPLE = yaml.safe_load((ROOT / "examples" / "three-brokers.yaml").read_text())
NAME = "test-cluster"
# Events a second. Beside five JVMs on two cores a consumer applies as few as 50, and must still catch up.
RATE = 20
EVENTS_AFTER_A_KILL = 200  # enough to pass through every shard and partition
MOST_MEGABYTES = 2048

pytestmark = [pytest.mark.postgres, pytest.mark.kafka, pytest.mark.connect, pytest.mark.timeout(2400)]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Stack]:
    run(NAME, "reset")
    try:
        run(NAME, "--brokers", "3", "--workers", "2", "up")
        yield running_stack(NAME)
    finally:
        run(NAME, "reset")


def new_pipeline(cluster: Stack, name: str, folder: Path) -> Pipeline:
    """Define a pipeline with the example's topic settings, in a database of its own."""
    kafka = {"defaults": EXAMPLE["kafka"]["defaults"]}
    return define_pipeline(create_database(cluster, name), folder, outbox=EXAMPLE["outbox"], kafka=kafka)


def succeed(pipeline: Pipeline, *arguments: str) -> None:
    answer = pipeline.run(*arguments)
    assert answer.code == 0, answer


def longest_delay(loaded: Workload, since: float) -> float:
    """Return the longest time from commit to effect among the events written since a moment."""
    applied = loaded.pipeline.sql("SELECT event_id::text, extract(epoch FROM applied_at)::float FROM effect")
    committed = loaded.writer.committed
    return float(max(at - committed[one] for one, at in applied if committed.get(one, 0) >= since))


def repeated_records(loaded: Workload) -> int:
    definition, ids = loaded.pipeline.site.definition, list[str | None]()
    with Reader(definition.kafka) as reader:
        reader.follow(re.compile(definition.kafka.topic_of("count")))
        while (batch := reader.read(5)) or len(set(ids)) < len(loaded.writer.committed):
            ids += [record.header("id") for record in batch]
    return len(ids) - len(set(ids))


def admin_of(cluster: Stack) -> AdminClient:
    return AdminClient({"bootstrap.servers": cluster.kafka, "log_level": 0})


def leader(admin: AdminClient, topic: str, key: str = "") -> str:
    """Return the leader of the partition for `key`.

    Chooses the partition by Java's string hash, as Kafka does when it looks up a coordinator.
    """
    partitions = admin.list_topics(timeout=PATIENCE_SECONDS).topics[topic].partitions
    hashed = ctypes.c_int32(reduce(lambda so_far, byte: 31 * so_far + byte, key.encode(), 0)).value
    return BROKERS[int(partitions[abs(hashed) % len(partitions)].leader) - 1]


def all_in_sync(admin: AdminClient) -> bool:
    topics = admin.list_topics(timeout=PATIENCE_SECONDS).topics.values()
    return all(len(one.isrs) == len(one.replicas) for topic in topics for one in topic.partitions.values())


def victims(admin: AdminClient) -> Iterator[tuple[str, str]]:
    """Yield a role and the service that has it now. Every broker dies, so the active controller does too."""
    spared = set(BROKERS)
    for role, topic, key in (
        ("partition leader", "cdc.count", ""),
        ("group coordinator", "__consumer_offsets", "cdc"),
        ("leader for the relay", "relayed.count", ""),
    ):
        victim = leader(admin, topic, key)
        spared.discard(victim)
        yield role, victim
    yield from (("broker", name) for name in sorted(spared))
    yield from (("worker", name) for name in WORKERS[:2])


def gaps_after(action: Callable[[], object], loaded: Sequence[Workload]) -> str:
    since = time.time()
    action()
    await_commits(loaded, EVENTS_AFTER_A_KILL)
    for one in loaded:
        one.await_effects()
    return ", ".join(f"{one.name} {longest_delay(one, since):.1f} s" for one in loaded)


def megabytes_of_servers() -> float:
    """Add up the memory of all servers and their children, counting shared pages once."""
    pids = [one["pid"] for one in json.loads(run(NAME, "status", "--json"))["services"] if one["pid"]]
    pids += [child for pid in pids for child in descendants(pid)]
    kilobytes = 0
    for pid in pids:
        with suppress(OSError):
            kilobytes += int(re.findall(r"Pss:\s+(\d+)", Path(f"/proc/{pid}/smaps_rollup").read_text())[0])
    return kilobytes / 1024


def test_killing_brokers_and_connect_workers_does_not_lose_duplicate_or_reorder_events(
    cluster: Stack, tmp_path: Path
) -> None:
    sharded = new_pipeline(cluster, "cdc", tmp_path).changed(postgres={"shards": 4})
    relayed, admin = new_pipeline(cluster, "relayed", tmp_path), admin_of(cluster)
    succeed(relayed, "relay", "--init", "--stripes", "2")
    with (
        Workload(sharded, Publisher.CONNECTOR, rate=RATE).running() as cdc,
        Workload(relayed, Publisher.RELAY, rate=RATE).running() as relay,
    ):
        loaded = [cdc, relay]
        for one in loaded:
            one.writer.start()
        gaps_after(lambda: None, loaded)  # until everything has started
        print(f"\nlongest delay from commit to effect\nno kill: {gaps_after(lambda: None, loaded)}")
        megabytes = megabytes_of_servers()
        for role, victim in victims(admin):
            print(f"{role} {victim}: {gaps_after(partial(cluster.kill, victim), loaded)}", flush=True)
            cluster.start(victim)
            until(lambda: all_in_sync(admin), "all replicas are in sync", pause_seconds=1)

        for one in loaded:
            one.writer.stop()
            one.await_effects()
            repeated = repeated_records(one)
            print(f"{one.summary()}; {repeated} records twice in the topic")
            assert not one.followed
    print(f"servers: {megabytes:.0f} MB")
    assert megabytes < MOST_MEGABYTES


def test_pipelines_survive_a_rolling_broker_restart_without_intervention(
    cluster: Stack, tmp_path: Path
) -> None:
    """Each broker is restarted gracefully. A partition always has a leader, so no pipeline may need help."""
    admin = admin_of(cluster)
    with ExitStack() as started:

        def start(name: str, publisher: Publisher) -> Workload:
            defined = new_pipeline(cluster, f"rolling_{name}", tmp_path)
            pipeline = Workload(defined, publisher, rate=RATE // 2)
            return started.enter_context(pipeline.running())

        busy = [start("cdc", Publisher.CONNECTOR), start("busy", Publisher.RELAY)]
        quiet = [start("quiet", Publisher.RELAY)]
        survive([lambda: None], busy=busy + quiet, quiet=[])  # until everything has started
        for broker in BROKERS:
            survive([partial(interrupt_service, cluster, broker, Fault.RESTART, 0)], busy=busy, quiet=quiet)
            until(lambda: all_in_sync(admin), "all replicas are in sync", pause_seconds=1)

        for pipeline in busy + quiet:
            print(pipeline.summary())
            pipeline.pipeline.succeed("audit")
            assert not pipeline.followed


def write_events(pipeline: Pipeline, count: int) -> set[str]:
    with pipeline.site.database.connect() as conn, conn.transaction():
        add = partial(outbox.add, conn, aggregate_type="count", aggregate_id="c", event_type="Counted")
        return {str(add(payload={"n": number})) for number in range(count)}


def ids_on_kafka(cluster: Stack, topic: str) -> list[str]:
    """Read a topic of one partition to its end with a plain client."""
    settings = {"bootstrap.servers": cluster.kafka, "group.id": "unused", "enable.partition.eof": True}
    ids = []
    with closing(Consumer(settings | {"log_level": 0})) as client:
        client.assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])
        while (record := client.poll(PATIENCE_SECONDS)) is not None and not record.error():
            headers: Any = record.headers()
            ids.append(dict(headers)["id"].decode())
    return ids


def elect_uncleanly(cluster: Stack, topic: str, former: str, successor: str) -> None:
    """Replace the leader of a topic's only partition by a replica that is stopped."""
    admin = admin_of(cluster)
    cluster.kill(former)
    cluster.start(successor)

    def elect() -> bool:
        with suppress(KafkaException):
            admin.elect_leaders(ElectionType.UNCLEAN, [TopicPartition(topic, 0)]).result()
        return leader_id(admin, topic) == node_id(successor)

    until(elect, "the unclean election", pause_seconds=2)
    cluster.start(former)


@pytest.mark.parametrize("later", [40, 10], ids=["the log grows past the position", "the log stays shorter"])
def test_consumers_continue_where_the_logs_diverge_after_an_unclean_election(
    cluster: Stack, later: int
) -> None:
    """The consumers `late` and `idle` start at the end. `idle` has read no record when it stops."""
    topic, (former, successor) = f"diverged{later}", BROKERS[:2]
    config = {"min.insync.replicas": "1", "unclean.leader.election.enable": "false"}
    new = NewTopic(topic, 1, replica_assignment=[[node_id(former), node_id(successor)]], config=config)
    admin = admin_of(cluster)
    admin.create_topics([new])[topic].result()
    producer = Producer({"bootstrap.servers": cluster.kafka, "log_level": 0})
    bench = Bench(cluster, create_database(cluster, topic), topic, 1, producer)
    create_tables(bench.database)

    def consumer(name: str) -> AbstractContextManager[Any]:
        return running(bench.applying(name, start="latest" if name in ("late", "idle") else "earliest"))

    def await_last_event(*names: str) -> None:
        until(lambda: all(len(bench.sent) - 1 in bench.effects(name) for name in names), "the last event")

    bench.send_next(10)
    with consumer("running"):
        with consumer("stopped"), consumer("late") as late:
            until(lambda: late.health().healthy)
            bench.send_next(10)
            cluster.stop(successor)
            bench.send_next(30)
            await_last_event("running", "stopped", "late")
        with consumer("idle") as idle:
            until(
                lambda: bench.query("SELECT 1 FROM inbox_position WHERE consumer = 'idle' AND revision > 1")
            )
            assert idle.counters.processed == 0

        elect_uncleanly(cluster, topic, former, successor)
        bench.producer = Producer({"bootstrap.servers": cluster.kafka, "log_level": 0})
        bench.send_next(later)
        with consumer("stopped"), consumer("late"), consumer("idle"):
            await_last_event("running", "stopped", "late", "idle")

    for name, first in ("running", 0), ("stopped", 0), ("late", 10), ("idle", 50):
        assert bench.effects(name) == list(range(first, 50 + later)), name
    until(lambda: all_in_sync(admin), "all replicas are in sync", pause_seconds=1)


def test_events_lost_in_an_unclean_leader_election_are_detected_and_republished(
    cluster: Stack, tmp_path: Path
) -> None:
    """A replica that lacks the last records becomes the leader, and later records get their offsets.

    `status` has found the lost records on Kafka before, so that nothing but the topic itself has changed.
    """
    topic, (former, successor) = "elected.count", BROKERS[:2]
    config = {"min.insync.replicas": "1", "unclean.leader.election.enable": "false"}
    defaults = {"partitions": 1, "replication_factor": 2, "config": config}
    pipeline = new_pipeline(cluster, "elected", tmp_path).changed(kafka={"defaults": defaults})
    admin = admin_of(cluster)
    replicas = [[node_id(former), node_id(successor)]]
    admin.create_topics([NewTopic(topic, 1, replica_assignment=replicas, config=config)])[topic].result()
    succeed(pipeline, "apply")

    def deliver(count: int) -> set[str]:
        written = write_events(pipeline, count)
        until(lambda: written <= set(ids_on_kafka(cluster, topic)), "the delivery", pause_seconds=1)
        return written

    def await_verdict(*wanted: str) -> None:
        def verdict() -> str:
            return str(pipeline.run("--json", "status").document()["verdict"])

        until(lambda: verdict() in wanted, f"one of the verdicts {wanted}", pause_seconds=2)

    kept = deliver(20)
    cluster.stop(successor)
    lost = deliver(30)
    await_verdict("healthy", "idle")
    elect_uncleanly(cluster, topic, former, successor)
    later = deliver(40)
    assert set(ids_on_kafka(cluster, topic)) == kept | later

    assert pipeline.run("status").code != ExitCode.OK
    await_verdict("events_missing")
    assert pipeline.run("--json", "recover").document()["published"] == len(lost)
    assert set(ids_on_kafka(cluster, topic)) == kept | lost | later
    await_verdict("healthy", "idle")
    succeed(pipeline, "destroy", "--yes", "--data")


def test_relay_logs_which_partition_has_no_leader_and_delivers_once_it_is_back(
    cluster: Stack, tmp_path: Path
) -> None:
    topic, broker = "leaderless.count", BROKERS[-1]
    defaults = {"partitions": 1, "replication_factor": 1, "config": {"min.insync.replicas": "1"}}
    pipeline = new_pipeline(cluster, "leaderless", tmp_path).changed(kafka={"defaults": defaults})
    admin = admin_of(cluster)
    for name, replica in ((topic, broker), ("leaderless.relay", BROKERS[0])):
        new = NewTopic(name, 1, replica_assignment=[[node_id(replica)]], config={"min.insync.replicas": "1"})
        admin.create_topics([new])[name].result()
    succeed(pipeline, "relay", "--init", "--stripes", "1")
    written = write_events(pipeline, 5)

    with pipeline.start("relay") as relay:
        try:
            until(lambda: not pipeline.sql("TABLE outbox"), "the first events")
            cluster.stop(broker)
            written |= write_events(pipeline, 5)
            assert relay.stderr is not None
            reason = next(line for line in relay.stderr if "its rows wait" in line)
        finally:
            cluster.start(broker)
            until(lambda: not pipeline.sql("TABLE outbox"), "the waiting events", pause_seconds=1)
            relay.terminate()

    assert f"topic {topic}: partition 0 has no leader" in reason
    assert set(ids_on_kafka(cluster, topic)) == written


def leader_id(admin: AdminClient, topic: str) -> int:
    return int(admin.list_topics(timeout=PATIENCE_SECONDS).topics[topic].partitions[0].leader)


def replica_findings(pipeline: Pipeline) -> set[str]:
    report = pipeline.run("doctor", "--json").document()
    assert report["unreachable"] == []
    return {one["code"] for one in report["findings"] if re.search("_replicas?$", one["code"])}


def test_doctor_reports_replication_settings_that_cannot_survive_one_broker_failure(
    cluster: Stack, tmp_path: Path
) -> None:
    sound = new_pipeline(cluster, "examined", tmp_path)
    strict = sound.changed(kafka={"defaults": {"config": {"min.insync.replicas": 3}}})
    succeed(strict, "apply", "--no-wait")
    assert replica_findings(strict) == {"min_insync_all_replicas"}
    succeed(sound, "apply", "--no-wait")
    assert replica_findings(sound) == set()
    admin, compacted = admin_of(cluster), {"cleanup.policy": "compact"}
    single = [NewTopic("examined.refund", 1, 1), NewTopic("my_connect_offsets", 1, 1, config=compacted)]
    for created in admin.create_topics(single).values():
        created.result(PATIENCE_SECONDS)
    until(lambda: replica_findings(sound) == {"topic_one_replica", "connect_topic_one_replica"})


def test_topics_with_default_settings_have_three_replicas_and_cause_no_drift(
    cluster: Stack, tmp_path: Path
) -> None:
    """One topic is created by `apply`, one by the connector, and one existed before."""
    admin, name = admin_of(cluster), "automatic"
    aggregates = {"order": {}, "old": {}, "single": {"replication_factor": 1}}
    pipeline = define_pipeline(create_database(cluster, name), tmp_path, kafka={"aggregates": aggregates})
    topic_of = pipeline.site.definition.kafka.topic_of
    admin.create_topics([NewTopic(topic_of("old"), 6, 1)])[topic_of("old")].result(PATIENCE_SECONDS)
    succeed(pipeline, "apply")
    succeed(pipeline, "send", "undeclared", "1", "Placed", "{}")
    until(lambda: topic_of("undeclared") in admin.list_topics(timeout=PATIENCE_SECONDS).topics)

    names = [topic_of(kind) for kind in ("order", "undeclared", "old", "single")]
    states = topics.inspect(pipeline.site.definition.kafka, names).values()
    assert [state.replication_factor for state in states] == [3, 3, 1, 1]
    assert [state.config["min.insync.replicas"] for state in states][:2] == ["2", "2"]

    succeed(pipeline, "plan")
    cluster.kill(BROKERS[2])
    try:
        until(lambda: len(admin.list_topics(timeout=PATIENCE_SECONDS).brokers) == 2)
        succeed(pipeline, "plan")
    finally:
        cluster.start(BROKERS[2])
    until(lambda: all_in_sync(admin))
    succeed(pipeline, "destroy", "--data", "--yes")

"""Offsets never jump unnoticed: a new group or partition, a recreated topic, expired records, markers."""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Consumer as KafkaConsumer
from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewPartitions

from fixtures.consumer import Bench, create_topic, make_bench, running, write_effect
from fixtures.stack import Database, Stack
from outbox_consumers import Consumer, DurableInbox, Policies, durable
from outbox_consumers.errors import Failed, Stopped, UsageError
from outbox_consumers.inbox import schema
from outbox_consumers.webhooks import Webhooks
from support import served_metrics
from support.kafka_admin import administrator
from support.kafka_tools import kafka_tools
from support.waiting import PATIENCE_SECONDS, until

PROTOCOLS = [
    pytest.param({}, id="cooperative"),
    pytest.param({"partition.assignment.strategy": "range"}, id="eager", marks=pytest.mark.slow),
    pytest.param({"group.protocol": "consumer"}, id="consumer", marks=pytest.mark.slow),
]


@pytest.fixture
def bench(broker: Stack, database: Database, pipeline_name: str) -> Bench:
    return make_bench(broker, database, pipeline_name, partitions=2)


@pytest.fixture
def admin(bench: Bench) -> AdminClient:
    return administrator({"bootstrap.servers": bench.server.kafka})


def done(futures: dict[Any, Any]) -> None:
    for future in futures.values():
        future.result(PATIENCE_SECONDS)


def send(bench: Bench, numbers: range, partition: int = 0, *, ids: bool = True) -> None:
    # A new producer knows the present partitions.
    bench.producer = Producer({"bootstrap.servers": bench.server.kafka, "log_level": 0})
    for n in numbers:
        bench.send({"n": n}, partition=partition, headers=None if ids else [("event_type", b"Placed")])
    bench.flush()


def committed(bench: Bench) -> list[int]:
    settings = {"bootstrap.servers": bench.server.kafka, "group.id": f"{bench.topic}.billing"}
    with closing(KafkaConsumer(settings)) as client:
        places = client.committed([TopicPartition(bench.topic, n) for n in (0, 1)], PATIENCE_SECONDS)
    return [place.offset for place in places]


def set_offset(bench: Bench, offset: int, *, keeps_metadata: bool = False) -> None:
    settings = {"bootstrap.servers": bench.server.kafka, "group.id": f"{bench.topic}.billing"}
    with closing(KafkaConsumer(settings)) as client:
        (before,) = client.committed([TopicPartition(bench.topic, 0)], PATIENCE_SECONDS)
        metadata = before.metadata if keeps_metadata else ""
        client.commit(offsets=[TopicPartition(bench.topic, 0, offset, metadata)], asynchronous=False)


def consume(bench: Bench, last: int, **settings: Any) -> Consumer:
    with running(bench.applying(**settings)) as app:
        until(lambda: last in bench.effects())
    return app


def recreate(bench: Bench, admin: AdminClient) -> None:
    done(admin.delete_topics([bench.topic]))
    until(lambda: bench.topic not in admin.list_topics(timeout=PATIENCE_SECONDS).topics)
    create_topic(bench.server, bench.topic, 2)


def expire(bench: Bench, admin: AdminClient, below: int) -> None:
    done(admin.delete_records([TopicPartition(bench.topic, 0, below)]))


@pytest.mark.parametrize("kafka", PROTOCOLS)
def test_consumer_starting_at_latest_reads_partitions_added_later_from_the_beginning(
    bench: Bench, admin: AdminClient, kafka: dict[str, str]
) -> None:
    send(bench, range(100, 103))
    with running(bench.applying(start="latest", kafka=kafka)):
        until(lambda: committed(bench) == [3, 0])
    done(admin.create_partitions([NewPartitions(bench.topic, 3)]))
    until(lambda: len(admin.list_topics(bench.topic, PATIENCE_SECONDS).topics[bench.topic].partitions) == 3)
    for partition in range(3):
        send(bench, range(partition, partition + 1), partition)
    with running(bench.applying(start="latest", kafka=kafka)) as app:
        until(lambda: app.counters.processed == 3)
    assert sorted(bench.effects()) == [0, 1, 2]


@pytest.mark.parametrize("kafka", PROTOCOLS)
def test_a_topic_recreated_while_a_consumer_runs_is_read_from_the_beginning(
    bench: Bench, admin: AdminClient, caplog: pytest.LogCaptureFixture, kafka: dict[str, str]
) -> None:
    send(bench, range(5), ids=False)
    with running(bench.applying(kafka=kafka)):
        until(lambda: 4 in bench.effects())
        recreate(bench, admin)
        send(bench, range(5, 13), ids=False)
        until(lambda: 12 in bench.effects() and committed(bench)[0] == 8)
    assert bench.effects() == list(range(13))
    assert f"topic {bench.topic} was recreated" in caplog.text


@pytest.mark.slow
def test_consumer_starting_at_latest_skips_nothing_after_kafka_loses_its_offsets(
    bench: Bench, admin: AdminClient, caplog: pytest.LogCaptureFixture
) -> None:
    with running(bench.applying(start="latest")):
        until(lambda: committed(bench) == [0, 0])
    recreate(bench, admin)
    send(bench, range(3))
    consume(bench, 2, start="latest")
    assert bench.effects() == [0, 1, 2]
    assert f"topic {bench.topic} was recreated" in caplog.text
    done(admin.delete_consumer_groups([f"{bench.topic}.billing"]))
    send(bench, range(3, 6))
    expire(bench, admin, 3)
    assert consume(bench, 5, start="latest").counters.duplicates == 0
    assert (bench.effects(), committed(bench)) == (list(range(6)), [6, 0])


@pytest.mark.parametrize("keeps_metadata", [False, True])
def test_offsets_that_a_person_has_set_are_honoured_in_both_directions(
    bench: Bench, caplog: pytest.LogCaptureFixture, keeps_metadata: bool
) -> None:
    send(bench, range(5))
    consume(bench, 4)
    send(bench, range(5, 10))

    set_offset(bench, 8, keeps_metadata=keeps_metadata)
    consume(bench, 9)
    assert bench.effects() == [0, 1, 2, 3, 4, 8, 9]

    set_offset(bench, 3, keeps_metadata=keeps_metadata)
    send(bench, range(10, 11))
    assert consume(bench, 10).counters.duplicates == 4
    assert bench.effects() == [0, 1, 2, 3, 4, 8, 9, 5, 6, 7, 10]
    assert caplog.text.count("offsets that another program has set") == 2

    send(bench, range(11, 12))
    assert consume(bench, 11).counters.duplicates == 0


@pytest.mark.slow
def test_offsets_that_are_reset_with_kafkas_own_tool_are_honoured(bench: Bench, tmp_path: Path) -> None:
    kafka_tools(tmp_path, bench.server.name)
    send(bench, range(2))
    consume(bench, 1)
    send(bench, range(2, 4))

    group = ["--bootstrap-server", bench.server.kafka, "--group", f"{bench.topic}.billing"]
    reset = ["--reset-offsets", "--all-topics", "--to-latest", "--execute"]
    subprocess.run([tmp_path / "kafka-consumer-groups.sh", *group, *reset], check=True)
    send(bench, range(4, 5))
    consume(bench, 4)
    assert bench.effects() == [0, 1, 4]


def test_an_offset_beyond_the_end_gives_no_handler_events_from_before_its_start(bench: Bench) -> None:
    def with_paid() -> Consumer:
        app = bench.applying(start="latest")
        app.handler("Paid")(write_effect)
        return app

    def send_both(number: int) -> None:
        bench.send({"n": number}, kind="Paid", partition=0)
        bench.flush()
        send(bench, range(number + 1, number + 2))

    send_both(0)
    first = bench.applying(start="latest")
    first.ignore("Paid")
    with running(first):
        until(lambda: committed(bench) == [2, 0])
        send_both(2)
        until(lambda: bench.effects() == [3])
    with running(with_paid()):
        send_both(4)
        until(lambda: bench.effects() == [3, 4, 5])

    set_offset(bench, 50)
    send_both(6)
    with running(with_paid()):
        until(lambda: 7 in bench.effects())
    assert bench.effects() == [3, 4, 5, 6, 7]


def test_kafka_gets_no_offset_that_the_database_has_not_saved(bench: Bench) -> None:
    with running(bench.applying(kafka={"auto.commit.interval.ms": 50})) as app:
        until(lambda: committed(bench) == [0, 0])
        bench.run(
            "CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE deadlock_detected; END';"
            "CREATE TRIGGER fail BEFORE UPDATE ON inbox_position FOR EACH ROW EXECUTE FUNCTION fail()"
        )
        send(bench, range(3))
        until(lambda: app.counters.processed == 3 and app.counters.transient >= 3)
        assert committed(bench) == [0, 0]

        bench.run("DROP TRIGGER fail ON inbox_position")
        until(lambda: committed(bench) == [3, 0])


def test_expired_unread_records_stop_the_consumer_unless_the_policy_is_continue(
    bench: Bench, admin: AdminClient
) -> None:
    send(bench, range(4))
    expire(bench, admin, 1)  # before the group's time
    consume(bench, 3)
    send(bench, range(4, 10))
    expire(bench, admin, 8)
    with pytest.raises(Stopped, match=f'offsets 4 to 7 of {bench.topic}/0, .*expired="continue"'):
        bench.applying().run()
    app = consume(bench, 9, policies=Policies(expired="continue"))
    assert bench.effects() == [1, 2, 3, 8, 9]
    assert app.health().expired == 4
    assert served_metrics.values(app, "outbox_consumer_expired_total") == [4]


def test_durable_inbox_and_webhook_receivers_stop_when_unread_records_have_expired(
    bench: Bench, admin: AdminClient
) -> None:
    send(bench, range(1))
    consume(bench, 0)
    send(bench, range(1, 3))
    expire(bench, admin, 3)
    with bench.database.connect() as conn:
        schema.apply(conn, durable.steps())
    kafka = {"bootstrap.servers": bench.server.kafka, "group.id": f"{bench.topic}.billing"}
    settings: dict[str, Any] = {"kafka": kafka, "topics": [bench.topic], "dsn": bench.dsn}
    jobs = DurableInbox("billing", **settings)
    jobs.handler("Placed")(lambda conn, event: None)

    readers: list[Callable[[], None]] = [jobs.receive, Webhooks("billing", **settings).receive]
    for read in readers:
        with pytest.raises(Stopped, match="offsets 1 to 2 "):
            read()


@pytest.mark.slow
def test_consumer_counts_records_that_kafka_deletes_while_a_failing_event_blocks_it(
    bench: Bench, admin: AdminClient
) -> None:
    """Those that the consumer holds are handled, and all others are counted."""
    app, broken = bench.app(policies=Policies(expired="continue"), batch_size=2), [True]

    @app.handler("Placed")
    def placed(conn: Any, event: Any) -> None:
        if broken:
            raise RuntimeError
        write_effect(conn, event)

    send(bench, range(20))
    with running(app):
        until(lambda: app.health().held > 2)
        expire(bench, admin, 19)
        broken.clear()
        until(lambda: 19 in bench.effects())
    assert bench.effects() == [*range(19 - app.counters.expired), 19]


@pytest.mark.slow
def test_consumer_rereads_a_partition_if_its_committed_offset_is_past_the_end(bench: Bench) -> None:
    send(bench, range(3))
    set_offset(bench, 50)
    consume(bench, 2, start="latest")
    assert (bench.effects(), committed(bench)[0]) == ([0, 1, 2], 3)


def test_consumer_stops_if_it_cannot_record_the_start_offsets_of_a_new_topic(bench: Bench) -> None:
    app = bench.applying(topics=[f"^{bench.topic}"])
    with ThreadPoolExecutor() as threads:
        run = threads.submit(app.run)
        until(lambda: committed(bench) == [0, 0])
        bench.run("DROP TABLE inbox_group")
        create_topic(bench.server, f"{bench.topic}.later")
        try:
            with pytest.raises(Failed, match=r"inbox_group.* does not exist|UndefinedTable"):
                run.result(PATIENCE_SECONDS)
        finally:
            app.stop()


def test_committed_offset_advances_past_aborted_records_but_not_past_a_failing_event(bench: Bench) -> None:
    app, broken = bench.app(), [True]

    @app.handler("Placed")
    def placed(conn: Any, event: Any) -> None:
        if broken and event.data["n"] == 1:
            raise RuntimeError

    bench.producer = Producer(
        {"bootstrap.servers": bench.server.kafka, "transactional.id": bench.topic, "log_level": 0}
    )
    bench.producer.init_transactions(PATIENCE_SECONDS)
    for end in (bench.producer.commit_transaction, bench.producer.abort_transaction):
        bench.producer.begin_transaction()
        for partition in (0, 1):
            bench.send({"n": partition}, partition=partition)
        bench.flush()
        end(PATIENCE_SECONDS)
    with running(app):
        until(lambda: committed(bench)[0] == 4 and app.counters.failures)
        assert committed(bench) == [4, 0]
        broken.clear()
        until(lambda: committed(bench) == [4, 4])
    assert app.counters.processed == 2


def test_consumer_rejects_an_invalid_start_position_or_policy_for_expired_records() -> None:
    wrong: Any = "end"
    with pytest.raises(UsageError, match="start='end' is not valid"):
        Consumer("billing", kafka={"bootstrap.servers": "x"}, topics=["orders"], start=wrong)
    with pytest.raises(UsageError, match="expired='end' is not valid"):
        Policies(expired=wrong)

"""A consumer whose database goes back in time applies the lost events again, once and in order."""

from __future__ import annotations

import logging
import subprocess
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import NewPartitions

from fixtures.consumer import Bench, create_topic, running
from fixtures.webhooks import REFERENCE, SECRET
from outbox_connectors.definition import Kafka
from outbox_consumers import DurableInbox, Policies
from outbox_consumers.errors import InboxUnusable, Stopped
from outbox_consumers.inbox import job_tables, schema
from outbox_consumers.webhooks import Endpoints, Webhooks, webhook_tables
from support import group_offsets
from support.backups import Backups
from support.kafka_admin import administrator
from support.waiting import PATIENCE_SECONDS, until
from upgrades.pg_upgrade import TARGET, programs

END_SESSIONS = (
    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
    "WHERE datname = current_database() AND application_name LIKE 'outbox consumer%%'"
)
REPLACED = "the database was restarted, restored or replaced"


def warnings_in(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


def apply_more(bench: Bench, count: int, **settings: Any) -> None:
    bench.send_next(count)
    bench.catch_up(bench.applying(**settings))


def expire_records(bench: Bench) -> None:
    group_offsets.expire(Kafka(client={"bootstrap.servers": bench.server.kafka}), bench.topic)


@pytest.mark.core
def test_a_consumer_that_was_stopped_during_a_restore_applies_the_lost_events_again(
    bench: Bench, backups: Backups, caplog: pytest.LogCaptureFixture
) -> None:
    apply_more(bench, 100)
    backup = backups.take()
    apply_more(bench, 100)
    assert warnings_in(caplog) == []

    backups.restore(backup)
    bench.send_next(20)
    app = bench.catch_up(bench.applying())

    bench.applied_once()
    bench.applied_in_order()
    assert (app.counters.processed, app.counters.duplicates) == (120, 0)
    (warning,) = warnings_in(caplog)
    assert warning.startswith("going back by 100 records")


@pytest.mark.parametrize("concurrency", [1, 4])
def test_a_running_consumer_follows_a_database_that_is_dropped_and_restored(
    bench: Bench, backups: Backups, caplog: pytest.LogCaptureFixture, concurrency: int
) -> None:
    bench.send_next(100)
    with running(bench.applying(concurrency=concurrency)) as app:
        bench.await_effects()
        backup = backups.take()
        bench.send_next(50)
        bench.await_effects()

        backups.restore(backup)
        bench.send_next(20)
        bench.await_effects()
        until(lambda: app.health().healthy)

    bench.applied_once()
    bench.applied_in_order()
    assert caplog.text.count(REPLACED) == 1


def test_a_running_consumer_follows_pg_restore_although_its_connections_stay_open(
    bench: Bench, tmp_path: Path
) -> None:
    def run(program: str, *arguments: str | Path) -> None:
        command = [programs(TARGET) / program, "--dbname", bench.database.name, *arguments]
        subprocess.run(command, env=bench.server.environ, check=True)

    bench.send_next(100)
    with running(bench.applying()):
        bench.await_effects()
        run("pg_dump", "--format=custom", "--file", tmp_path / "dump")
        bench.send_next(50)
        bench.await_effects()

        run("pg_restore", "--clean", "--if-exists", "--single-transaction", tmp_path / "dump")
        bench.send_next(20)
        bench.await_effects()

    bench.applied_once()
    bench.applied_in_order()


def test_a_consumer_that_only_loses_its_connections_does_not_go_back(
    bench: Bench, caplog: pytest.LogCaptureFixture
) -> None:
    bench.send_next(10)
    with running(bench.applying()) as app:
        bench.await_effects()
        bench.query(END_SESSIONS)
        bench.send_next(10)
        bench.await_effects()

    bench.applied_once()
    assert (app.counters.duplicates, REPLACED in caplog.text) == (0, False)


def test_a_consumer_exits_if_its_inbox_vanishes_and_says_to_start_it_after_the_restore(bench: Bench) -> None:
    app = bench.app()
    app.handler("Placed")(lambda conn, event: bench.run("DROP TABLE inbox"))
    bench.send_next(1)
    with pytest.raises(InboxUnusable, match=r"vanished.*restore"):
        app.run()


def test_a_consumer_explains_the_missing_keys_of_a_restore_that_is_in_progress(bench: Bench) -> None:
    def drop_keys(conn: Any, event: Any) -> None:
        for table in ("inbox_position", "inbox"):
            bench.run(f"ALTER TABLE {table} DROP CONSTRAINT {table}_pkey")

    bench.send_next(1)
    for _ in ("running", "restarted"):
        app = bench.app()
        app.handler("Placed")(drop_keys)
        with pytest.raises(InboxUnusable, match="if a backup is being restored"):
            app.run()


def test_partitions_and_topics_that_are_newer_than_the_backup_are_read_again_from_their_beginning(
    bench: Bench, backups: Backups
) -> None:
    apply_more(bench, 10)
    backup = backups.take()

    admin = administrator({"bootstrap.servers": bench.server.kafka})
    admin.create_partitions([NewPartitions(bench.topic, 4)])[bench.topic].result(PATIENCE_SECONDS)
    until(lambda: len(admin.list_topics(bench.topic, PATIENCE_SECONDS).topics[bench.topic].partitions) == 4)
    bench.producer = Producer({"bootstrap.servers": bench.server.kafka, "log_level": 0})
    bench.send({"n": 10}, partition=3)
    topics = [bench.topic, create_topic(bench.server, f"{bench.topic}.later")]
    bench.topic, original = topics[1], bench.topic
    bench.send_next(5)
    bench.topic = original
    bench.catch_up(bench.applying(topics=topics))

    backups.restore(backup)
    bench.catch_up(bench.applying(topics=topics))
    bench.applied_once()


def test_a_restore_does_not_send_old_events_to_a_consumer_that_started_at_the_end(
    bench: Bench, backups: Backups
) -> None:
    bench.send_next(20)
    bench.sent.clear()
    with running(bench.applying(start="latest")) as app:
        until(lambda: app.health().healthy)
    backup = backups.take()
    apply_more(bench, 10, start="latest")

    backups.restore(backup)
    apply_more(bench, 10, start="latest")
    bench.applied_once()


@pytest.mark.parametrize("is_behind", [True, False])
def test_a_backup_stops_the_consumer_only_if_kafka_has_deleted_records_beyond_its_positions(
    bench: Bench, backups: Backups, is_behind: bool
) -> None:
    apply_more(bench, 10)
    backup = backups.take()
    apply_more(bench, 10 if is_behind else 0)
    expire_records(bench)
    backups.restore(backup)

    del bench.sent[10:]
    if is_behind:
        with pytest.raises(Stopped, match="Kafka has deleted offsets"):
            bench.applying().run()
    apply_more(bench, 10, policies=Policies(expired="continue" if is_behind else "stop"))
    bench.applied_once()


@pytest.mark.parametrize("kind", [DurableInbox, Webhooks])
def test_receivers_of_jobs_and_webhooks_store_the_events_again_that_a_restore_has_removed(
    bench: Bench, backups: Backups, monkeypatch: pytest.MonkeyPatch, kind: Any
) -> None:
    monkeypatch.setenv("WEBHOOK_SECRETS", SECRET)
    with bench.database.connect() as conn:
        schema.apply(conn, [*job_tables.steps(), *webhook_tables.steps()])
        Endpoints(conn).add("acme", "https://acme.example", events=["*"], secret=REFERENCE)
    kafka = {"bootstrap.servers": bench.server.kafka, "group.id": bench.topic}

    def receive(count: int) -> None:
        app = kind("billing", dsn=bench.dsn, kafka=kafka, topics=[bench.topic])
        if kind is DurableInbox:
            app.handler("Placed")(lambda conn, event: None)
        bench.send_next(count)
        with running(app._receiver):
            until(lambda: bench.query("SELECT count(*) FROM inbox_job") == [(len(bench.sent),)])

    bench.send({}, version=2)  # a receiver stores any version
    receive(10)
    backup = backups.take()
    receive(10)
    backups.restore(backup)
    receive(5)
    assert {event_id for (event_id,) in bench.query("SELECT event_id FROM inbox")} == set(bench.sent)

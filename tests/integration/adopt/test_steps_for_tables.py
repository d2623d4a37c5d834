"""Faults of a connector of ordinary tables: `status` names the cause, and its step makes the rows arrive."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import psycopg
import pytest

from fixtures.stack import Database, Stack
from support.faulty_connector import PUBLICATION, FaultyConnector, faulty_connector
from support.waiting import until

pytestmark = pytest.mark.slow

LARGE_BYTES = 1_500_000  # above the default limits of producer and topic
# One record for each round trip stands for a distant or throttled Kafka.
ONE_BY_ONE = {
    "producer.override.batch.size": "0",
    "producer.override.max.in.flight.requests.per.connection": "1",
    "producer.override.buffer.memory": "1100000",
}
NO_TOPIC_CREATION = dict.fromkeys(
    ("topic.creation.default.partitions", "topic.creation.default.replication.factor")
)


@pytest.fixture
def faulty(stack: Stack, database: Database, pipeline_name: str, tmp_path: Path) -> Iterator[FaultyConnector]:
    with faulty_connector(pipeline_name, database, tmp_path) as connector:
        yield connector


def test_status_explains_how_to_fix_a_connector_role_that_lacks_privileges(faulty: FaultyConnector) -> None:
    role = f"{faulty.name}_cdc"
    faulty.sql(f"CREATE ROLE {role} LOGIN REPLICATION PASSWORD 'least-privilege'")
    try:
        faulty.configure({"database.user": role, "database.password": "least-privilege"})
        status = faulty.told("not allowed to create or change the publication")
        faulty.sql(PUBLICATION)
        faulty.set_as_advised(status)
        faulty.paste(faulty.told("cannot read shop.orders"))
        faulty.is_cured()

        faulty.sql(f"ALTER ROLE {role} NOREPLICATION")
        faulty.connector.client.restart(faulty.name)
        status = faulty.told("lacks the REPLICATION")
        faulty.write()
        faulty.paste(status)
        faulty.is_cured()
    finally:
        faulty.sql(f"DROP OWNED BY {role}; DROP ROLE {role}")


def test_status_reports_topics_that_kafka_connect_could_not_create(faulty: FaultyConnector) -> None:
    faulty.configure({"topic.creation.default.replication.factor": "3"})  # there is one broker
    status = faulty.told(f"Connect could not create topic {faulty.name}.shop.orders")
    faulty.create_topic(f"{faulty.name}.shop.orders")
    faulty.paste(status)
    faulty.is_cured()

    faulty.configure({**NO_TOPIC_CREATION, "heartbeat.interval.ms": "500"})
    topic = f"__debezium-heartbeat.{faulty.name}"
    faulty.told(f"Kafka has no topic {topic}")
    faulty.write()
    faulty.create_topic(topic)
    faulty.is_cured()


def test_status_advice_fixes_a_connector_that_is_waiting_for_a_missing_topic(faulty: FaultyConnector) -> None:
    faulty.configure(NO_TOPIC_CREATION)
    faulty.set_as_advised(faulty.told(f"Kafka has no topic {faulty.name}.shop.orders"))
    faulty.is_cured()


def test_status_reports_a_new_table_without_a_topic_that_blocks_the_connector(
    faulty: FaultyConnector,
) -> None:
    faulty.sql("CREATE TABLE shop.staff (id serial PRIMARY KEY)")
    faulty.create_topic(f"{faulty.name}.shop.orders")
    faulty.configure(NO_TOPIC_CREATION)
    faulty.is_cured()

    faulty.sql("INSERT INTO shop.staff DEFAULT VALUES")
    faulty.write()
    faulty.told(f"Kafka has no topic {faulty.name}.shop.staff")
    assert faulty.read() < faulty.written
    faulty.create_topic(f"{faulty.name}.shop.staff")
    faulty.is_cured()


def test_status_reports_a_statement_timeout_that_keeps_restarting_the_snapshot(
    faulty: FaultyConnector,
) -> None:
    role = f"{faulty.name}_cdc"
    faulty.sql(f"CREATE ROLE {role} LOGIN SUPERUSER PASSWORD 'impatient'")
    try:
        faulty.sql(f"ALTER ROLE {role} SET statement_timeout = '2s'")
        # The snapshot sends the first row, and then waits for longer than the time-out.
        slow_query = "SELECT * FROM shop.orders WHERE id = 1 OR pg_sleep(3) IS NOT NULL"
        faulty.write()
        faulty.configure(
            {
                "database.user": role,
                "database.password": "impatient",
                "snapshot.fetch.size": "1",
                "snapshot.select.statement.overrides": "shop.orders",
                "snapshot.select.statement.overrides.shop.orders": slow_query,
            }
        )

        status = faulty.connector.expect("connector_flapping")
        assert "has started again" in status["cause"]
        assert "statement_timeout = 2 s" in status["cause"]
        assert faulty.read() < faulty.written
        faulty.paste(status)
        faulty.is_cured()
    finally:
        faulty.sql(f"DROP OWNED BY {role}; DROP ROLE {role}")


def test_status_reports_a_connector_working_through_a_backlog_as_ok(faulty: FaultyConnector) -> None:
    faulty.configure(ONE_BY_ONE)
    faulty.is_cured()
    faulty.sql("INSERT INTO shop.orders (note) SELECT '' FROM generate_series(1, 60000)")
    assert faulty.told("working through a backlog")["severity"] == "ok"


def test_status_reports_which_size_limit_an_oversized_record_exceeds(faulty: FaultyConnector) -> None:
    faulty.configure({})
    faulty.is_cured()
    faulty.write(LARGE_BYTES)
    status = faulty.told("a record exceeds the producer's size limit")
    (size,) = re.findall(r"The message is (\d+) bytes", status["cause"])
    faulty.configure({"producer.override.max.request.size": str(2 * int(size))})
    status = faulty.told("a record exceeds a Kafka size limit")  # half of the step was left out
    faulty.allow_records_of(2 * int(size))
    faulty.paste(status)
    faulty.is_cured()


def test_status_reports_a_connector_that_fails_because_no_wal_sender_is_free(faulty: FaultyConnector) -> None:
    with ExitStack() as senders:
        with suppress(psycopg.OperationalError):
            while True:
                conninfo = faulty.connector.database.conninfo
                senders.enter_context(closing(psycopg.connect(conninfo, replication="database")))
        faulty.configure({})
        status = faulty.told("max_wal_senders")
        assert "close a replication connection" in status["next_step"]["advice"]
    faulty.paste(status)
    faulty.is_cured()


def test_status_reports_a_signal_table_that_is_missing_from_the_publication(faulty: FaultyConnector) -> None:
    faulty.sql(f"{PUBLICATION}; CREATE TABLE signals (id text PRIMARY KEY, type text, data text)")
    faulty.configure({"signal.data.collection": "public.signals", "snapshot.mode": "no_data"})
    faulty.connector.await_streaming()
    faulty.paste(faulty.told("signal table public.signals is not in publication"))
    faulty.sql(
        """INSERT INTO signals VALUES ('1', 'execute-snapshot', '{"data-collections": ["shop.orders"]}')"""
    )
    faulty.is_cured()  # the first row is older than the slot, so only the snapshot brings it


def test_status_warns_that_a_connector_tolerating_all_errors_silently_drops_records(
    faulty: FaultyConnector,
) -> None:
    faulty.configure({"errors.tolerance": "all"})
    (note,) = (note for note in faulty.is_cured()["notes"] if "dropped silently" in note)
    faulty.write(LARGE_BYTES)
    dropped = max(faulty.written)
    faulty.write()
    until(lambda: dropped + 1 in faulty.read(), "the row after the large one")
    assert dropped not in faulty.arrived

    assert note.endswith("Set errors.tolerance=none to prevent this")
    senders = "SELECT active_pid FROM pg_replication_slots WHERE database = current_database()"
    (tolerant,) = faulty.connector.sql(senders)
    faulty.configure({"errors.tolerance": "none"})
    until(lambda: tolerant not in faulty.connector.sql(senders), "the end of the former task")
    faulty.write(LARGE_BYTES)
    assert not any(
        "dropped silently" in note for note in faulty.told("exceeds the producer's size limit")["notes"]
    )

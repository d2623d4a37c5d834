"""Running consumers maintain their inbox: with any role, in several processes, and never too early."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID, uuid4

import psycopg
import pytest
from confluent_kafka.admin import NewTopic
from psycopg.conninfo import make_conninfo
from uuid_utils.compat import uuid7

from fixtures.consumer import Bench, partition_inbox, running
from outbox_consumers import DurableInbox, Timeouts, claim, maintenance
from outbox_consumers.errors import UsageError
from outbox_consumers.inbox import job_tables, retention, row_security, schema
from outbox_consumers.webhooks import Webhooks, webhook_tables
from support.kafka_admin import administrator
from support.waiting import PATIENCE_SECONDS, until

NOW = datetime.now(UTC)
DAY = timedelta(days=1)
AGES = (40, 20, 10, 0)  # in days; with Kafka's defaults the window is 15


@pytest.fixture(autouse=True)
def frequent_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(maintenance, "FIRST_RUN_SECONDS", 0.0)
    monkeypatch.setattr(maintenance, "PAUSE_SECONDS", 0.3)


@pytest.fixture
def role(bench: Bench) -> Iterator[str]:
    name = f"role_{uuid4().hex[:12]}"
    bench.run(f"CREATE ROLE {name} LOGIN PASSWORD 'secret'")
    yield name
    bench.run(f"DROP OWNED BY {name}; DROP ROLE {name}")


def id_of(moment: datetime) -> UUID:
    return UUID(int=retention.first_id(moment).int | 7 << 76 | 2 << 62)


def age_inbox(bench: Bench, *consumers: str, daily: bool = False) -> None:
    """Give the inbox a UUIDv7 and a random id of each age; if `daily`, their days but not the coming ones."""
    if daily:
        partition_inbox(bench)
        for days in range(2, 8):
            bench.run(f"DROP TABLE inbox_p{NOW + days * DAY:%Y%m%d}")

    with bench.database.connect() as conn:
        for age in AGES:
            then = NOW - age * DAY
            if daily:
                conn.execute(retention.create_day_statement("inbox", then.date()))
            for consumer in consumers or ["billing"]:
                rows = [(id_of(then), consumer, then), (uuid4(), consumer, then)]
                conn.cursor().executemany("INSERT INTO inbox VALUES (%s, %s, %s)", rows)


def ages(bench: Bench, consumer: str = "billing") -> list[int]:
    query = "SELECT DISTINCT (now() - received_at) FROM inbox WHERE consumer = %s"
    return sorted({age.days for (age,) in bench.query(query, consumer)}, reverse=True)


def days(bench: Bench) -> set[int]:
    with bench.database.connect() as conn:
        return {
            (p.day - NOW.date()).days for p in retention.read_partitions(conn, "inbox") if p.day is not None
        }


@pytest.mark.slow
def test_concurrent_consumers_drop_expired_inbox_partitions_and_create_future_ones(
    bench: Bench, caplog: pytest.LogCaptureFixture
) -> None:
    age_inbox(bench, "billing", "ledger", daily=True)
    with ExitStack() as stack:
        for _ in range(3):
            stack.enter_context(running(bench.applying()))
        until(lambda: ages(bench) == [10, 0] and min(days(bench)) == -10 and max(days(bench)) >= 7)
    assert ages(bench, "ledger") == list(AGES)
    assert "old ids stay" not in caplog.text


@pytest.mark.parametrize(("restricted", "daily"), [(False, True), (True, False)])
def test_a_role_that_does_not_own_the_inbox_can_still_prune_expired_ids(
    bench: Bench, role: str, restricted: bool, daily: bool
) -> None:
    age_inbox(bench, "billing", "ledger", daily=daily)
    with bench.database.connect() as conn:
        policies = row_security.steps("inbox", [role], ["billing"] if restricted else [], jobs=False)
        schema.apply(conn, schema.steps(roles=[role]) + policies)
    bench.run(f"GRANT INSERT ON effect TO {role}")
    before = days(bench)
    forgotten = id_of(NOW - 20 * DAY)
    with running(bench.applying(dsn=make_conninfo(bench.dsn, user=role, password="secret"))) as app:
        until(lambda: ages(bench) == [10, 0])
        bench.send({"n": 1}, id=forgotten)
        bench.flush()
        until(lambda: app.counters.dead_letters == 1)
    assert (bench.effects(), ages(bench, "ledger"), days(bench)) == ([], list(AGES), before)


@pytest.mark.parametrize("daily", [False, True])
def test_inbox_rows_of_discarded_webhooks_expire_like_other_event_ids(bench: Bench, daily: bool) -> None:
    age_inbox(bench, "billing", "ledger", webhook_tables.CONSUMER, daily=daily)
    with bench.database.connect() as conn:
        schema.apply(conn, [*job_tables.steps(), *webhook_tables.steps()])

    kafka = {"bootstrap.servers": bench.server.kafka, "group.id": bench.topic}
    app = Webhooks("billing", dsn=bench.dsn, kafka=kafka, topics=[bench.topic])
    assert app._receiver is not None
    with running(app._receiver):
        until(lambda: ages(bench) == ages(bench, webhook_tables.CONSUMER) == [10, 0])
    assert ages(bench, "ledger") == list(AGES)


def test_an_open_transaction_on_the_inbox_blocks_neither_pruning_nor_handlers(
    bench: Bench,
) -> None:
    age_inbox(bench, daily=True)
    before = days(bench)
    with ExitStack() as stack:
        busy = stack.enter_context(psycopg.connect(bench.dsn))
        claim(busy, "other", [uuid7()])
        app = stack.enter_context(running(bench.applying(timeouts=Timeouts(lock=0.7))))
        for number in range(20):
            bench.send({"n": number})
            bench.flush()
            until(lambda: app.counters.processed == len(bench.sent))
        until(lambda: ages(bench) == [10, 0])
        assert app.counters.transient == 0
        busy.commit()
        until(lambda: days(bench) > before - {-40, -20} and min(days(bench)) == -10)


@pytest.mark.parametrize(("id_retention", "kept"), [(30 * DAY, [20, 10, 0]), (2 * DAY, [10, 0])])
def test_id_retention_can_extend_but_never_shorten_how_long_ids_are_kept(
    bench: Bench, id_retention: timedelta, kept: list[int]
) -> None:
    age_inbox(bench)
    with running(bench.applying(id_retention=id_retention)):
        until(lambda: ages(bench) == kept)
    assert ages(bench) == kept


def test_a_duplicate_event_extends_how_long_the_inbox_keeps_its_uuid4_id(bench: Bench) -> None:
    age_inbox(bench)
    republished = bench.send({"n": 1}, id=uuid4())
    bench.query("INSERT INTO inbox VALUES (%s, 'billing', %s) RETURNING 1", republished, NOW - 20 * DAY)
    bench.flush()
    with running(bench.applying(id_retention="forever")) as app:
        until(lambda: app.counters.duplicates == 1)
    with running(bench.applying()):
        until(lambda: ages(bench) == [10, 0])
    assert bench.query("SELECT count(*) FROM inbox WHERE event_id = %s", republished) == [(1,)]


def test_id_retention_covers_all_topics_read_under_the_same_consumer_name(bench: Bench) -> None:
    archive = f"{bench.topic}.archive"
    admin = administrator({"bootstrap.servers": bench.server.kafka})
    longer = NewTopic(archive, 1, 1, config={"retention.ms": str(20 * 86_400_000)})
    admin.create_topics([longer])[archive].result(PATIENCE_SECONDS)
    until(lambda: archive in admin.list_topics(timeout=PATIENCE_SECONDS).topics)
    with running(bench.applying(topics=[archive], kafka={"group.id": archive}, id_retention="forever")):
        until(lambda: bench.query("SELECT FROM inbox_group"))
    age_inbox(bench)
    with running(bench.applying()):
        until(lambda: 40 not in ages(bench))
    assert ages(bench) == [20, 10, 0]


def test_inbox_is_not_pruned_while_kafka_still_has_records_past_their_retention(
    bench: Bench, caplog: pytest.LogCaptureFixture
) -> None:
    age_inbox(bench)
    for moment in NOW - 20 * DAY, NOW:  # the second keeps the segment
        headers: Any = {"id": str(uuid4()), "event_type": "Other"}
        bench.producer.produce(
            bench.topic, b"{}", headers=headers, partition=1, timestamp=int(moment.timestamp() * 1000)
        )
    bench.flush()
    with running(bench.applying()):
        until(lambda: f"{bench.topic}/1 still has records from before" in caplog.text)
    assert ages(bench) == list(AGES)


def test_inbox_is_not_pruned_if_the_consumer_has_read_from_another_kafka_cluster(
    bench: Bench, caplog: pytest.LogCaptureFixture
) -> None:
    age_inbox(bench)
    bench.run("""INSERT INTO inbox_group VALUES ('billing', 'elsewhere', 'billing', '{"orders": []}')""")
    with running(bench.applying()):
        until(lambda: "has also read from the Kafka cluster elsewhere" in caplog.text)
        assert ages(bench) == list(AGES)
        bench.run("DELETE FROM inbox_group WHERE cluster_id = 'elsewhere'")
        until(lambda: ages(bench) == [10, 0])


def test_job_workers_prune_event_ids_only_if_id_retention_is_set(bench: Bench) -> None:
    age_inbox(bench, "billing", "mail")
    with bench.database.connect() as conn:
        schema.apply(conn, job_tables.steps())
    queues = [
        DurableInbox("mail", dsn=bench.dsn),
        DurableInbox("billing", dsn=bench.dsn, id_retention=5 * DAY),
    ]
    with ExitStack() as stack:
        for queue in queues:
            queue.handler("Job")(lambda conn, event: None)
            worker = threading.Thread(target=queue.work)
            worker.start()
            stack.callback(worker.join)
            stack.callback(queue.stop)
        until(lambda: ages(bench) == [0])
    assert ages(bench, "mail") == list(AGES)


@pytest.mark.parametrize("id_retention", [30, "30 days", timedelta(0), timedelta.max])
def test_an_invalid_retention_period_for_event_ids_in_the_inbox_is_rejected(id_retention: Any) -> None:
    with pytest.raises(UsageError, match="id_retention="):
        DurableInbox("billing", id_retention=id_retention)

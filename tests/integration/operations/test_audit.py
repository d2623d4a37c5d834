"""`outboxctl audit` says by ids what is missing, doubled or unknown, and where."""

from __future__ import annotations

import json
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import pytest
from confluent_kafka import Producer

from fixtures.relay import NewRelayed, Relayed
from outbox_connectors.errors import ExitCode
from outbox_consumers.inbox import schema
from outbox_pipeline.auditing import audit
from outbox_pipeline.auditing.audit import AuditReport
from outbox_pipeline.live_pipeline import Pipeline
from support.erasing import on_purpose
from support.past_retention import KEPT
from support.secret_files import from_file
from support.waiting import PATIENCE_SECONDS

pytestmark = pytest.mark.past_retention


def audited(relayed: Relayed, *, since: datetime | None = None) -> AuditReport:
    with relayed.site.admin() as conn:
        return audit.audit(Pipeline(conn, relayed.definition), since=since, settle_seconds=0)


@pytest.mark.slow
def test_audit_counts_delivered_waiting_duplicated_and_unexpected_events(relayed: Relayed) -> None:
    relayed.write(2000)
    relayed.carry()
    books = audited(relayed)
    assert (books.written, books.delivered, books.missing) == (2000, 2000, 0)
    known = relayed.written.copy()
    relayed.write(3)
    done = relayed.run("--json", "audit", "--settle", "0")
    document = json.loads(done.out)
    assert done.code == ExitCode.WARNING
    assert (document["missing"], document["waiting"]) == ([], 3)
    assert (document["duplicated"], document["unexpected"]) == (0, 0)
    produce(relayed, str(uuid.uuid4()))
    relayed.run("replay", "--id", next(iter(known)), "--reason", "a copy")
    books = audited(relayed)
    assert (books.duplicated, books.unexpected) == (1, 1)
    assert audited(relayed, since=datetime(2999, 1, 1, tzinfo=UTC)).written == 0


@pytest.mark.slow
def test_audit_counts_are_correct_when_event_timestamps_are_wrong(relayed: Relayed) -> None:
    """Events that say they happened years ago, or will, are found on both sides or on none."""
    relayed.write(60)
    with relayed.connect() as conn:
        for remainder, moment in enumerate(("1999-01-01", "2087-01-01T00:00Z", "2026-01-01")):
            conn.execute(
                "UPDATE outbox SET occurred_at = %s WHERE mod(position, 3) = %s", (moment, remainder)
            )
        conn.execute(  # ids of UUIDv7 from 1970
            "UPDATE outbox SET id = overlay(id::text placing '00000000-0000-7' from 1 for 15)::uuid"
            " WHERE mod(position, 2) = 0"
        )
    relayed.carry()
    for since, expected in ((None, 60), (2000, 40), (2050, 20), (2090, 0)):
        begin = None if since is None else datetime(since, 1, 1, tzinfo=UTC)
        books = audited(relayed, since=begin)
        assert (books.written, books.delivered, books.missing) == (expected, expected, 0)
        assert books.unexpected == 0
    for text, expected in (("2087-01-01T01:00+02:00", 20), ("2086-12-31T23:00-02:00", 0)):
        books = audited(relayed, since=datetime.fromisoformat(text))
        assert (books.written, books.missing, books.unexpected) == (expected, 0, 0)
    with relayed.connect() as conn:
        conn.execute("UPDATE outbox_history SET id = gen_random_uuid() WHERE occurred_at > '2080-01-01'")
    books = audited(relayed, since=datetime(2050, 1, 1, tzinfo=UTC))
    assert (books.missing, books.unexpected) == (20, 20)


@pytest.mark.new_pipeline  # it makes a past of its own
def test_audit_does_not_report_records_of_pruned_rows_as_unexpected(relayed: Relayed) -> None:
    relayed.write(5)
    with relayed.connect() as conn:
        conn.execute("UPDATE outbox SET occurred_at = now() - interval '8 days' WHERE position <= 3")
        relayed.carry()
        conn.execute("DELETE FROM outbox_history WHERE position <= 4")
    books = audited(relayed)
    assert (books.delivered, books.pruned, books.unexpected) == (1, 3, 1)


@pytest.mark.slow
def test_audit_counts_events_across_daily_partitions(new_relayed: NewRelayed) -> None:
    relayed = new_relayed(outbox={"partition": "daily"})
    relayed.write(500)
    relayed.carry()
    relayed.write(400)
    with relayed.connect() as conn:
        conn.execute(
            on_purpose("UPDATE outbox SET occurred_at = now() + interval '1 day' WHERE mod(position, 2) = 0")
        )
    books = audited(relayed)
    assert (books.written, books.delivered, books.waiting) == (900, 500, 400)


def test_audit_lists_the_events_that_a_consumer_has_not_applied(relayed: Relayed) -> None:
    """It has not applied the records that are left of pruned rows either."""
    relayed.write(100)
    relayed.carry()
    with relayed.connect() as conn:
        schema.apply(conn, schema.steps())
        conn.execute("INSERT INTO inbox SELECT id, 'billing' FROM outbox_history LIMIT 98")
    where = ("--inbox", from_file(relayed.site.database.conninfo), "--consumer")
    done = relayed.run("--json", "audit", "--settle", "0", *where, "billing")
    books = json.loads(done.out)
    assert done.code == ExitCode.WARNING, "without its offsets, the consumer may only be behind"
    assert books["account"]["reasons"] == {"applied": 98, "not_in_the_inbox": 2 + KEPT}
    books = json.loads(relayed.run("--json", "audit", "--settle", "0", *where, "nobody").out)
    assert (books["applied"], len(books["account"]["ids"]["missing"])) == (0, 100 + KEPT)
    done = relayed.run(
        "audit", "--inbox", from_file(relayed.site.database.conninfo), "--inbox-table", "nothing"
    )
    assert done.code == ExitCode.FAILED
    assert "Traceback" not in done.err


def test_audit_finishes_while_new_records_keep_arriving(relayed: Relayed) -> None:
    """librdkafka reports the end of a partition only after a fetch without a record."""
    relayed.write(100)
    relayed.carry()
    stop = threading.Event()

    def write() -> None:
        producer = Producer({**relayed.definition.kafka.client, "linger.ms": 0})
        while not stop.wait(0.02):
            produce(relayed, str(uuid.uuid4()), producer=producer)

    writer = threading.Thread(target=write, daemon=True)
    writer.start()
    with ThreadPoolExecutor(1) as pool:
        audit_of_them = pool.submit(audited, relayed)
        try:
            books = audit_of_them.result(PATIENCE_SECONDS)
        finally:
            stop.set()
            writer.join()
    assert (books.written, books.missing) == (100, 0)


def produce(relayed: Relayed, *event_ids: str, producer: Producer | None = None) -> None:
    producer = producer or Producer(dict(relayed.definition.kafka.client))
    topic = relayed.definition.kafka.topic_of("order")
    for event_id in event_ids:
        headers: list[tuple[str, str | bytes | None]] = [("id", event_id.encode()), ("event_type", b"x")]
        headers.append(("event_version", b"1"))
        headers.append(("occurred_at", f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%S.%fZ}".encode()))
        producer.produce(topic, b"{}", b"k", headers=headers)
    producer.flush(10)

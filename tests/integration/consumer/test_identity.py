"""An event is never taken for another: ids of two sources, restarted or empty."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any
from uuid import UUID

import psycopg
import pytest

from fixtures.consumer import Bench, RecordHeaders, create_topic, running, write_effect
from outbox_consumers import Consumer, DurableInbox, Event, Reject, claim
from outbox_consumers.durable import steps
from outbox_consumers.errors import UsageError
from outbox_consumers.event_ids import scoped_id
from outbox_consumers.failures import dead_letter
from outbox_consumers.inbox.schema import apply
from support.waiting import until

NIL = str(UUID(int=0)).encode()


@pytest.fixture
def other(bench: Bench) -> str:
    """A second topic, of another service."""
    return create_topic(bench.server, f"{bench.topic}.refund")


def send(
    bench: Bench, topic: str, ids: Sequence[bytes | None], *, kind: str = "Placed", first: int = 1
) -> None:
    """Send an event for each id, numbered from `first`, to partition 0."""
    for number, text in enumerate(ids, start=first):
        headers: RecordHeaders = [("id", text), ("event_type", kind.encode())]
        value = b'{"n": %d}' % number
        bench.producer.produce(topic, value, f"k{number}", partition=0, headers=headers)
    bench.flush()


def handled(app: Consumer) -> int:
    counters = app.counters
    return counters.processed + counters.duplicates + counters.dead_letters


def test_consumer_does_not_treat_equal_numeric_ids_from_different_topics_as_duplicates(
    bench: Bench, other: str
) -> None:
    send(bench, bench.topic, [b"1", b"2", b"3"])
    send(bench, other, [b"1", b"2", b"3"], first=11)
    with running(bench.applying(topics=[bench.topic, other])) as app:
        until(lambda: handled(app) == 6)
    assert (app.counters.processed, app.counters.duplicates) == (6, 0)
    assert sorted(bench.effects()) == [1, 2, 3, 11, 12, 13]


def test_consumer_skips_a_repeated_numeric_event_id_in_the_same_topic(bench: Bench, other: str) -> None:
    send(bench, bench.topic, [b"1", b"2", b"1", b"2"])
    with running(bench.applying(topics=[bench.topic, other])) as app:
        until(lambda: handled(app) == 4)
    assert sorted(bench.effects()) == [1, 2]


def test_consumer_deduplicates_across_topics_that_are_configured_to_share_event_ids(
    bench: Bench, other: str
) -> None:
    """An event that is written again to another topic of the same outbox is the same event."""
    send(bench, bench.topic, [b"1", b"2"])
    send(bench, other, [b"2", b"3"], first=2)
    scope = {bench.topic: "shop", other: "shop"}
    with running(bench.applying(topics=[bench.topic, other], id_scope=scope)) as app:
        until(lambda: handled(app) == 4)
    assert sorted(bench.effects()) == [1, 2, 3]


def test_durable_inbox_keeps_equal_numeric_ids_from_different_topics_apart(bench: Bench, other: str) -> None:
    with psycopg.connect(bench.dsn, autocommit=True) as conn:
        apply(conn, steps())
    kafka = {"bootstrap.servers": bench.server.kafka}
    durable = DurableInbox("billing", kafka=kafka, topics=[bench.topic, other], dsn=bench.dsn)

    @durable.handler("Placed")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        write_effect(conn, event)

    send(bench, bench.topic, [b"1", b"2", b"null"])
    send(bench, other, [b"1", b"2", b"null"], first=11)
    assert durable._receiver is not None
    with running(durable._receiver) as receiver:
        until(lambda: handled(receiver) == 6)
    with psycopg.connect(bench.dsn, autocommit=True) as conn:
        jobs = conn.execute("SELECT topic, event_id FROM inbox_job ORDER BY position").fetchall()
    assert len(jobs) == 6
    assert (bench.topic, UUID(bytes=scoped_id(bench.topic, b"1"))) in jobs


def test_consumer_warns_when_numeric_event_ids_restart_from_a_lower_value(
    bench: Bench, caplog: pytest.LogCaptureFixture
) -> None:
    send(bench, bench.topic, [b"7", b"8", b"9", b"1", b"2", b"10"])
    with caplog.at_level(logging.WARNING), running(bench.applying()) as app:
        until(lambda: handled(app) == 6)
    assert app.counters.falling_ids == 2
    (line,) = [r.message for r in caplog.records if "were reset" in r.message]
    assert line.startswith(f"record {bench.topic}/0/3 has the id 1 after 9:")
    assert "id_scope" in line


def test_redelivered_numeric_ids_are_not_reported_as_an_id_reset(
    bench: Bench, caplog: pytest.LogCaptureFixture
) -> None:
    """A batch that fails is read again; its numbers are no lower than before."""
    app = bench.app()

    @app.handler("Placed", on_failure="dead_letter")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        if event.data["n"] == 3:
            raise Reject("never")

    send(bench, bench.topic, [b"1", b"2", b"3", b"4"])
    with caplog.at_level(logging.WARNING), running(app):
        until(lambda: handled(app) == 4)
    assert app.counters.falling_ids == 0


@pytest.mark.parametrize("text", [b"", None, b" ", NIL, NIL.replace(b"-", b""), b"null", b"NULL"])
def test_empty_null_or_nil_event_ids_are_treated_as_missing(
    bench: Bench, caplog: pytest.LogCaptureFixture, text: bytes | None
) -> None:
    send(bench, bench.topic, [text, text, text])
    with caplog.at_level(logging.WARNING), running(bench.applying()) as app:
        until(lambda: handled(app) == 3)
    assert bench.effects() == [1, 2, 3]
    assert app.counters.without_id == 3
    assert len([r for r in caplog.records if "has no id (header id)" in r.message]) == 1


def test_a_retried_dead_letter_keeps_its_id(bench: Bench) -> None:
    """It is kept in the table: what would be derived today does not matter."""
    ids: list[UUID] = []
    mended: list[bool] = []
    app = bench.app(id_scope="shop")

    @app.handler("Placed")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        ids.append(event.id)
        if not mended:
            raise Reject("not today")

    send(bench, bench.topic, [b"17"])
    with running(app):
        until(lambda: app.counters.dead_letters == 1)
    mended.append(True)
    again = bench.app()  # another scope
    again._routes = app._routes
    with bench.database.connect() as conn:
        (letter,) = dead_letter.find(conn, dead_letter.DeadLetterFilter(), "inbox")
        dead_letter.retry(conn, [letter["position"]], "inbox", rate=0)
    with running(again):
        until(lambda: again.counters.unparked == 1)
    assert set(ids) == {UUID(bytes=scoped_id("shop", b"17"))} == {letter["event_id"]}


@pytest.mark.parametrize("text", [b"17", None])
def test_a_record_replayed_from_the_dead_letter_topic_keeps_its_event_id(
    bench: Bench, text: bytes | None
) -> None:
    letters = create_topic(bench.server, f"{bench.topic}.dead")
    app = bench.app(dead_letter=letters)

    @app.handler("Placed")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        raise Reject("never")

    send(bench, bench.topic, [text])
    with running(app):
        until(lambda: app.counters.dead_letters == 1)
    replayed = bench.applying(topics=[letters])
    with running(replayed):
        until(lambda: handled(replayed) == 1)
    assert (replayed.counters.duplicates, bench.effects()) == (1, [])


def test_claim_deduplicates_ids_separately_for_each_scope(bench: Bench) -> None:
    with bench.database.connect() as conn:
        conn.autocommit = False
        assert claim(conn, "billing", ["1", "2"]) == {"1", "2"}
        assert claim(conn, "billing", ["1", "3"], scope="orders") == {"1", "3"}
        assert claim(conn, "billing", ["1", "3"], scope="orders") == set()
        assert claim(conn, "billing", ["1"], scope="returns") == {"1"}


@pytest.mark.parametrize("nothing", ["", " ", "null", NIL.decode(), UUID(int=0)])
def test_claim_rejects_empty_null_or_nil_event_ids(bench: Bench, nothing: Any) -> None:
    with (
        bench.database.connect() as conn,
        conn.transaction(),
        pytest.raises(UsageError, match="placeholder"),
    ):
        claim(conn, "billing", [nothing])


def test_queueing_a_job_with_the_nil_uuid_as_its_id_is_refused(bench: Bench) -> None:
    durable = DurableInbox("billing", dsn=bench.dsn)
    with bench.database.connect() as conn, pytest.raises(UsageError, match="nil UUID"):
        durable.put(conn, "Placed", id=UUID(int=0), allow_autocommit=True)

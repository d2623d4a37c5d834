"""`outboxctl rewind`, judged by the effects that the consumer has afterwards."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID, uuid4

import pytest

from fixtures.consumer import Bench, running, write_effect
from outbox_connectors.errors import Refused
from outbox_consumers import Consumer, DurableInbox, Event, Reject
from outbox_consumers.application import consumer_topics, rewind
from outbox_consumers.application.receiver import open_topics
from outbox_consumers.inbox import retention
from support import pages
from support.kafka_admin import administrator
from support.named_application import ApplicationCommands
from support.past_retention import age_topics
from support.waiting import PATIENCE_SECONDS, until

HOUR, DAY = timedelta(hours=1), timedelta(days=1)


def ago(span: timedelta) -> datetime:
    return datetime.now(UTC) - span


def to(span: timedelta) -> str:
    return f"rewind billing:app --to {ago(span).isoformat()}"


def id_of(moment: datetime) -> UUID:
    return UUID(int=retention.first_id(moment).int | 7 << 76 | 2 << 62 | uuid4().int >> 70)


def handle(conn: Any, event: Event) -> None:
    if event.data["n"] < 0:
        raise Reject("negative")
    write_effect(conn, event)


def handling(bench: Bench, *types: str, **settings: Any) -> Consumer:
    app = bench.app(id_retention="forever", **settings)
    for event_type in types:
        app.handler(event_type)(handle)
    return app


def consume(app: Consumer, records: int) -> None:
    counts = app.counters
    with running(app):
        until(lambda: counts.processed + counts.duplicates + counts.skipped + counts.dead_letters >= records)


def test_rewind_commands_from_the_guide_reprocess_the_expected_events(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    for number, age in enumerate((3 * HOUR, HOUR, HOUR)):
        bench.send({"n": number}, kind="OrderPlaced", partition=number % 2, at=ago(age))
        bench.send({"n": 10 + number}, kind="OrderShipped", partition=number % 2, at=ago(age))
    bench.send({"n": 3}, kind="OrderPlaced", partition=0, headers=[("event_type", "OrderPlaced")])
    bench.send({"n": -1}, kind="OrderPlaced", partition=0)
    bench.flush()
    old = handling(bench, "OrderPlaced")
    old.ignore("OrderShipped")
    consume(old, 8)
    blocks = "".join(pages.code("how-to/consume/rewind", "sh"))
    dry_run, plain, forget = blocks.replace("2026-03-01T08:00Z", ago(2 * HOUR).isoformat()).splitlines()

    def new() -> Consumer:
        return handling(bench, "OrderPlaced", "OrderShipped")

    planned = on_app.document(new(), dry_run)
    assert (planned["new"], planned["duplicates"], planned["warnings"]) == ({"OrderShipped": 2}, 4, [])
    assert on_app.document(new(), dry_run)["partitions"] == planned["partitions"]
    assert "  2 OrderShipped to handle for the first time\n" in on_app(new(), plain)
    consume(new(), 2)
    assert sorted(bench.effects()) == [0, 1, 2, 3, 11, 12]

    inbox = bench.query("TABLE inbox ORDER BY 1")
    assert on_app.document(new(), f"{forget} --dry-run")["forgotten"] == 3
    assert "add --yes" in on_app(new(), forget.removesuffix("--yes"), 2)
    assert bench.query("TABLE inbox ORDER BY 1") == inbox
    on_app(new(), plain)  # as after an interruption between the offsets and the inbox
    assert on_app.document(new(), forget)["forgotten"] == 3
    with running(new()):
        until(lambda: len(bench.effects()) >= 9)
    assert sorted(bench.effects()) == [0, 1, 1, 2, 2, 3, 3, 11, 12]
    assert bench.query("SELECT count(*) FROM inbox_dead_letter") == [(1,)]
    assert bench.query("SELECT action FROM inbox_journal") == [("forgotten",)]


@pytest.mark.parametrize(
    ("option", "expected"), [("", [2, 3, 4]), ("--forget Placed --yes", [1, 2, 3, 4])], ids=["new", "forget"]
)
def test_after_a_consumer_rewind_events_awaiting_retry_do_not_overtake_older_events(
    bench: Bench, on_app: ApplicationCommands, option: str, expected: list[int]
) -> None:
    for number, kind in enumerate(("Placed", "Shipped", "Placed", "Paid"), 1):
        bench.send({"n": number}, kind=kind)
    oldest_of_its_key = bench.send({"n": 10}, key="other")
    bench.send({"n": 11}, key="other", kind="Shipped")
    bench.send({"n": 10}, key="other", id=oldest_of_its_key)
    bench.flush()
    faulty = handling(bench, "Paid")

    @faulty.handler("Placed", on_failure="park")
    def placed(conn: Any, event: Event) -> None:
        assert event.data["n"] < 3

    with running(faulty):
        until(lambda: faulty.counters.parked == 3 and faulty.counters.skipped == 2)

    fixed = handling(bench, "Placed", "Shipped", "Paid")
    assert "  2 parked, to be read again" in on_app(fixed, f"{to(HOUR)} {option} --dry-run")
    assert bench.query("SELECT count(*) FROM inbox_job") == [(3,)]
    assert on_app.document(fixed, f"{to(HOUR)} {option}")["parked"] == 2
    assert on_app.document(fixed, f"{to(HOUR)} {option}")["parked"] == 0
    assert bench.query("SELECT event_id FROM inbox_job") == [(oldest_of_its_key,)]
    with running(fixed):
        until(lambda: len(bench.effects()) >= len(expected) + 2)
    by_key = dict(bench.query("SELECT key, array_agg(n ORDER BY place) FROM effect GROUP BY key"))
    assert by_key == {"k": expected, "other": [10, 11]}


def test_rewind_refuses_to_reprocess_events_while_newer_jobs_of_their_key_are_queued(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    kafka = {"bootstrap.servers": bench.server.kafka, "group.id": bench.topic}
    app = DurableInbox("billing", kafka=kafka, topics=[bench.topic], dsn=bench.dsn, id_retention="forever")
    app.handler("Placed")(handle)
    bench.send_many(2, keys=1)
    assert app._receiver is not None
    consume(app._receiver, 2)
    forget = f"{to(HOUR)} --forget Placed --yes"
    assert "of these, 2 Placed are dead letters, parked or queued" in on_app(app, forget)
    bench.run("DELETE FROM inbox_job WHERE position = 1")  # as a worker does when a job is done
    assert "1 queued or parked event(s) would overtake older ones" in on_app(app, forget, 7)
    assert bench.query("SELECT count(*) FROM inbox") == [(2,)]
    bench.run("DELETE FROM inbox_job")
    assert on_app.document(app, forget)["forgotten"] == 2


def test_rewind_does_not_reprocess_an_older_event_because_of_a_later_duplicate(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    earlier = bench.send({"n": 0}, at=ago(3 * HOUR))
    bench.send({"n": 0}, id=earlier)
    bench.send({"n": 1})
    bench.flush()
    consume(handling(bench, "Placed"), 3)
    bench.query("UPDATE inbox SET received_at = %s WHERE event_id = %s RETURNING 1", ago(3 * HOUR), earlier)
    assert on_app.document(handling(bench, "Placed"), f"{to(HOUR)} --forget Placed --yes")["forgotten"] == 1
    consume(handling(bench, "Placed"), 2)
    assert bench.effects() == [0, 1, 1]


def test_rewind_is_rejected_if_a_group_member_is_running_or_joins_after_planning(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    app = handling(bench, "Placed")
    assert "has never read" in on_app(app, to(HOUR), 1)
    bench.send_many(5)
    consume(app, 5)
    with bench.database.connect() as conn, open_topics(app) as topics:
        plan = rewind.plan_rewind(app, topics, conn, rewind.RewindRequest(ago(HOUR), frozenset({b"Placed"})))
        bench.send_many(1)
        with running(handling(bench, "Placed")) as member:
            until(lambda: member.counters.processed)
            assert "has 1 running member" in on_app(app, f"{to(HOUR)} --forget Placed --yes", 7)
            with pytest.raises(Refused, match="nothing was changed"):
                rewind.rewind(app, topics, conn, plan)
    assert bench.query("SELECT count(*) FROM inbox") == [(6,)]


@pytest.mark.parametrize("offsets", ["committed", "expired"])
def test_rewinding_a_consumer_never_skips_a_record_that_it_has_not_read(
    bench: Bench, on_app: ApplicationCommands, offsets: str
) -> None:
    bench.send({"n": 0}, at=ago(4 * HOUR))
    bench.flush()
    consume(handling(bench, "Placed"), 1)
    bench.send({"n": 1}, at=ago(3 * HOUR))
    bench.send({"n": 2})
    bench.flush()
    if offsets == "expired":
        admin, group = administrator({"bootstrap.servers": bench.server.kafka}), f"{bench.topic}.billing"
        admin.delete_consumer_groups([group])[group].result(PATIENCE_SECONDS)
    on_app(handling(bench, "Placed"), to(HOUR))
    with running(handling(bench, "Placed")):
        until(lambda: 2 in bench.effects())
    bench.applied_once()


def test_rewind_warns_when_the_target_time_is_beyond_kafka_or_inbox_retention(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    age_topics({"bootstrap.servers": bench.server.kafka}, [bench.topic])
    old = ago(5 * DAY)
    bench.send({"n": 0}, id=id_of(old), at=old, partition=0)
    bench.send({"n": 1}, id=uuid4(), at=old, partition=0)
    kept = bench.send({"n": 2}, id=id_of(old - HOUR), at=old, partition=0)
    bench.send({"n": 3}, partition=0)
    bench.flush()
    app = handling(bench, "Placed")
    consume(app, 10)
    assert on_app.document(app, f"{to(HOUR)} --dry-run")["warnings"] == []
    with bench.database.connect() as conn:
        conn.execute("UPDATE inbox SET received_at = %s WHERE event_id = ANY(%s)", (old, bench.sent[:2]))
        assert (
            retention.maintain(conn, "inbox", retention.RetentionPlan((), (), ago(2 * DAY), ("billing",)))
            == 2
        )

    text = on_app(app, to(7 * DAY), 2)
    assert "Kafka may not reach back that far" in text
    assert f"the inbox no longer has the ids of events before {old:%Y-%m-%d}" in text
    assert "cannot tell whether 2 events were applied" in text
    assert on_app.document(app, f"{to(7 * DAY)} --forget Placed --yes")["forgotten"] == 1
    assert bench.query("SELECT event_id FROM inbox") == [(kept,)]


def test_rewind_explains_an_invalid_time_event_type_topic_or_table(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    app = handling(bench, "Placed")
    assert "is in the future" in on_app(app, to(-HOUR), 2)
    assert "did you mean Placed?" in on_app(app, f"{to(HOUR)} --forget Plaecd", 2)
    assert "no topic matches" in on_app(handling(bench, "Placed", topics=["^absent"]), to(HOUR), 1)
    assert "outboxctl inbox init" in on_app(handling(bench, "Placed", table="absent"), to(HOUR), 1)


@pytest.mark.parametrize("command", ["check billing:app", f"{to(HOUR)} --dry-run"], ids=["check", "rewind"])
def test_only_a_long_read_shows_its_progress(
    bench: Bench, on_app: ApplicationCommands, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    bench.send_many(5)
    consume(handling(bench, "Placed"), 5)

    for quiet_seconds, is_shown in ((PATIENCE_SECONDS, False), (0, True)):
        monkeypatch.setattr(consumer_topics, "QUIET_SECONDS", quiet_seconds)
        assert (
            bool(re.search(r"read \d of 5 records", on_app(handling(bench, "Placed"), command))) == is_shown
        )

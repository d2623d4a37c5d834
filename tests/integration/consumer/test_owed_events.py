"""Events of an unknown type are owed to the first handler for that type, which needs no command."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

import pytest
from confluent_kafka import TopicPartition

from fixtures.consumer import Bench, make_bench, new_program, running, write_effect
from fixtures.stack import Database, Stack
from outbox_consumers import Consumer, DurableInbox, Event, Policies
from outbox_consumers.inbox import job_tables, schema
from outbox_consumers.positions.position import MAX_DEBTS
from outbox_consumers.processes.skipped_types import OTHER_TYPES
from support import served_metrics
from support.backups import Backups
from support.kafka_admin import administrator
from support.named_application import ApplicationCommands
from support.waiting import PATIENCE_SECONDS, until

CHECK = "check billing:app"


@pytest.fixture
def bench(broker: Stack, database: Database, pipeline_name: str) -> Bench:
    return make_bench(broker, database, pipeline_name, partitions=1)


def release(
    bench: Bench, types: str, *, ignored: str = "", name: str = "billing", **settings: Any
) -> Consumer:
    new_program()
    app = bench.app(name, **settings)
    for event_type in types.split():
        app.handler(event_type)(write_effect)
    app.ignore(*ignored.split())
    return app


def send(bench: Bench, types: str) -> None:
    for event_type in types.split():
        bench.send({"n": len(bench.sent)}, kind=event_type)
    bench.flush()


def consume(bench: Bench, app: Consumer) -> Consumer:
    """Send one more Placed event, and run the consumer until it has applied that event."""
    send(bench, "Placed")
    with running(app):
        until(lambda: len(bench.sent) - 1 in bench.effects())
    return app


def unknown_types(app: Consumer) -> list[float]:
    return served_metrics.values(app, "outbox_consumer_unknown_types")


@pytest.mark.core
@pytest.mark.parametrize("concurrency", [1, pytest.param(4, marks=pytest.mark.slow)])
def test_a_handler_that_is_deployed_after_its_writer_first_receives_the_earlier_events(
    bench: Bench, on_app: ApplicationCommands, concurrency: int
) -> None:
    send(bench, "Placed Refunded Placed Viewed Refunded")
    consume(bench, release(bench, "Placed", ignored="Viewed"))
    assert bench.effects() == [0, 2, 5]
    assert "has deferred Refunded events" in on_app(release(bench, "Placed"), "inbox status billing:app", 4)

    send(bench, "Refunded")
    new = release(bench, "Placed Refunded Viewed", concurrency=concurrency)
    assert "Refunded will first receive 2 events" in on_app(new, CHECK)
    consume(bench, new)
    assert bench.effects() == [0, 2, 5, 1, 4, 6, 7]
    assert new.counters.duplicates == 0  # it has not looked at the other events again
    assert on_app.document(new, CHECK)["owed"] == []
    on_app(new, "inbox status billing:app")

    restarted = consume(bench, release(bench, "Placed Refunded Viewed"))
    assert (restarted.counters.processed, restarted.counters.duplicates) == (1, 0)


@pytest.mark.slow
def test_owed_events_are_handled_when_the_old_code_gives_up_its_partition(bench: Bench) -> None:
    # The range assignor gives the only partition to the member with the lowest id.
    kafka = {"partition.assignment.strategy": "range"}
    old = release(bench, "Placed", kafka=kafka | {"client.id": "a"})
    new = release(bench, "Placed Refunded", kafka=kafka | {"client.id": "b"})
    with ExitStack() as deployment:
        with running(old):
            send(bench, "Refunded Placed")
            until(lambda: unknown_types(old) == [1])
            deployment.enter_context(running(new))
            until(lambda: new.health().healthy)
            send(bench, "Refunded Placed")
            until(lambda: bench.effects() == [1, 3])
        until(lambda: bench.effects() == [1, 3, 0, 2] and unknown_types(new) == [0])


def test_events_are_owed_again_while_their_handler_is_rolled_back(bench: Bench) -> None:
    for types in ("Placed Refunded", "Placed", "Placed Refunded"):
        send(bench, "Refunded")
        consume(bench, release(bench, types))
    assert bench.effects() == [0, 1, 3, 2, 4, 5]


def test_each_type_stays_owed_until_its_own_handler_is_deployed(bench: Bench) -> None:
    send(bench, "Rated Refunded Rated Refunded")
    for types in ("Placed", "Placed Refunded", "Placed Refunded Rated"):
        consume(bench, release(bench, types))
    assert bench.effects() == [4, 1, 3, 5, 0, 2, 6]


def test_a_consumer_that_is_stopped_among_the_owed_events_receives_the_rest_later(bench: Bench) -> None:
    send(bench, "Refunded Refunded Placed Refunded Refunded")
    consume(bench, release(bench, "Placed"))

    def fail_at_the_third(conn: Any, event: Event) -> None:
        if event.data["n"] == 3:
            raise RuntimeError("a bug")
        write_effect(conn, event)

    faulty = release(bench, "Placed")
    faulty.handler("Refunded")(fail_at_the_third)
    with running(faulty):
        until(lambda: faulty.counters.failures)

    consume(bench, release(bench, "Placed Refunded"))
    assert bench.effects() == [2, 5, 0, 1, 3, 4, 6]


def test_ignoring_a_type_cancels_the_events_that_are_owed(bench: Bench, on_app: ApplicationCommands) -> None:
    send(bench, "Refunded")
    consume(bench, release(bench, "Placed"))
    ignoring = consume(bench, release(bench, "Placed", ignored="Refunded"))
    on_app(ignoring, "inbox status billing:app")

    send(bench, "Refunded")
    consume(bench, release(bench, "Placed Refunded"))
    assert bench.effects() == [1, 2, 3, 4]


def test_events_that_were_skipped_by_the_policy_skip_are_not_owed(bench: Bench) -> None:
    send(bench, "Refunded")
    consume(bench, release(bench, "Placed", policies=Policies(unknown="skip")))
    consume(bench, release(bench, "Placed Refunded"))
    assert bench.effects() == [1, 2]


def test_events_from_before_the_start_of_a_consumer_are_not_owed(bench: Bench) -> None:
    send(bench, "Refunded")
    with running(release(bench, "Placed", start="latest")) as old:
        until(lambda: old.health().healthy)
    send(bench, "Refunded")
    for types in ("Placed", "Placed Refunded"):
        consume(bench, release(bench, types, start="latest"))
    assert bench.effects() == [2, 1, 3]


@pytest.mark.parametrize(("deleted", "received"), [(1, [1, 3]), (2, [3]), (5, [])])
def test_owed_records_that_kafka_has_deleted_are_reported_and_do_not_stop_the_consumer(
    bench: Bench,
    on_app: ApplicationCommands,
    caplog: pytest.LogCaptureFixture,
    deleted: int,
    received: list[int],
) -> None:
    send(bench, "Placed Refunded Placed Refunded")
    consume(bench, release(bench, "Placed"))
    admin = administrator({"bootstrap.servers": bench.server.kafka})
    for deletion in admin.delete_records([TopicPartition(bench.topic, 0, deleted)]).values():
        deletion.result(PATIENCE_SECONDS)

    send(bench, "Placed")
    new, is_lost = release(bench, "Placed Refunded"), len(received) < 2
    (owed,) = on_app.document(new, CHECK)["owed"]
    assert (owed["events"], owed["partly_lost"]) == (len(received), is_lost)

    consume(bench, new)
    assert bench.effects() == [0, 2, 4, *received, 5, 6]
    assert ("the owed events of Refunded among them are lost" in caplog.text) == is_lost
    assert bool(new.health().expired) == is_lost


def test_owed_events_that_a_restore_has_removed_are_applied_again(bench: Bench, backups: Backups) -> None:
    send(bench, "Refunded")
    consume(bench, release(bench, "Placed"))
    backup = backups.take()
    send(bench, "Refunded")
    consume(bench, release(bench, "Placed Refunded"))

    backups.restore(backup)
    consume(bench, release(bench, "Placed Refunded"))
    assert bench.effects() == [1, 0, 2, 3, 4]


def test_a_type_beyond_the_limit_of_debts_is_still_owed(bench: Bench) -> None:
    send(bench, " ".join(f"Other{number}" for number in range(MAX_DEBTS + 50)) + " Refunded")
    consume(bench, release(bench, "Placed"))
    assert bench.query("SELECT count(*) FROM inbox_position, jsonb_object_keys(owed)") == [(MAX_DEBTS + 1,)]

    consume(bench, release(bench, "Placed Refunded"))
    assert bench.effects() == [MAX_DEBTS + number for number in (51, 50, 52)]


@pytest.mark.parametrize("unknown", ["defer", "skip"])
def test_the_types_beyond_the_limit_can_be_ignored_together(
    bench: Bench, on_app: ApplicationCommands, unknown: Any
) -> None:
    types = " ".join(f"Other{number}" for number in range(MAX_DEBTS + 20))
    send(bench, types)
    consume(bench, release(bench, "Placed", policies=Policies(unknown=unknown)))
    app = consume(bench, release(bench, "Placed", ignored=types))
    assert OTHER_TYPES in on_app(app, "inbox status billing:app", 4)

    app = release(bench, "Placed", ignored=types)
    app.ignore(OTHER_TYPES)
    on_app(consume(bench, app), "inbox status billing:app")


def test_owed_events_follow_a_consumer_to_a_new_group_and_a_new_name(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    send(bench, "Refunded Rated")
    consume(bench, release(bench, "Placed"))

    moved: dict[str, Any] = {"kafka": {"group.id": f"{bench.topic}.second"}}
    on_app(release(bench, "Placed", name="invoicing"), "inbox rename billing:app --from billing")
    consume(bench, release(bench, "Placed Refunded", name="invoicing"))
    assert bench.effects() == [2, 0, 3]

    consume(bench, release(bench, "Placed Refunded Rated", name="invoicing", **moved))
    assert bench.effects() == [2, 0, 3, 1, 4]


def test_a_durable_inbox_stores_owed_events_as_jobs(bench: Bench) -> None:
    with bench.database.connect() as conn:
        schema.apply(conn, job_tables.steps())

    def receive(*types: str, jobs: int) -> None:
        kafka = {"bootstrap.servers": bench.server.kafka, "group.id": bench.topic}
        app = DurableInbox("billing", dsn=bench.dsn, kafka=kafka, topics=[bench.topic])
        for event_type in types:
            app.handler(event_type)(write_effect)
        assert app._receiver is not None
        with running(app._receiver):
            until(lambda: bench.query("SELECT count(*) FROM inbox_job") == [(jobs,)])

    send(bench, "Refunded Placed")
    receive("Placed", jobs=1)
    receive("Placed", "Refunded", jobs=2)
    assert {event_id for (event_id,) in bench.query("SELECT event_id FROM inbox_job")} == set(bench.sent)

"""Parked events in the job table: their order, their crashes, their commands, and the move of old rows."""

from __future__ import annotations

import json
import shlex
import time
from collections.abc import Callable
from typing import Any

import psycopg
import pytest
from psycopg.errors import QueryCanceled

from fixtures.consumer import Bench, running, write_effect
from fixtures.stack import Database, Stack
from outbox_connectors.shared.postgres.drivers import run
from outbox_connectors.shared.service.signals import Interruption
from outbox_consumers import Consumer, DurableInbox, Event, Reject, RetryStrategy, Timeouts
from outbox_consumers.event_ids import USUAL
from outbox_consumers.failures import dead_letter
from outbox_consumers.failures.dead_letter import DeadLetterFilter
from outbox_consumers.failures.parked import Parked, ParkedEvent
from outbox_consumers.failures.process_crashes import ProcessCrashes
from outbox_consumers.handlers.routes import OnFailure, Route, Routes
from outbox_consumers.handlers.silent_connections import shut_down
from outbox_consumers.inbox import schema
from outbox_consumers.inbox.claims import OwnStatements
from outbox_pipeline import cli
from support import pages
from support.named_application import ApplicationCommands
from support.secret_files import from_file
from support.waiting import until

PARKED = Parked("billing", "inbox", USUAL, None)


def take_one(conn: psycopg.Connection) -> ParkedEvent | None:
    PARKED.sort(conn)
    return next(iter(PARKED.take(conn, 1)), None)


def outboxctl(dsn: str, command: str, code: int = 0) -> None:
    assert cli.run([*shlex.split(command), "--dsn", from_file(dsn)], Interruption()) == code


def parking(bench: Bench, faults: dict[int, Exception], **settings: Any) -> Consumer:
    app = bench.app(**settings)

    @app.handler("Placed", on_failure="park")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        if fault := faults.get(event.data["n"]):
            raise fault
        write_effect(conn, event)

    return app


def send(bench: Bench, *numbers: int, key: str = "k") -> None:
    for number in numbers:
        bench.send({"n": number}, key=key)
    bench.flush()


def routed(key: str, route: Route | None = None) -> Event:
    event = Event("Placed", key=key)
    event._route = route
    return event


@pytest.mark.core
def test_a_retried_event_that_fails_at_commit_still_blocks_later_events_of_its_key(bench: Bench) -> None:
    bench.run(
        "CREATE TABLE parent (n int PRIMARY KEY); INSERT INTO parent VALUES (2), (3);"
        "ALTER TABLE effect ADD FOREIGN KEY (n) REFERENCES parent DEFERRABLE INITIALLY DEFERRED"
    )
    with running(parking(bench, {})):
        send(bench, 1)
        until(lambda: bench.query("SELECT FROM inbox_job WHERE attempts >= 2"))
        send(bench, 2, 3)
        until(lambda: len(bench.query("SELECT FROM inbox")) == 3)
        bench.run("INSERT INTO parent VALUES (1)")
        until(lambda: len(bench.effects()) == 3)
    assert bench.effects() == [1, 2, 3]


def test_retried_dead_letters_run_in_order_before_waiting_events_of_the_same_key(bench: Bench) -> None:
    faults = {1: Reject("no"), 2: Reject("no"), 3: LookupError()}
    with running(parking(bench, faults, retry=RetryStrategy(wait=3600, exponential_wait=0))) as app:
        send(bench, 1, 2, 3, 4)
        until(lambda: app.counters.parked == 2)
        outboxctl(bench.dsn, f"dead-letters retry --id {bench.sent[0]}")
        until(lambda: app.counters.dead_letters == 3)
        faults.clear()
        outboxctl(bench.dsn, "dead-letters retry")
        until(lambda: len(bench.effects()) == 2)
        outboxctl(bench.dsn, "dead-letters retry --parked")
        until(lambda: len(bench.effects()) == 4)
    assert bench.effects() == [1, 2, 3, 4]


def test_an_event_whose_retries_keep_crashing_the_consumer_becomes_a_dead_letter(bench: Bench) -> None:
    """A crash leaves an attempt that was committed by `take` and has no end. The model kills for real."""
    with bench.database.connect() as conn:
        for number in 1, 2:
            PARKED.park(OwnStatements(conn), Event("Placed", {"n": number}, key="k", offset=number))
        for crashes in range(3):
            taken = take_one(conn)
            assert taken is not None
            assert (taken.event.data["n"], taken.crashes) == (1, crashes)
            conn.execute("UPDATE inbox_job SET due_at = now()")
        with running(parking(bench, {})):
            until(bench.effects)
        (letter,) = dead_letter.find(conn, DeadLetterFilter(), "inbox")
    assert bench.effects() == [2]
    assert "crashed 3 times" in letter["error"]


def test_an_event_set_aside_for_retry_is_handled_only_once_even_by_a_slow_handler(bench: Bench) -> None:
    """There is room for a second attempt of a parked event, and the handler outlasts the idle time-out."""
    app, calls = bench.app(concurrency=4, timeouts=Timeouts(idle=1)), []

    @app.handler("Placed")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        calls.append(event.data["n"])
        if len(calls) == 1:
            outboxctl(bench.dsn, "dead-letters retry --parked")
            time.sleep(1.5)
        write_effect(conn, event)

    with bench.database.connect() as conn:
        for number in 1, 2:
            PARKED.park(OwnStatements(conn), Event("Placed", {"n": number}, key="k", offset=number))
    with running(app):
        until(lambda: app.counters.unparked == 2)
    assert calls == bench.effects() == [1, 2]


def test_an_event_being_retried_can_be_taken_over_when_its_consumer_disconnects(database: Database) -> None:
    with database.connect() as conn:
        schema.apply(conn, schema.steps())
        PARKED.park(OwnStatements(conn), routed("k"))
        with database.connect() as crashing:
            assert take_one(crashing) is not None
            assert take_one(conn) is None
        taken = until(lambda: take_one(conn))
    assert taken is not None
    assert taken.crashes == 1


def test_a_connection_lost_during_a_retry_is_not_counted_as_a_crash_caused_by_the_event(bench: Bench) -> None:
    app, seen = bench.app(), []

    @app.handler("Placed")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        seen.append(bench.query("SELECT taken FROM inbox_job"))
        if len(seen) == 1:
            conn.execute("SELECT pg_terminate_backend(pg_backend_pid())")

    with bench.database.connect() as conn:
        PARKED.park(OwnStatements(conn), Event("Placed", key="k"))
    with running(app):
        until(lambda: app.counters.unparked == 1)
    assert seen == [[(1,)], [(1,)]]


@pytest.mark.parametrize(
    "fault", [psycopg.OperationalError("of another connection"), QueryCanceled()], ids=repr
)
def test_a_persistent_handler_error_that_looks_transient_does_not_block_other_keys(
    bench: Bench, fault: Exception
) -> None:
    for number in 1, 2:
        bench.send({"n": number}, key=str(number), partition=0)
    bench.flush()
    with running(parking(bench, {1: fault})):
        until(bench.effects)
    assert bench.effects() == [2]
    assert bench.query("SELECT attempts > 0 FROM inbox_job") == [(not isinstance(fault, QueryCanceled),)]


@pytest.mark.parametrize(("on_failure", "concurrency"), [("park", 1), ("dead_letter", 1), ("dead_letter", 4)])
def test_a_handler_that_exceeds_the_idle_transaction_timeout_counts_as_a_failed_attempt(
    bench: Bench, on_failure: OnFailure, concurrency: int
) -> None:
    app = bench.app(
        timeouts=Timeouts(idle=0.5),
        concurrency=concurrency,
        retry=RetryStrategy(max_attempts=2, exponential_wait=0),
    )

    @app.handler("Placed", on_failure=on_failure)
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        write_effect(conn, event)
        if event.data["n"] == 1:
            session = conn.info.backend_pid
            until(lambda: not bench.query("SELECT FROM pg_stat_activity WHERE pid = %s", session))

    send(bench, 1, 2)
    with running(app):
        until(lambda: app.counters.dead_letters + app.counters.processed == 2)
    assert bench.query("SELECT attempts FROM inbox_dead_letter WHERE event_id = %s", bench.sent[0]) == [(2,)]


def test_inbox_forget_command_keeps_the_ids_of_dead_letters_and_events_awaiting_retry(bench: Bench) -> None:
    with running(parking(bench, {2: Reject("no"), 3: LookupError()})) as app:
        send(bench, 1, 2, 3, 4)
        until(lambda: app.counters.parked == 2)
    for selection in f"--id {bench.sent[1]} --id {bench.sent[2]}", "--since 2020-01-01":
        outboxctl(bench.dsn, f"inbox forget --consumer billing --reason test --yes {selection}")
    assert {one for (one,) in bench.query("SELECT event_id FROM inbox")} == set(bench.sent[1:])


def test_events_awaiting_retry_can_be_listed_and_discarded_as_the_guide_describes(
    bench: Bench, capsys: pytest.CaptureFixture[str], on_app: ApplicationCommands
) -> None:
    def printed(command: str, code: int = 0) -> Any:
        capsys.readouterr()
        outboxctl(bench.dsn, f"--json {command}", code)
        return json.loads(capsys.readouterr().out)

    with running(parking(bench, {1: LookupError("no such order")})) as app:
        send(bench, 1, 2, 3, key="order-17")
        until(lambda: app.counters.parked == 3)
        first, *rest = printed("dead-letters list --parked")
        assert [one["event_id"] for one in (first, *rest)] == list(map(str, bench.sent))
        assert (first["consumer"], first["error"]) == ("billing", "LookupError: no such order")
        assert printed(f"dead-letters list --parked --after {first['cursor']}") == rest
        assert printed("dead-letters show --parked --max 1")[0]["payload"] == '{"n": 1}'
        assert printed("dead-letters list --parked --consumer mail") == printed("dead-letters list") == []
        assert len(printed("dead-letters discard --parked --dry-run")["discarded"]) == 3
        status = printed("inbox status", 4)
        assert ([one["events"] for one in status["parked"]], status["queues"]) == ([3], [])
        (block,) = (
            one
            for one in pages.blocks(pages.read("how-to/consume/handle-failures"))
            if "test_parked" in one.mark
        )
        for command in block.commands():
            on_app(app, command)
        until(lambda: len(bench.effects()) == 2)
    assert bench.effects() == [2, 3]


def test_an_event_awaiting_retry_blocks_only_unexpired_events_with_the_same_key(database: Database) -> None:
    with database.connect() as conn:
        schema.apply(conn, schema.steps())
        DurableInbox("billing").put(conn, "Placed", allow_autocommit=True)
        assert take_one(conn) is None
        for key in "k", "":
            PARKED.park(OwnStatements(conn), routed(key))
        same, *others = routed("k"), routed("k", Routes().stale), routed("other"), routed("")
        assert PARKED.find_waiting(OwnStatements(conn), [same, *others]) == [same]
        assert DurableInbox("billing").status(conn).keys() == {"ready"}


@pytest.mark.slow
@pytest.mark.matrix
@pytest.mark.parametrize("analyzed", [False, True])
def test_taking_the_next_event_to_retry_reads_few_rows_even_with_a_long_queue(
    new_database: Callable[[Stack], Database], server: Stack, analyzed: bool
) -> None:
    rows_read = (
        "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'inbox_job'"
    )
    with new_database(server).connect() as conn:
        schema.apply(conn, schema.steps())
        with conn.transaction():
            PARKED.park(OwnStatements(conn), routed("long"), delay=3600)
            for key in *["long"] * 1900, "short":
                PARKED.park(OwnStatements(conn), routed(key))
        taken = take_one(conn)
        assert taken is not None
        PARKED.postpone(OwnStatements(conn), taken, 1, LookupError(), 0)
        if analyzed:
            conn.execute("ANALYZE inbox_job")
        with conn.transaction():
            [(before,)] = conn.execute(rows_read)
            for key in "short", "long":
                assert len(PARKED.find_waiting(OwnStatements(conn), [routed(key), routed("free")])) == 1
                taken = take_one(conn)
                assert taken is not None
                assert (taken.event.key, run(OwnStatements(conn), PARKED.remove_steps(taken))) == (key, True)
                conn.execute("UPDATE inbox_job SET due_at = now() WHERE position = 1")
            [(after,)] = conn.execute(rows_read)
    assert after - before < 100


def test_events_awaiting_retry_appear_in_consumer_health_and_survive_a_lost_connection(bench: Bench) -> None:
    app = bench.app()
    reports: list[Any] = []

    @app.handler("Placed", on_failure="park")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        if reports:
            write_effect(conn, event)
            return

        if (health := app.health()).parked == 2:
            reports.append(health)
            # Without a word from the server, as when a proxy drops it.
            for own in list(connections):
                shut_down(own.fileno())
        raise LookupError

    connections: list[psycopg.Connection[Any]] = []
    bench.send_many(2, keys=1)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ProcessCrashes, "join", lambda self, conn: connections.append(conn))
        with running(app):
            until(lambda: app.counters.unparked == 2 and not app.health().parked)
    assert len(connections) == 2
    assert reports[0].oldest_parked_seconds > 0 == app.health().oldest_parked_seconds
    bench.applied_once()

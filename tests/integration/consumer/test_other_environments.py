"""A consumer with another database is kept out of a group, and takes no event away if it gets in."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from confluent_kafka import Consumer as KafkaConsumer
from psycopg.conninfo import make_conninfo

from fixtures.consumer import Bench, running
from fixtures.stack import Database, Stack
from outbox_consumers import GroupInUse
from support.backups import Backups
from support.consumer_programs import CONSUME, consumer_program
from support.waiting import PATIENCE_SECONDS, until

ONE_PROCESS = pytest.param((), id="one process")
WORKERS = pytest.param(
    ("--workers", "2"), id="workers", marks=pytest.mark.skipif(sys.platform != "linux", reason="forks")
)


@pytest.fixture
def staging(bench: Bench, new_database: Callable[[Stack], Database]) -> Bench:
    return bench.with_database(new_database(bench.server))


@pytest.mark.core
def test_a_consumer_with_another_inbox_is_refused_while_the_group_has_members(
    bench: Bench, staging: Bench
) -> None:
    bench.send_next(10)
    with running(bench.applying()) as production:
        bench.await_effects()
        for _ in range(2):  # the first attempt must leave nothing behind that lets the second one in
            with pytest.raises(GroupInUse, match=r'another inbox.*choose another "group.id"'):
                staging.applying().run()

        staging.catch_up(staging.applying(kafka={"group.id": f"{bench.topic}.staging"}))
        assert production.counters.revoked == 0
    bench.applied_once()
    staging.applied_once()


@pytest.mark.parametrize("options", [ONE_PROCESS, WORKERS])
def test_the_consume_command_exits_with_code_7_in_a_group_of_another_environment(
    bench: Bench, staging: Bench, tmp_path: Path, options: tuple[str, ...]
) -> None:
    bench.send_next(1)
    with running(bench.applying(kafka={"group.id": bench.topic})):
        bench.await_effects()
        with consumer_program(staging, tmp_path, (*CONSUME, *options)) as laptop:
            assert laptop.process.wait(PATIENCE_SECONDS) == 7
    assert 'choose another "group.id"' in laptop.log
    assert "Traceback" not in laptop.log


def test_processes_that_start_together_on_a_new_database_are_not_refused(
    bench: Bench, staging: Bench
) -> None:
    bench.send_next(10)
    bench.catch_up(bench.applying())  # leaves offsets, as if the database had been replaced by a new one
    bench.sent.clear()

    with ExitStack() as stack:
        apps = [stack.enter_context(running(staging.applying())) for _ in range(4)]
        until(lambda: all(app.health().healthy for app in apps))
        bench.send_next(10)
        staging.await_effects()
    staging.applied_once()


def test_a_consumer_may_join_the_members_of_an_own_loop_and_continues_at_their_offsets(bench: Bench) -> None:
    strategy = {"partition.assignment.strategy": "range"}
    group = {"bootstrap.servers": bench.server.kafka, "group.id": f"{bench.topic}.billing"}
    bench.send_next(10)
    with ExitStack() as stack:
        with closing(KafkaConsumer(group | strategy | {"auto.offset.reset": "earliest"})) as loop:
            loop.subscribe([bench.topic])
            assert len(loop.consume(10, PATIENCE_SECONDS)) == 10
            loop.commit(asynchronous=False)
            stack.enter_context(running(bench.applying(kafka=strategy)))
            until(lambda: bench.query("SELECT 1 FROM inbox_group"))

        bench.sent.clear()
        bench.send_next(10)
        bench.await_effects()
    bench.applied_once()


def test_the_original_joins_a_group_that_another_environment_has_entered_and_loses_nothing(
    bench: Bench, staging: Bench, caplog: pytest.LogCaptureFixture
) -> None:
    bench.send_next(10)
    bench.catch_up(bench.applying())

    with ExitStack() as stack:
        with running(staging.applying()) as laptop:
            bench.send_next(30)
            until(lambda: laptop.counters.processed == 30)
            production = stack.enter_context(running(bench.applying()))
            until(lambda: production.counters.processed)
            bench.send_next(30)
        bench.await_effects()

    bench.applied_once()
    bench.applied_in_order()
    assert caplog.text.count("has been used with another inbox; continuing at its offsets") == 1
    assert "another environment has used this group.id" in caplog.text


def test_a_copy_of_the_database_can_join_the_group_but_the_original_loses_nothing(
    bench: Bench, backups: Backups
) -> None:
    bench.send_next(10)
    bench.catch_up(bench.applying())
    conninfo = make_conninfo(bench.dsn, dbname=backups.take())

    with running(bench.applying()) as production:
        with running(bench.applying(dsn=conninfo)) as copy:

            def both_have_applied_events() -> bool:
                bench.send_next(20)
                return bool(production.counters.processed and copy.counters.processed)

            until(both_have_applied_events)
        bench.await_effects()

    bench.applied_once()
    bench.applied_in_order()

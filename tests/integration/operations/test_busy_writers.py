"""`recover`, `switch` and `reshard` beside writers whose transactions overlap, and one that never ends."""

from __future__ import annotations

import json
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from typing import Any

import psycopg
import pytest

from fixtures.relay import Relayed
from outbox_connectors.errors import ExitCode
from outbox_pipeline import outbox
from outbox_pipeline.servers.kafka.topic_reader import arrival
from outbox_pipeline.servers.postgres import open_writers
from outbox_pipeline.switching import cutover
from programs.switch_killed_at import after_call
from support.harness import Pipeline
from support.waiting import until

pytestmark = pytest.mark.slow

WORKERS = 4
TRANSACTION_SECONDS = 2.0  # longer than any wait for a table lock
RESHARD = ("reshard", "2")
TO_CDC = ("switch", "--to", "cdc")


def add(conn: psycopg.Connection[Any], key: str, number: int) -> None:
    outbox.add(conn, {"n": number}, aggregate_type="order", aggregate_id=key, event_type="Counted")


@contextmanager
def overlapping(pipeline: Pipeline, lock_timeout: str) -> Iterator[dict[str, int]]:
    """Keep an outbox transaction open at every moment. Yield the number of committed events of each key."""
    committed: dict[str, int] = defaultdict(int)
    stop = threading.Event()

    def work(worker: int) -> None:
        key = f"w{worker}"
        time.sleep(worker * TRANSACTION_SECONDS / WORKERS)
        with pipeline.site.database.connect() as conn:
            conn.execute("SELECT set_config('lock_timeout', %s, false)", (lock_timeout,))
            while not stop.is_set():
                with conn.transaction():
                    add(conn, key, committed[key])
                    time.sleep(TRANSACTION_SECONDS)
                    with conn.transaction():  # a subtransaction has an id of its own
                        add(conn, key, committed[key] + 1)
                committed[key] += 2

    with ThreadPoolExecutor(WORKERS) as pool:
        workers = [pool.submit(work, worker) for worker in range(WORKERS)]
        try:
            until(lambda: all(committed[f"w{worker}"] for worker in range(WORKERS)), "every worker commits")
            yield committed
        finally:
            stop.set()
        for finished in workers:
            finished.result()


def numbers_on_kafka(pipeline: Pipeline) -> dict[str, list[int]]:
    numbers = defaultdict(list)
    for record in map(arrival, Relayed(pipeline.site, pipeline.folder / "none.yaml").read()):
        if record.header("id"):
            numbers[(record.key or b"").decode()].append(json.loads(record.value or b"")["n"])
    return numbers


def prepare(pipeline: Pipeline, command: tuple[str, ...]) -> None:
    """Bring the pipeline into the state in which the command has something to do."""
    if command == TO_CDC:
        assert pipeline.run("relay", "--init", "--stripes", "2").code == 0
        assert pipeline.run("relay", "--until-empty").code == 0
        return
    assert pipeline.run("apply", "--no-wait").code == 0
    if command != RESHARD:
        with pipeline.client() as client:  # as after a restore: it runs, and skips every row
            client.stop(pipeline.site.definition.connect.connector)
            client.set_offset(pipeline.site.definition.connect.connector, 2**60)
            client.resume(pipeline.site.definition.connect.connector)


def state_of(pipeline: Pipeline) -> tuple[object, ...]:
    name = pipeline.site.definition.connect.connector
    with pipeline.client() as client:
        status, offset = client.status(name), client.offsets(name)
    slots = pipeline.sql("SELECT slot_name FROM pg_replication_slots WHERE database = current_database()")
    return status and status.state, offset and offset.resume_at == 2**60, slots


def check_that_giving_up_changes_nothing(pipeline: Pipeline, command: tuple[str, ...]) -> None:
    """The transaction begins before the command, and then after each of its waits in turn."""
    before = state_of(pipeline)
    for waits in range(2 if command == RESHARD else 3):
        with pipeline.site.database.connect() as conn, ExitStack() as opened:

            def begin(conn: psycopg.Connection[Any] = conn, opened: ExitStack = opened) -> None:
                opened.enter_context(conn.transaction(force_rollback=True))
                add(conn, "forgotten", 0)

            if waits == 0:
                begin()
            with after_call(cutover, "await_writers", waits, begin):
                done = pipeline.run(*command)
            assert done.code == ExitCode.FAILED, done.err
            assert f"gave up waiting for pid {conn.info.backend_pid} " in done.err
        assert state_of(pipeline) == before
        if command == TO_CDC:
            assert pipeline.run("relay", "--until-empty").code == 0


@pytest.mark.parametrize("command", [("recover",), TO_CDC, RESHARD], ids=lambda command: command[0])
def test_recover_switch_and_reshard_tolerate_busy_writers_but_time_out_on_a_stuck_one(
    own_pipeline: Pipeline, command: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    prepare(own_pipeline, command)
    with monkeypatch.context() as patched:
        patched.setattr(open_writers, "PATIENCE_SECONDS", 1.0)
        check_that_giving_up_changes_nothing(own_pipeline, command)

    with overlapping(own_pipeline, lock_timeout="30s" if command == RESHARD else "100ms") as committed:
        done = own_pipeline.run(*command)
        assert done.code == ExitCode.OK, done.err

    def complete() -> dict[str, list[int]]:
        numbers = numbers_on_kafka(own_pipeline)
        return numbers if all(count - 1 in numbers[key] for key, count in committed.items()) else {}

    numbers = until(complete, "the last event of each worker")
    if command == RESHARD:  # it repeats the beginning of a transaction that is open at its cutover
        assert "may be delivered twice" in done.err
        assert all(len(numbers[key]) <= count + 2 for key, count in committed.items())
        numbers = {key: list(dict.fromkeys(received)) for key, received in numbers.items()}
    assert numbers == {key: list(range(count)) for key, count in committed.items()}

"""`relay --until-empty` publishes every row that was committed before it started, and then ends."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from threading import Event

import pytest

from fixtures.relay import NewRelayed, Relayed
from outbox_connectors.errors import ExitCode
from outbox_pipeline import outbox
from outbox_pipeline.relay.worker_session import RelaySession
from outbox_pipeline.servers.kafka.topic_reader import arrival
from support.waiting import PATIENCE_SECONDS, until

pytestmark = pytest.mark.slow


@contextmanager
def writing(relayed: Relayed) -> Iterator[None]:
    """Commit events of all stripes without a pause."""
    stop = Event()

    def write() -> None:
        with relayed.connect() as conn:
            while not stop.is_set():
                with conn.transaction():
                    outbox.add_many(conn, relayed.events(f"k{number}" for number in range(12)))

    with ThreadPoolExecutor(1) as threads:
        writer = threads.submit(write)
        try:
            yield
        finally:
            stop.set()
        writer.result()


def delivered(relayed: Relayed) -> set[str | None]:
    return {arrival(message).header("id") for message in relayed.read()}


@contextmanager
def another_owner(relayed: Relayed) -> Iterator[RelaySession]:
    """Own stripe 0 as a worker of another relay does, but publish nothing."""
    with closing(RelaySession.open(relayed.definition, 4)) as other:
        other.conn.execute("SET idle_session_timeout = 0")
        assert other.try_enter()
        assert other.try_lock_stripe(0)
        yield other


def test_a_relay_in_until_empty_mode_exits_despite_continuous_writes(relayed: Relayed) -> None:
    relayed.write(1000)
    with relayed.connect() as late, late.transaction():  # has a low position, and is not waited for
        outbox.add_many(late, relayed.events(["late"]))
        uncommitted = next(reversed(relayed.written))
        relayed.write(1000)
        before = relayed.written.keys() - {uncommitted}
        with writing(relayed):
            relayed.until_empty("--workers", "2")
        assert before <= delivered(relayed)
    relayed.carry()
    assert relayed.left() == 0
    assert relayed.ledger().clean


def test_a_relay_in_until_empty_mode_exits_while_another_relay_keeps_running(
    relayed: Relayed, tmp_path: Path
) -> None:
    relayed.start(log=tmp_path / "service.log")
    until(relayed.sessions, "the service has a session")
    relayed.write(1000)
    before = set(relayed.written)
    with writing(relayed):
        relayed.until_empty()
        assert before <= delivered(relayed)
    relayed.await_left(0)
    assert relayed.ledger().clean


def test_a_relay_in_until_empty_mode_reports_dead_letters_of_another_relay(
    relayed: Relayed, tmp_path: Path
) -> None:
    relayed.write(200)
    log = tmp_path / "relay.log"
    with another_owner(relayed) as other:
        process = relayed.start("--until-empty", log=log)
        until(lambda: "waiting for other workers" in log.read_text(), "it says why it waits")
        (row,), _ = other.take_next_rows(0, 1, 1, published=(), held_types=())
        other.add_dead_letter(row, "too large", attempts=1, blocks=False)
    assert process.wait(PATIENCE_SECONDS) == ExitCode.WARNING
    assert "rows that became dead letters: 1" in log.read_text()
    assert relayed.written.keys() - delivered(relayed) == {row.id}


def test_a_relay_in_until_empty_mode_fails_if_it_is_stopped_early(relayed: Relayed) -> None:
    relayed.write(200)
    with another_owner(relayed):
        process = relayed.start("--until-empty")
        relayed.await_left(199)
        process.send_signal(signal.SIGTERM)
        assert process.wait(PATIENCE_SECONDS) == ExitCode.FAILED


def test_relay_workers_do_not_wait_for_each_other_on_unwritable_topics(new_relayed: NewRelayed) -> None:
    relayed = new_relayed(2, kafka={"defaults": {"replication_factor": 1}})
    relayed.write(100)
    relayed.carry()
    relayed.path.write_text(
        relayed.path.read_text().replace('"replication_factor": 1', '"replication_factor": 3')
    )
    with relayed.connect() as conn, conn.transaction():
        for number in range(8):
            outbox.add_many(conn, relayed.events([f"k{number}"], aggregate_type=f"type{number}"))
    relayed.write(100)
    done = relayed.outboxctl("relay", "--until-empty", "--workers", "2")
    assert (done.returncode, "remain unpublished" in done.stderr) == (ExitCode.FAILED, True)
    assert relayed.left() == 8

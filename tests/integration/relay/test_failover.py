"""A relay at work when the servers behind it become others, or lose what it relies on."""

from __future__ import annotations

import os
import signal
from subprocess import Popen

import pytest

from fixtures.relay import NewRelayed, Relayed
from outbox_connectors.errors import ExitCode
from outbox_pipeline.servers.state.relay_names import relay_names
from support.kafka_admin import administrator
from support.waiting import PATIENCE_SECONDS, until


def end(process: Popen[str]) -> tuple[int, str]:
    out, _ = process.communicate(timeout=PATIENCE_SECONDS)
    return process.returncode, out


@pytest.mark.slow
def test_a_relay_continues_after_a_failover_that_lost_commits(new_relayed: NewRelayed) -> None:
    """The session comes back on a database that has not seen what Kafka has."""
    relayed = new_relayed(stripes=1, notify=False)
    relayed.write(30)
    relayed.carry()
    relayed.write(20)
    relayed.copied()
    process = relayed.start()
    relayed.await_left(0)
    os.kill(process.pid, signal.SIGSTOP)
    relayed.restored()
    until(lambda: relayed.end_sessions() == 0, "the end of the worker's session")
    os.kill(process.pid, signal.SIGCONT)
    relayed.write(5)
    relayed.await_left(0)
    process.terminate()
    code, out = end(process)
    assert code == ExitCode.OK, out
    assert "the relay will reconnect and may repeat some events" in out
    ledger = relayed.ledger()
    assert (ledger.duplicated, ledger.at_least_once) == (20, True)


@pytest.mark.slow
def test_the_relay_exits_with_an_error_when_its_bookkeeping_table_disappears(relayed: Relayed) -> None:
    relayed.write(10)
    process = relayed.start("--workers", "2")
    relayed.await_left(0)
    with relayed.connect() as conn:
        conn.execute("ALTER TABLE outbox_relay_batch RENAME TO elsewhere")
    relayed.write(10)
    code, out = end(process)
    assert code == ExitCode.FAILED, out
    assert "outbox_relay_batch" in out
    assert "Traceback" not in out


@pytest.mark.slow
def test_the_relay_exits_on_sigterm_while_it_waits_for_a_publisher_switch(relayed: Relayed) -> None:
    lock = {"lock": relay_names(relayed.definition).lock}
    process = relayed.start()
    with relayed.connect() as conn:
        until(lambda: relayed.sessions() == 1, "the worker's session")

        def closed() -> bool:
            """Shut the gate, as a switch does, with nobody inside."""
            relayed.end_sessions()
            row = conn.execute("SELECT pg_try_advisory_lock(hashtext(%(lock)s), 0)", lock).fetchone()
            return bool(row and row[0])

        until(closed, "the gate is shut")
        until(lambda: relayed.sessions() == 1, "the worker waits outside")
        process.send_signal(signal.SIGTERM)
        code, out = end(process)
    assert code == 0, out


@pytest.mark.slow
def test_the_relay_republishes_rows_restored_from_a_backup_taken_before_its_first_start(
    new_relayed: NewRelayed,
) -> None:
    relayed = new_relayed(stripes=1)
    relayed.write(20)
    relayed.copied()
    relayed.carry()
    relayed.put_back()
    with relayed.connect() as conn:
        conn.execute("TRUNCATE outbox_relay_batch, outbox_publisher")

    assert relayed.carry() == 20
    assert relayed.ledger().at_least_once


@pytest.mark.slow
def test_no_events_are_lost_when_a_topic_is_recreated_while_the_relay_runs(new_relayed: NewRelayed) -> None:
    relayed = new_relayed(stripes=1)
    relayed.write(20)
    relayed.start()
    relayed.await_left(0)
    admin, topic = administrator(relayed.definition.kafka.client), relayed.definition.kafka.topic_of("order")
    admin.delete_topics([topic])[topic].result(PATIENCE_SECONDS)
    relayed.write(20)
    until(lambda: relayed.outboxctl("relay", "--init").returncode == ExitCode.OK, "a new topic")
    relayed.await_left(0)

    assert relayed.run("recover").code == ExitCode.OK
    assert relayed.ledger().missing == 0


@pytest.mark.slow
def test_switch_to_relay_after_a_restore_avoids_duplicates_without_kafka_connect(
    new_relayed: NewRelayed,
) -> None:
    relayed = new_relayed(stripes=1, connect={"url": "http://127.0.0.1:1"})
    relayed.write(20)
    relayed.copied()
    assert relayed.run("relay", "--until-empty").code == ExitCode.OK
    relayed.restored()
    relayed.write(5)

    switched = relayed.run("switch", "--to", "relay")

    assert switched.code == ExitCode.OK, switched.err
    assert relayed.until_empty()["published"] == 5
    assert relayed.ledger().clean

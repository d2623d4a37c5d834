"""What a running relay logs while Kafka is down."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from fixtures.relay import Relayed
from support.waiting import PATIENCE_SECONDS, until

pytestmark = pytest.mark.slow


@contextmanager
def outage(relayed: Relayed, log: Path) -> Iterator[None]:
    """Kill Kafka under a relay that has published rows, and enter the block once the relay has said so."""
    relayed.write(50)
    relayed.await_left(0)

    server = relayed.site.database.server
    server.kill("kafka")
    try:
        relayed.write(50)
        until(lambda: "the rows wait in the outbox" in log.read_text(), "the report of the outage")
        yield
    finally:
        server.start("kafka")


def test_the_relay_logs_a_kafka_outage_once_and_logs_the_recovery(relayed: Relayed, tmp_path: Path) -> None:
    log = tmp_path / "relay.log"
    relayed.start(log=log)
    with outage(relayed, log):
        [line] = [line for line in log.read_text().splitlines() if "the rows wait" in line]
        assert "Kafka does not answer" in line
        until(lambda: "events are not verified" in log.read_text(), "the report of the comparison")

    relayed.await_left(0)
    until(lambda: "is reachable again" in log.read_text(), "the report of its end")
    until(lambda: "verified again" in log.read_text(), "the next comparison")
    assert relayed.ledger().clean


def test_a_relay_stopped_during_a_kafka_outage_keeps_its_database_session_until_exit(
    relayed: Relayed, tmp_path: Path
) -> None:
    """It waits longer for its batches than PostgreSQL lets its session be idle."""
    log = tmp_path / "relay.log"
    relay = relayed.start(log=log)
    with outage(relayed, log):
        relay.terminate()
        assert relay.wait(PATIENCE_SECONDS) == 0
    assert "PostgreSQL" not in log.read_text()

    relayed.until_empty()
    assert relayed.ledger().clean

"""`status` and `audit` report a hanging Kafka transaction, and no transaction that may still complete.

`support.delivery_step_cases` follows the step for a transaction of the pipeline's own publisher.
"""

from __future__ import annotations

import subprocess
import time
from dataclasses import replace
from pathlib import Path
from uuid import uuid4

import pytest
from confluent_kafka import Producer

from fixtures.consumer import create_topic
from fixtures.relay import Relayed
from outbox_pipeline.reconciliation import hanging_transactions
from outbox_pipeline.reconciliation.hanging_transactions import find_hanging
from support.hanging_transaction import leave_hanging
from support.kafka_admin import administrator
from support.kafka_tools import kafka_tools
from support.waiting import PATIENCE_SECONDS

HOUR = 3600.0


@pytest.fixture(autouse=True)
def brief_observation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hanging_transactions, "OBSERVED_SECONDS", 0.0)


def open_transaction(relayed: Relayed, *, age_seconds: float, producer: Producer | None = None) -> Producer:
    """Start a transaction of another application, with a record that looks like an event."""
    if producer is None:
        settings = {"transactional.id": str(uuid4()), "transaction.timeout.ms": 900_000}
        producer = Producer({**relayed.definition.kafka.client, **settings})
        producer.init_transactions(PATIENCE_SECONDS)

    producer.begin_transaction()
    topic, timestamp = relayed.definition.kafka.topic_of("order"), int((time.time() - age_seconds) * 1000)
    producer.produce(topic, b"{}", partition=0, timestamp=timestamp, headers={"id": str(uuid4())})
    producer.flush(PATIENCE_SECONDS)
    return producer


@pytest.mark.new_pipeline
def test_a_long_or_backdated_kafka_transaction_is_not_reported_as_hanging(relayed: Relayed) -> None:
    producer = open_transaction(relayed, age_seconds=600)
    assert find_hanging(relayed.definition, print) is None
    producer.commit_transaction(PATIENCE_SECONDS)

    open_transaction(relayed, age_seconds=HOUR, producer=producer)  # as one that copies old records
    assert find_hanging(relayed.definition, print) is None
    producer.commit_transaction(PATIENCE_SECONDS)


@pytest.mark.new_pipeline
def test_a_hanging_transaction_on_connect_offsets_is_reported_only_in_exactly_once_mode(
    relayed: Relayed,
) -> None:
    server, definition = relayed.site.database.server, relayed.definition
    topic = create_topic(server, f"connect-offsets-{uuid4()}")
    try:
        leave_hanging(server.kafka, topic, 0, [""], age_seconds=120, key=b'["other",{"server":"other"}]')
        assert find_hanging(definition, print) is None

        exactly_once = replace(definition, connect=replace(definition.connect, exactly_once=True))
        finding = find_hanging(exactly_once, print)
    finally:
        admin = administrator({"bootstrap.servers": server.kafka})
        admin.delete_topics([topic])[topic].result(PATIENCE_SECONDS)

    assert finding is not None
    assert f"(topic {topic}, partition 0) is still open after its timeout of 1 min" in finding.cause


@pytest.mark.slow
@pytest.mark.new_pipeline
def test_printed_fix_aborts_only_the_hanging_kafka_transaction_and_saves_its_records(
    relayed: Relayed, tmp_path: Path
) -> None:
    server, topic = relayed.site.database.server, relayed.definition.kafka.topic_of("order")
    foreign_ids = [str(uuid4()), str(uuid4())]
    leave_hanging(server.kafka, topic, 0, foreign_ids, age_seconds=HOUR)
    live = open_transaction(relayed, age_seconds=0)

    finding = find_hanging(relayed.definition, print)
    assert finding is not None
    assert "its timeout of 15 min" in finding.cause
    kafka_tools(tmp_path / "bin", server.name)
    *unblock, _ = finding.next_step.command_lines
    script = f"PATH={tmp_path / 'bin'}:$PATH; {' && '.join(unblock)}"
    subprocess.run(["bash", "-c", script], cwd=tmp_path, check=True, timeout=PATIENCE_SECONDS)

    (saved,) = tmp_path.glob("*.records")
    assert all(event_id in saved.read_text() for event_id in foreign_ids)
    live.commit_transaction(PATIENCE_SECONDS)
    assert find_hanging(relayed.definition, print) is None
    assert len(relayed.read()) == 1

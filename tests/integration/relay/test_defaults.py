"""How the relay treats compacted topics, and what becomes of the rows that it has published."""

from __future__ import annotations

import pytest
from confluent_kafka import Producer

from fixtures.relay import NewRelayed, Relayed
from outbox_connectors.errors import ExitCode
from outbox_pipeline.reconciliation import Reconciler
from outbox_pipeline.servers.kafka import topics
from support.waiting import PATIENCE_SECONDS, until

COMPACTED = {"cleanup.policy": "compact"}
DELETED = {"rows": "deleted"}


def has_markers(relayed: Relayed) -> bool:
    """Publish two batches of one key. A transaction's marker takes an offset between their records."""
    for _ in range(2):
        relayed.write(1)
        relayed.carry()
    first, second = (record.offset() or 0 for record in relayed.read()[-2:])
    return second > first + 1


def history(relayed: Relayed) -> set[str]:
    with relayed.connect() as conn:
        return {event_id for (event_id,) in conn.execute("SELECT id::text FROM outbox_history")}


@pytest.mark.slow
def test_the_relay_warns_about_a_compacted_topic_and_uses_no_kafka_transactions(
    new_relayed: NewRelayed,
) -> None:
    relayed = new_relayed(1)

    def warnings() -> tuple[bool, bool]:
        init, doctor = relayed.run("relay", "--init"), relayed.run("--json", "doctor")
        assert init.code == ExitCode.OK, init.err
        return "older value" in init.err, "relay_compacted_topic" in doctor.out

    relayed.carry()
    assert warnings() == (False, False)
    topics.alter_config(relayed.definition.kafka, {relayed.definition.kafka.topic_of("order"): COMPACTED})
    assert warnings() == (True, True)
    assert not has_markers(relayed)
    assert history(relayed) == relayed.written.keys()
    assert relayed.ledger().clean


@pytest.mark.slow
def test_status_reports_unverified_when_the_relay_does_not_keep_published_rows(
    new_relayed: NewRelayed,
) -> None:
    relayed = new_relayed(1, outbox=DELETED)
    relayed.write(3)
    relayed.start()
    relayed.await_left(0)
    status = ("--json", "status", "--interval", "0.2", "--no-history")
    until(lambda: relayed.run(*status).document()["verdict"] == "unverified", "the verdict")
    with relayed.connect() as conn:
        assert conn.execute("SELECT to_regclass('outbox_history')").fetchone() == (None,)


@pytest.mark.slow
def test_the_relay_resumes_despite_a_missing_history_table_and_open_kafka_transaction(
    new_relayed: NewRelayed,
) -> None:
    """A relay that used transactions and deleted rows was killed while it published a batch."""
    relayed = new_relayed(1)
    relayed.write(5)
    relayed.carry()
    earlier = set(relayed.written)
    relayed.write(5)
    killed = relayed.start_killed_at("before produce", 1)
    killed.communicate(timeout=PATIENCE_SECONDS)
    with relayed.connect() as conn:
        conn.execute("DROP TABLE outbox_history")
    with Reconciler(relayed.definition) as reconciler:
        assert not reconciler.step().covers_every_event

    kafka = relayed.definition.kafka
    transactional = {
        "transactional.id": f"{relayed.definition.pipeline}.relay.0",
        "transaction.timeout.ms": 3000,
    }
    producer = Producer({**kafka.client, **transactional})
    producer.init_transactions(PATIENCE_SECONDS)
    producer.begin_transaction()
    for partition in range(kafka.aggregates["order"].partitions):
        producer.produce(kafka.topic_of("order"), b"{}", partition=partition)
    assert producer.flush(PATIENCE_SECONDS) == 0

    assert relayed.until_empty()["published"] == 5
    assert history(relayed) == relayed.written.keys() - earlier
    assert relayed.run("--json", "plan").document()["differences"] == 0
    assert relayed.ledger().clean

"""Ordinary changes of the topics raise no false alarm, and no delivered event is published again."""

from __future__ import annotations

import json
import shlex
from typing import Any

import pytest
from confluent_kafka import Producer

from fixtures.relay import NewRelayed, Relayed
from outbox_connectors.errors import ExitCode
from outbox_pipeline.reconciliation import Reconciler, ReconciliationStatus
from outbox_pipeline.servers.kafka import topics
from support.erasing import on_purpose
from support.group_offsets import expire
from support.hand_published import HandPublished
from support.harness import Pipeline
from support.kafka_admin import administrator
from support.waiting import PATIENCE_SECONDS, until

pytestmark = pytest.mark.slow


def command_line(relayed: Relayed) -> Pipeline:
    return Pipeline(relayed.site, relayed.path.parent)


def run(pipeline: Pipeline, *arguments: str, exits: int = ExitCode.OK) -> dict[str, Any]:
    done = pipeline.run("--json", *arguments)
    assert done.code == exits, done.out + done.err
    return done.document()


def compared(relayed: Relayed) -> ReconciliationStatus:
    with Reconciler(relayed.definition) as reconciler:
        return reconciler.step(PATIENCE_SECONDS, wait=True)


def deliver(relayed: Relayed, count: int) -> None:
    relayed.write(count)
    relayed.carry()


def age_history(relayed: Relayed) -> None:
    with relayed.connect() as conn:
        conn.execute("UPDATE outbox_history SET relayed_at = relayed_at - interval '8 days'")


def follow_warning(relayed: Relayed, cause: str) -> None:
    """Expect `events_unknown` beside a running relay, run its step, and expect an ok."""
    pipeline = command_line(relayed)
    relayed.start()
    until(relayed.sessions, "the relay")

    def status(*verdicts: str) -> dict[str, Any]:
        found = pipeline.run("--json", "status", "--interval", "0.2").document()
        print(found["verdict"], found["cause"])
        return found if found["verdict"] in verdicts else {}

    warning = until(lambda: status("events_unknown"), "the warning")
    assert cause in warning["cause"]
    [command] = warning["next_step"]["commands"]
    words = shlex.split(command)
    run(pipeline, *words[words.index("write-off") :])
    until(lambda: status("healthy", "idle"), "an ok")


def test_temporarily_lowered_topic_retention_causes_a_warning_but_no_republishing(relayed: Relayed) -> None:
    deliver(relayed, 10)
    age_history(relayed)
    deliver(relayed, 20)
    assert compared(relayed).delivered == 30
    expire(relayed.definition.kafka, relayed.definition.kafka.topic_of("order"))
    pipeline = command_line(relayed)
    run(pipeline, "prune", exits=ExitCode.REFUSED)
    assert (compared(relayed).missing, compared(relayed).unknown) == (0, 30)
    assert run(pipeline, "recover", exits=ExitCode.WARNING)["published"] == 0
    follow_warning(relayed, "retention.ms was lowered")
    run(pipeline, "prune")  # the relay may have done so already
    assert (pipeline.sql("SELECT count(*) FROM outbox_history"), relayed.read()) == ([(20,)], [])


def test_doctor_reports_size_based_topic_retention_and_prune_still_works(new_relayed: NewRelayed) -> None:
    by_size = {"order": {"partitions": 1, "config": {"retention.bytes": 1_000_000, "retention.ms": -1}}}
    relayed = new_relayed(kafka={"aggregates": by_size})
    deliver(relayed, 10)
    age_history(relayed)
    compared(relayed)
    expire(relayed.definition.kafka, relayed.definition.kafka.topic_of("order"))
    deliver(relayed, 1)
    pipeline = command_line(relayed)
    assert "has retention.bytes=1000000" in pipeline.run("--json", "doctor").out
    assert run(pipeline, "recover")["published"] == 0
    assert run(pipeline, "prune")["rows"] == 10
    advised = pipeline.changed(outbox={"prune_expired": True})
    assert "retention.bytes" not in advised.run("--json", "doctor").out


def delete_topic(relayed: Relayed) -> None:
    admin, name = administrator(relayed.definition.kafka.client), relayed.definition.kafka.topic_of("order")
    admin.delete_topics([name])[name].result(PATIENCE_SECONDS)
    until(lambda: name not in admin.list_topics(timeout=PATIENCE_SECONDS).topics, "the topic to be gone")


def mirror(relayed: Relayed) -> None:
    """Replace the topic by a copy with the same partitions, timestamps and headers."""
    kafka, records = relayed.definition.kafka, relayed.read()
    name = kafka.topic_of("order")
    delete_topic(relayed)
    topics.create(kafka, [kafka.aggregates["order"]])
    producer = Producer(dict(kafka.client))
    for record in records:
        place: Any = {"partition": record.partition(), "timestamp": record.timestamp()[1]}
        producer.produce(name, record.value(), record.key(), headers=record.headers(), **place)
    assert producer.flush(PATIENCE_SECONDS) == 0


def test_delivery_of_pruned_events_is_reported_as_unknown_after_a_topic_is_mirrored(relayed: Relayed) -> None:
    by_hand = HandPublished(relayed)
    by_hand.write(10)
    by_hand.publish()
    by_hand.decided()
    by_hand.run(on_purpose("DELETE FROM outbox"))
    mirror(relayed)
    status = by_hand.decided()  # as many records as before do not prove that they are the same events
    assert (status.missing, status.unknown) == (0, 10)


def test_a_topic_mirrored_without_kafka_transaction_markers_is_not_reported_as_event_loss(
    relayed: Relayed,
) -> None:
    relayed.write(10)
    relayed.publish_in_transaction()
    age_history(relayed)
    assert run(command_line(relayed), "prune")["rows"] == 10
    mirror(relayed)
    follow_warning(relayed, "was deleted or replaced")


def test_recover_after_a_topic_rename_republishes_only_the_lost_event(new_relayed: NewRelayed) -> None:
    """The last rows under the former name were not compared yet, and one of them never arrived."""
    former = new_relayed()
    deliver(former, 10)
    compared(former)
    deliver(former, 5)
    former.write(1)
    *_, lost = former.written
    with former.connect() as conn:
        conn.execute(
            "SET LOCAL outbox.allow_delete = on; WITH gone AS (DELETE FROM outbox RETURNING *)"
            " INSERT INTO outbox_history SELECT *, now() FROM gone"
        )
    template = former.definition.kafka.topic.replace("{", "v2.{")
    pipeline = command_line(former).changed(kafka={"topic": template})
    former.path.write_text(json.dumps(pipeline.site.document))
    run(pipeline, "relay", "--init")
    renamed = Relayed(pipeline.site, former.path, started=former.started)
    deliver(renamed, 3)

    found = run(pipeline, "audit", exits=ExitCode.CRITICAL)
    assert (found["delivered"], found["unknown_count"], found["missing"]) == (3, 15, [lost])
    assert run(pipeline, "recover", exits=ExitCode.WARNING)["published"] == 1
    follow_warning(renamed, "kafka.topic was changed")
    assert len(renamed.read()) == 4

    delete_topic(former)
    assert compared(renamed).missing == 0

"""`outboxctl trace` finds an event at every stage, also when its row is gone."""

from __future__ import annotations

import json
from typing import Any

import pytest
from confluent_kafka import Producer

from fixtures.existing_outbox import DEBEZIUM_DEFAULT, ExistingOutbox
from fixtures.relay import NewRelayed, Relayed
from outbox_connectors.record import partition_of
from outbox_consumers.sql import PARKED_SUFFIX
from outbox_pipeline.servers.kafka.topic_reader import arrival
from support.group_offsets import commit
from support.hand_published import HandPublished
from support.harness import Answer, overlaid, run_outboxctl
from support.past_retention import PAST_EVENTS
from support.waiting import PATIENCE_SECONDS, until

pytestmark = pytest.mark.past_retention


def run(relayed: Relayed, *arguments: str) -> Answer:
    return run_outboxctl(["-f", str(relayed.path), *arguments], ())


def traced(relayed: Relayed, *arguments: str) -> list[dict[str, Any]]:
    """Return the events of a search that has read everything in question."""

    def search() -> dict[str, Any]:
        found: dict[str, Any] = run(relayed, "--json", "trace", *arguments).document()
        return found if found["complete"] else {}

    return list(until(search, "a complete search")["events"])


@pytest.mark.slow
def test_trace_shows_the_row_kafka_record_and_consumer_group_state_of_an_event(
    new_relayed: NewRelayed, pipeline_name: str
) -> None:
    relayed = new_relayed(1, watch={"groups": [pipeline_name]})
    relayed.write(30, keys=3)
    event = list(relayed.written)[10]
    [waiting] = traced(relayed, event)
    assert (waiting["key"], waiting["records"], waiting["row"]["position"]) == ("k1", [], PAST_EVENTS + 11)
    assert waiting["row"]["transaction"] > 0
    relayed.carry()
    [record] = [one for one in map(arrival, relayed.read()) if one.header("id") == event]
    for offset, read in ((record.offset, False), (record.offset + 1, True)):
        commit(relayed.definition.kafka, pipeline_name, record.topic, {record.partition: offset})
        assert traced(relayed, event)[0]["groups"] == [{"name": pipeline_name, "read": read}]
    assert f"{record.topic} partition {record.partition} offset {record.offset}, after" in (
        run(relayed, "trace", event, "--timeout", str(PATIENCE_SECONDS)).out
    )
    assert run(relayed, "replay", "--id", event, "--reason", "again").code == 0
    assert len(traced(relayed, event)[0]["records"]) == 2


@pytest.mark.slow
def test_trace_finds_events_by_id_or_key_after_their_rows_are_deleted(new_relayed: NewRelayed) -> None:
    relayed = new_relayed(outbox={"rows": "deleted"})
    relayed.write(30, keys=3)
    relayed.carry()
    relayed.write(2, keys=2)
    of_key = [one for one, (aggregate, _) in relayed.written.items() if aggregate == "order k1"]
    [gone] = traced(relayed, of_key[0])
    assert (gone["row"], gone["key"], len(gone["records"])) == (None, "k1", 1)
    assert [one["id"] for one in traced(relayed, "--key", "k1", "--limit", "4")] == of_key[-4:]
    assert run(relayed, "trace", "00000000-0000-4000-8000-000000000000").code == 1
    for wrong in ((), ("no-uuid",), (of_key[0], "--key", "k1"), ("--key", "\udc80")):
        assert run(relayed, "trace", *wrong).code == 2


def test_trace_command_exits_as_critical_for_an_event_that_is_missing_from_kafka(relayed: Relayed) -> None:
    by_hand = HandPublished(relayed)
    lost = by_hand.write(3)[1]
    by_hand.publish(without=[lost])
    assert [(one["records"], one["outcome"]) for one in traced(relayed, lost)] == [([], "in_flight")]
    by_hand.confirm()
    by_hand.decided()
    done = run(relayed, "trace", lost, "--timeout", str(PATIENCE_SECONDS))
    assert (done.code, "missing: run outboxctl recover" in done.out) == (5, True)


def test_trace_command_finds_a_kafka_record_outside_the_partition_of_its_key(relayed: Relayed) -> None:
    relayed.write(1)
    [event], spec = relayed.written, relayed.definition.kafka.aggregates["order"]
    other = (partition_of(b"k0", spec.partitions) + 1) % spec.partitions
    producer = Producer(dict(relayed.definition.kafka.client))
    producer.produce(spec.name, b"{}", b"k0", partition=other, headers=[("id", event.encode())])
    assert producer.flush(PATIENCE_SECONDS) == 0
    assert [one["partition"] for one in traced(relayed, event)[0]["records"]] == [other]


def test_trace_shows_the_inbox_state_of_each_event(new_relayed: NewRelayed) -> None:
    relayed = new_relayed(outbox={"rows": "deleted"})
    relayed.write(4, keys=1)
    relayed.carry()
    applied, dead, parked, _ = relayed.written
    dsn = relayed.path.with_name("dsn")
    dsn.write_text(relayed.site.database.conninfo)
    assert run(relayed, "inbox", "init", "--dsn", f"@{dsn}").code == 0
    with relayed.connect() as conn:
        conn.execute("INSERT INTO inbox SELECT unnest(%s::uuid[]), 'billing'", [[applied, dead, parked]])
        conn.execute(
            'INSERT INTO inbox_dead_letter (event_id, event_type, topic, partition, "offset", headers, '
            "consumer, attempts, first_failed_at, last_failed_at, error) "
            "VALUES (%s, 'E', 't', 0, 0, '{}', 'billing', 5, now(), now(), 'KeyError: total')",
            [dead],
        )
        conn.execute(
            'INSERT INTO inbox_job (event_id, event_type, topic, partition, "offset", headers, consumer, '
            "due_at, priority, state) VALUES (%s, 'E', 't', 0, 0, '{}', %s, now(), 0, 'waiting')",
            [parked, f"billing{PARKED_SUFFIX}"],
        )
    found = [event["inbox"][0] for event in traced(relayed, "--key", "k0", "--inbox", f"@{dsn}")]
    assert [one["state"] for one in found] == ["applied", "dead_letter", "waiting", "missing"]
    shown = run(relayed, "trace", dead, "--inbox", f"@{dsn}", "--timeout", str(PATIENCE_SECONDS)).out
    assert "after 5 failed attempts: KeyError: total" in shown


@pytest.mark.slow
def test_trace_command_shows_the_outbox_row_even_while_kafka_is_down(relayed: Relayed) -> None:
    relayed.write(1)
    document = overlaid(relayed.site.document, {"kafka": {"client": {"bootstrap.servers": "127.0.0.1:1"}}})
    relayed.path.write_text(json.dumps(document))
    done = run(relayed, "trace", *relayed.written)
    assert (done.code, "in public.outbox" in done.out, "unknown" in done.out) == (6, True, True)


@pytest.mark.slow
def test_trace_works_on_an_existing_outbox_table_without_a_timestamp_column(existing: ExistingOutbox) -> None:
    existing.start(DEBEZIUM_DEFAULT)
    existing.adopt()
    key, event = existing.written[1]
    for wanted in ((event,), ("--key", str(key))) * 2:
        [found] = existing.run("--json", "trace", *wanted, "--timeout", "60").document()["events"]
        assert (found["id"], len(found["records"])) == (event, 1)
        if len(wanted) == 2:
            existing.sql("DELETE FROM outboxevent")

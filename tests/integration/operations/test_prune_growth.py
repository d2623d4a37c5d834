"""A run of `prune` reads about as much as it removes, however many younger events are kept."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from datetime import UTC, datetime, time, timedelta
from typing import Any, Final

import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource, ResourceType

from fixtures.relay import NewRelayed
from outbox_connectors.errors import Refused
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.maintenance import prune
from outbox_pipeline.provision import pipeline
from outbox_pipeline.reconciliation import records
from support.hand_published import HandPublished
from support.kafka_admin import administrator
from support.read_counts import ReadCounts, await_earlier_reads, count_reads
from support.waiting import PATIENCE_SECONDS

pytestmark = pytest.mark.slow

OLD: Final = 200
FEW, MANY = 2_000, 40_000
NOON: Final = datetime.combine(datetime.now(UTC), time(12), UTC)
FOREVER: Final = {"retention.ms": "-1"}


def new_outbox(new_relayed: NewRelayed, **outbox: str | bool) -> HandPublished:
    by_hand = HandPublished(new_relayed(outbox=outbox))
    with by_hand.relayed.site.admin() as conn:
        handle = Pipeline(conn, by_hand.definition)
        pipeline.apply_steps(handle, tuple(pipeline.table_steps(handle, pruned=True)))
    by_hand.create_topic("kept", FOREVER)
    return by_hand


def write(by_hand: HandPublished, count: int, days_ago: int, *, lost: Collection[int] = ()) -> None:
    """Write rows and their records as they were so many days ago, without the records at some indexes."""
    moment = NOON - timedelta(days=days_ago)
    if by_hand.definition.outbox.partition == "daily":
        day, midnight = moment.date(), "00:00+00"
        with by_hand.relayed.connect() as conn:
            conn.execute(
                f"CREATE TABLE IF NOT EXISTS outbox_{day:%Y%m%d} PARTITION OF outbox"
                f" FOR VALUES FROM ('{day} {midnight}') TO ('{day + timedelta(days=1)} {midnight}')"
                " WITH (autovacuum_enabled = false)".encode()
            )
    else:
        by_hand.run("ALTER TABLE outbox SET (autovacuum_enabled = false)")

    rows = by_hand.run(
        "INSERT INTO outbox"
        " (id, aggregate_type, aggregate_id, event_type, event_version, occurred_at, payload)"
        " SELECT gen_random_uuid(), 'kept', n::text, 'Placed', 1, %s, to_jsonb(repeat('x', 1000))"
        " FROM generate_series(1, %s) AS n RETURNING aggregate_id, id::text",
        moment,
        count,
    )
    producer, topic = Producer(dict(by_hand.definition.kafka.client)), by_hand.topic("kept")
    for index, (key, event_id) in enumerate(rows):
        if index not in lost:
            headers: Any = [("id", event_id.encode())]
            milliseconds = int(moment.timestamp() * 1000)
            producer.produce(topic, b"x" * 1000, key, headers=headers, timestamp=milliseconds)
    assert producer.flush(PATIENCE_SECONDS) == 0


def measure(by_hand: HandPublished, *, days_ago: int, removed: int) -> ReadCounts:
    """Prune as of so many days ago, beside a watch that has compared every row."""
    by_hand.decided()
    by_hand.run("VACUUM ANALYZE outbox")
    before = by_hand.relayed.left()
    site = by_hand.relayed.site
    await_earlier_reads(site.database.conninfo)
    with count_reads(site.database.conninfo) as counts, site.admin() as conn, suppress(Refused):
        prune.prune(Pipeline(conn, by_hand.definition), NOON - timedelta(days=days_ago, minutes=1))
    assert before - by_hand.relayed.left() == removed
    print(f"{before:,} rows, {removed} removed: {counts}")
    return counts


@pytest.mark.parametrize("partition", ["none", "daily"])
def test_prune_cost_does_not_grow_with_the_number_of_recent_rows(
    new_relayed: NewRelayed, partition: str
) -> None:
    by_hand = new_outbox(new_relayed, partition=partition)
    write(by_hand, 1, 13, lost={0})  # it can never be pruned
    write(by_hand, OLD, 11)
    write(by_hand, OLD, 9)
    write(by_hand, FEW, 2)
    few = measure(by_hand, days_ago=2, removed=OLD)

    write(by_hand, MANY - FEW, 1)
    many = measure(by_hand, days_ago=0, removed=OLD)
    idle = measure(by_hand, days_ago=0, removed=0)

    assert many.blocks < few.blocks + 1000  # the further rows fill more than 5,000
    assert idle.blocks < 1500
    assert max(few.records, many.records) < FEW + 1000
    assert idle.records < 1000


def test_prune_deletes_a_row_that_was_missing_from_kafka_once_it_is_published(
    new_relayed: NewRelayed,
) -> None:
    by_hand = new_outbox(new_relayed)
    write(by_hand, 3, 9, lost={1})
    write(by_hand, 3, 1)
    measure(by_hand, days_ago=0, removed=2)

    by_hand.produce(by_hand.run("SELECT 'kept', aggregate_id, id::text FROM outbox WHERE position = 2"))
    with by_hand.relayed.site.admin() as conn:
        handle = Pipeline(conn, by_hand.definition)
        assert [prune.prune(handle, NOON, dry_run=dry_run).rows for dry_run in (True, False)] == [1, 1]


def test_rows_with_expired_kafka_records_are_pruned_without_scanning_the_topic(
    new_relayed: NewRelayed, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The row that never had a record stays."""
    monkeypatch.setattr(records, "BATCH_RECORDS", 500)  # one batch is read for the time of the oldest record
    by_hand = new_outbox(new_relayed, prune_expired=True)
    write(by_hand, OLD + 1, 9, lost={5})
    write(by_hand, 10_000, 1)
    by_hand.decided()

    retention = ConfigEntry("retention.ms", str(7 * 86_400_000), incremental_operation=AlterConfigOpType.SET)
    topic = ConfigResource(ResourceType.TOPIC, by_hand.topic("kept"), incremental_configs=[retention])
    admin = administrator(by_hand.definition.kafka.client)
    admin.incremental_alter_configs([topic])[topic].result(PATIENCE_SECONDS)
    by_hand.trim("kept", OLD)

    assert measure(by_hand, days_ago=0, removed=OLD).records < 5000


def test_a_compacted_topic_does_not_make_prune_scan_the_other_topics(new_relayed: NewRelayed) -> None:
    by_hand = new_outbox(new_relayed)
    by_hand.create_topic("state", {"cleanup.policy": "compact"})
    superseded, latest = by_hand.write(2, keys=1, aggregate_type="state")
    by_hand.run("UPDATE outbox SET occurred_at = %s WHERE id = %s", NOON - timedelta(days=9), superseded)
    by_hand.produce([("state", "k0", latest)])
    write(by_hand, OLD, 9)
    write(by_hand, 10_000, 1)

    assert measure(by_hand, days_ago=0, removed=OLD + 1).records < 5000


@pytest.mark.parametrize("shared", ["id", "position"])
def test_prune_keeps_an_undelivered_row_that_shares_an_id_or_position_with_a_newer_row(
    new_relayed: NewRelayed, shared: str
) -> None:
    by_hand = new_outbox(new_relayed, partition="daily")
    by_hand.run("DROP TABLE outbox_checkpoint")  # or it would keep the row from being compared
    write(by_hand, 1, 1)
    by_hand.run(
        "INSERT INTO outbox"
        " (id, position, aggregate_type, aggregate_id, event_type, event_version, occurred_at)"
        " OVERRIDING SYSTEM VALUE SELECT"
        " CASE WHEN %s THEN id ELSE gen_random_uuid() END, CASE WHEN %s THEN position ELSE 0 END,"
        " aggregate_type, aggregate_id, event_type, 1, '2001-01-01' FROM outbox",
        shared == "id",
        shared == "position",
    )
    by_hand.confirm()
    with by_hand.relayed.site.admin() as conn, pytest.raises(Refused, match="none of them is known"):
        prune.prune(Pipeline(conn, by_hand.definition), NOON)

"""A step and a sample cost as much as the events since the last one, however many rows and records are kept.

`scripts/soak tests/integration/reconciliation/test_step_costs.py` runs these tests with a million rows.
"""

from __future__ import annotations

from typing import Final, LiteralString

import pytest

from fixtures.relay import Relayed
from outbox_pipeline.reconciliation import Reconciler, reconciler
from outbox_pipeline.watch.sources.sample import PostgresSample
from outbox_pipeline.watch.sources.sampling import Sampler
from support.erasing import on_purpose
from support.hand_published import HandPublished, adopted
from support.read_counts import ReadCounts, await_earlier_reads, count_reads
from support.run_length import sized
from support.waiting import PATIENCE_SECONDS

KEPT_ROWS: Final = sized(30_000, 1_000_000)
PAYLOAD_BYTES: Final = sized(1500, 10)  # the short form fills 6,000 blocks with few rows
NEW_EVENTS: Final = 50
# A step reads the newest range or two of the BRIN index, of 128 blocks each, about five times.
MOST_BLOCKS: Final = 2500
FILL: Final = """
    INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, event_version, payload, occurred_at)
    SELECT gen_random_uuid(), 'order', 'old', 'Counted', 1, to_jsonb(repeat('x', %s)), now()
    FROM generate_series(1, %s)
"""
SKIP_TO_THE_END: Final = """
    UPDATE outbox_checkpoint
    SET version = gen_random_uuid(),
        state = jsonb_set(state, '{position}', (SELECT to_jsonb(last_value) FROM outbox_position_seq))
"""


@pytest.fixture
def by_hand(relayed: Relayed) -> HandPublished:
    by_hand = HandPublished(relayed)
    by_hand.run("ALTER TABLE outbox SET (autovacuum_enabled = off)")
    by_hand.run("DROP INDEX outbox_relay_order")  # a connector's outbox does not have it
    by_hand.decided()
    return by_hand


def fill(by_hand: HandPublished, rows: int) -> None:
    """Add rows, and do what autovacuum does for the BRIN index."""
    by_hand.run(FILL, PAYLOAD_BYTES, rows)
    by_hand.run("SELECT brin_summarize_new_values('outbox_position')")


def drop_slot(by_hand: HandPublished) -> None:
    by_hand.run("SELECT pg_drop_replication_slot(%s)", by_hand.definition.postgres.slot)


def deliver(by_hand: HandPublished, count: int) -> None:
    by_hand.produce([("order", "k0", event_id) for event_id in by_hand.write(count, keys=1)])


def reads_of_step(by_hand: HandPublished, steps: Reconciler) -> ReadCounts:
    """Count the reads of one step. The session is closed before and after, so that it reports them."""
    await_earlier_reads(by_hand.relayed.site.database.conninfo)
    with count_reads(by_hand.relayed.site.database.conninfo) as reads, steps:
        assert steps.step(PATIENCE_SECONDS).in_flight == 0
    return reads


@pytest.mark.slow
def test_a_reconciliation_step_reads_only_new_rows_and_records(by_hand: HandPublished) -> None:
    def check(table: str) -> None:
        by_hand.run(SKIP_TO_THE_END)
        deliver(by_hand, 500)
        by_hand.decided()

        deliver(by_hand, NEW_EVENTS)
        reads = reads_of_step(by_hand, Reconciler(by_hand.definition))
        print(f"{table}: {reads}")
        assert reads.blocks < MOST_BLOCKS, table
        # The check for a truncation receives the last old record, and may receive the new ones too.
        assert NEW_EVENTS <= reads.records <= 2 * NEW_EVENTS + 1, table

    fill(by_hand, KEPT_ROWS)
    check("without statistics")
    by_hand.run("ANALYZE outbox")
    check("analyzed")

    # With this share of new rows at the start of the table, position and location are not correlated.
    reused = round(KEPT_ROWS * 0.2113)
    by_hand.run(on_purpose("DELETE FROM outbox WHERE position <= %s"), reused)
    by_hand.run("VACUUM outbox")
    fill(by_hand, reused)
    by_hand.run("VACUUM ANALYZE outbox")
    check("with reused space")


def test_reconciliation_rarely_fetches_from_idle_partitions(
    by_hand: HandPublished, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reconciler, "IDLE_SECONDS", 3600.0)
    deliver(by_hand, NEW_EVENTS)
    by_hand.decided()

    steps = Reconciler(by_hand.definition)
    assert [reads_of_step(by_hand, steps).records for _ in range(3)] == [1, 0, 0]
    monkeypatch.setattr(reconciler, "IDLE_SECONDS", 0.0)
    assert reads_of_step(by_hand, steps).records == 1


@pytest.mark.slow
def test_reconciliation_during_an_outage_does_not_reread_known_missing_rows(
    by_hand: HandPublished, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reconciler, "ROWS_SECONDS", 3600.0)
    by_hand.run("INSERT INTO outbox_publisher (publisher, why) VALUES ('cdc', '')")
    drop_slot(by_hand)
    first_ids = by_hand.write(10)
    fill(by_hand, KEPT_ROWS)
    with Reconciler(by_hand.definition) as steps:
        status = steps.step(PATIENCE_SECONDS, wait=True)
    assert status.missing == KEPT_ROWS + 10

    by_hand.write(NEW_EVENTS)
    await_earlier_reads(by_hand.relayed.site.database.conninfo)
    with count_reads(by_hand.relayed.site.database.conninfo) as reads, steps:
        status = steps.step(PATIENCE_SECONDS, wait=True)
    print(reads)
    assert (status.missing, status.missing_without_row) == (KEPT_ROWS + 10 + NEW_EVENTS, 0)
    assert status.missing_ids == tuple(first_ids)
    assert reads.blocks < MOST_BLOCKS


@pytest.mark.parametrize("constraint", ["PRIMARY KEY", ""], ids=["with an index", "without one"])
def test_monitoring_does_not_scan_the_outbox_to_find_its_oldest_row(
    relayed: Relayed, constraint: LiteralString
) -> None:
    by_hand = HandPublished(relayed)
    definition = adopted(by_hand, f"bigserial {constraint}")
    by_hand.run('ALTER TABLE "Events" SET (autovacuum_enabled = off)')
    with count_reads(relayed.site.database.conninfo):  # waits until the session has reported its own blocks
        by_hand.run("""INSERT INTO "Events" (kind) SELECT 'order' FROM generate_series(1, 20000)""")

    with (
        count_reads(relayed.site.database.conninfo, tables="Events") as reads,
        Sampler.of(definition, only_postgres=True) as sampler,
    ):
        sample = sampler.take(silence_seconds=PATIENCE_SECONDS).postgres
    assert isinstance(sample, PostgresSample)
    assert sample.outbox is not None
    assert (sample.outbox.oldest_seconds is not None, reads.blocks < 20) == (bool(constraint), True)

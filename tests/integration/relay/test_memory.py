"""A worker's memory does not grow with the backlog, and its budget keeps no event from being published."""

from __future__ import annotations

import gc
import json
from contextlib import closing
from typing import Final, LiteralString

import pytest
from psycopg import sql

from fixtures.relay import NewRelayed, Relayed
from outbox_connectors.definition_file.loading import load
from outbox_connectors.record import Row
from outbox_pipeline.relay import stripes, worker_session
from outbox_pipeline.relay.settings import MAX_BATCH_BYTES
from outbox_pipeline.relay.worker import UnwritableRows
from outbox_pipeline.relay.worker_session import RelaySession
from support.harness import overlaid
from support.kept_sessions import query
from support.relay_memory import LARGEST, peak_megabytes, write_backlog
from support.waiting import until

INSERT: Final = """
    INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, event_version, occurred_at, {})
    SELECT gen_random_uuid(), 'order', n, 'Placed', 1, now(), CAST(to_json(repeat('x', %s))::text AS {})
    FROM generate_series(1, 300) AS n
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "size", "stripe_count", "codec"),
    [(6000, 38_000, 8, "none"), (250, LARGEST, 64, "none"), (10_000, 38_000, 8, "gzip")],
)
def test_the_relay_publishes_a_backlog_of_large_events_to_kafka_with_little_memory(
    new_relayed: NewRelayed, count: int, size: int, stripe_count: int, codec: str
) -> None:
    relayed = new_relayed(stripe_count, kafka={"client": {"compression.type": codec}})
    write_backlog(relayed, count, size)
    assert peak_megabytes(relayed) < 350
    assert relayed.ledger().clean


@pytest.mark.parametrize(
    ("column", "kind"),
    [
        ("payload", "jsonb"),
        ("payload", "json"),
        ("payload", "text"),
        ("payload", "bytea"),
        ("headers", "jsonb"),
    ],
)
def test_a_relay_batch_is_limited_by_its_uncompressed_size(
    new_relayed: NewRelayed, column: str, kind: LiteralString
) -> None:
    relayed = new_relayed(1, outbox={"payload": "bytea" if kind == "bytea" else "jsonb"})
    with relayed.connect() as conn:
        if kind in ("json", "text"):
            conn.execute("ALTER TABLE outbox DROP CONSTRAINT payload_fits_a_record")
            for table in ("outbox", "outbox_history"):
                conn.execute(f"ALTER TABLE {table} ALTER payload TYPE {kind}")
            adopted = {"outbox": {"columns": {"position": "position"}}}
            relayed.path.write_text(json.dumps(overlaid(relayed.site.document, adopted)))
        conn.execute(sql.SQL(INSERT).format(sql.Identifier(column), sql.SQL(kind)), [16_000])

    with closing(RelaySession.open(load(relayed.path, {}), 1)) as session:
        rows, size = session.take_next_rows(0, 1, 2000, published=(), held_types=())
    assert [row.aggregate_id for row in rows] == [str(n + 1) for n in range(len(rows))]
    assert MAX_BATCH_BYTES <= size < MAX_BATCH_BYTES + 17_000
    assert 0.98 * size < sum(len(getattr(row, column)) for row in rows) <= size


@pytest.mark.matrix
@pytest.mark.parametrize("partition", ["none", "daily"])
def test_the_relay_query_does_not_decompress_rows_beyond_the_batch_that_it_fetches(
    new_relayed: NewRelayed, partition: str
) -> None:
    relayed = new_relayed(1, outbox={"partition": partition})
    write_backlog(relayed, 40, LARGEST)
    values_read = "SELECT sum(idx_scan) FROM pg_stat_xact_all_tables WHERE schemaname = 'pg_toast'"

    with closing(RelaySession.open(relayed.definition, 1)) as session, session.conn.transaction():
        for n in range(1, 13):  # PostgreSQL may change to a generic plan
            [(before,)] = session.conn.execute(values_read)
            rows, _ = session.take_next_rows(0, n, 2000, published=(), held_types=())
            [(after,)] = session.conn.execute(values_read)
            assert len(rows) == 2 <= after - before < 15


def test_the_relay_frees_the_memory_of_rejected_rows_without_the_garbage_collector(
    new_relayed: NewRelayed,
) -> None:
    """It runs after a number of allocations, which is too rarely if the events are large."""
    relayed = new_relayed(8)
    relayed.site.document["kafka"]["defaults"] = {"replication_factor": 5}
    relayed.write(100, aggregate_type="rejected")

    def are_freed() -> bool:
        return not any(type(one) is Row and one.aggregate_type == "rejected" for one in gc.get_objects())

    gc.disable()
    try:
        with pytest.raises(UnwritableRows):
            relayed.carry()
        until(are_freed, "no rejected row is left in memory")
    finally:
        gc.enable()


def test_the_relay_shares_work_fairly_when_every_event_exceeds_its_memory_budget(
    relayed: Relayed, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stripes, "MAX_WORKER_BYTES", 1)
    monkeypatch.setattr(worker_session, "MAX_BATCH_BYTES", 1)
    relayed.write(200)
    assert relayed.carry() == 200
    assert relayed.ledger().clean

    earliest = """
        SELECT count(DISTINCT (hashtext(aggregate_id) & 2147483647) % 4)
        FROM (SELECT aggregate_id FROM outbox_history ORDER BY relayed_at LIMIT 20) AS earliest
    """
    assert query(relayed.site.database.conninfo, earliest) == [(4,)]

"""A rewrite of the outbox hides no row from a comparison, and does not have to wait for one."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta
from typing import LiteralString

import pytest
from psycopg import sql

from fixtures.relay import Relayed
from fixtures.stack import Stack
from outbox_connectors.errors import ExitCode
from outbox_pipeline.auditing import spool
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.maintenance import prune
from outbox_pipeline.reconciliation import Outcome, compare
from outbox_pipeline.recovery import missing_rows
from outbox_pipeline.servers.postgres import catalog, connect_as_admin, outbox_shape
from outbox_pipeline.servers.postgres.snapshots import TableRewritten
from support.hand_published import HandPublished, adopted, write
from support.run_length import LONG
from support.waiting import PATIENCE_SECONDS, until

REPACK: LiteralString = "REPACK (CONCURRENTLY) outbox"
REWRITES = {
    "REPACK": REPACK,
    "ALTER": "ALTER TABLE outbox ALTER position TYPE bigint USING position + 0",  # also locks the sequence
}
if LONG:  # ALTER takes the same lock on the table
    REWRITES["VACUUM FULL"] = "VACUUM FULL outbox"
WAITING = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'relation'"
KEEPS_SNAPSHOT = """
    SELECT 1 FROM pg_stat_activity
    WHERE datname = current_database() AND state = 'idle in transaction' AND query ~ 'pg_export_snapshot'
"""


@pytest.fixture(scope="module")
def relay_servers(relay_servers: Stack, postgres_server: Callable[[int], Stack]) -> Stack:
    """PostgreSQL 19, with Kafka of the test stack."""
    server = postgres_server(19)
    return Stack(server.name, {**server.environ, "OUTBOX_KAFKA_BOOTSTRAP": relay_servers.kafka})


@pytest.fixture
def by_hand(relayed: Relayed) -> HandPublished:
    return HandPublished(relayed)


@contextmanager
def committing_first(by_hand: HandPublished, rewrite: LiteralString) -> Iterator[None]:
    """Keep a rewrite waiting for its exclusive lock until a statement of the block waits behind it."""

    def let_it_commit() -> None:
        with reader:
            until(lambda: len(by_hand.run(WAITING)) > 1, "a statement behind the rewrite")

    with ThreadPoolExecutor() as threads:
        reader = by_hand.relayed.connect()
        reader.execute("BEGIN; LOCK TABLE outbox IN ACCESS SHARE MODE")
        rewriting, releasing = threads.submit(by_hand.run, rewrite), threads.submit(let_it_commit)
        until(lambda: by_hand.run(WAITING), "the rewrite's wait")
        yield
        releasing.result()
        rewriting.result()


@pytest.mark.parametrize("rewrite", REWRITES.values(), ids=REWRITES)
def test_a_waiting_audit_neither_blocks_a_table_rewrite_nor_misses_rows(
    by_hand: HandPublished, rewrite: LiteralString
) -> None:
    ids = by_hand.write(20)
    by_hand.publish(without=ids[:5])

    with ThreadPoolExecutor() as threads:
        audit = threads.submit(by_hand.relayed.outboxctl, "audit", "--json", f"--settle={PATIENCE_SECONDS}")
        until(lambda: by_hand.run(KEEPS_SNAPSHOT), "the audit's snapshot")
        by_hand.run(rewrite)
        assert not audit.done()

        def has_ended() -> bool:
            by_hand.confirm()
            return audit.done()

        until(has_ended, "the audit's end")

    report = json.loads(audit.result().stdout)
    assert audit.result().returncode == ExitCode.CRITICAL, report
    assert (report["written"], report["missing"], report["duplicated"]) == (20, ids[:5], 0)


def test_outbox_reads_that_wait_for_a_postgres_table_repack_see_every_row(by_hand: HandPublished) -> None:
    ids, site = by_hand.write(20), by_hand.relayed.site
    with site.admin() as conn:
        strict = sql.SQL("ALTER DATABASE {} SET default_transaction_isolation = 'repeatable read'")
        conn.execute(strict.format(sql.Identifier(site.database.name)))

    with connect_as_admin(site.definition, "test") as conn, spool.open_spool() as spooled:
        with committing_first(by_hand, REPACK):
            slots = [
                slot for slot in catalog.read_slots(conn).values() if slot.database == site.database.name
            ]
            assert conn.execute("SELECT count(*) FROM public.outbox").fetchone() == (20,)
        assert (len(slots), catalog.count_used_slots(slots)) == (2, 1)

        shape = outbox_shape.read(conn, site.definition.outbox)
        with committing_first(by_hand, REPACK):
            spool.read_events(conn, shape, [sql.Identifier("public", "outbox")], None, (), spooled)
        assert spooled.count == 20

        with committing_first(by_hand, REPACK):
            assert [str(row.id) for row in missing_rows.find(Pipeline(conn, site.definition))] == ids


def test_listing_missing_events_fails_with_a_retry_hint_if_the_outbox_table_is_rewritten(
    by_hand: HandPublished,
) -> None:
    definition = adopted(by_hand, "uuid DEFAULT gen_random_uuid()")
    write(by_hand, 3)

    with compare(definition, final=True) as found:
        batches = found.rows(Outcome.MISSING)
        assert len(next(batches)) == 3
        by_hand.run('VACUUM FULL "Events"')
        assert not list(batches)
        with pytest.raises(TableRewritten, match="run the command again"):
            list(found.rows(Outcome.MISSING))


def test_prune_stops_after_a_table_rewrite_and_keeps_undelivered_rows(
    by_hand: HandPublished, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prune, "BATCH_PAGES", 1)
    ids = by_hand.write(200)
    by_hand.publish(without=ids[-5:])
    by_hand.decided()

    def rewrite_after_a_delete(progress: str) -> None:
        if "rows deleted" in progress:
            by_hand.run("VACUUM FULL outbox")

    with by_hand.relayed.site.admin() as conn:
        later = prune.read_clock(conn) + timedelta(days=100)
        interrupted = prune.prune(
            Pipeline(conn, by_hand.definition, on_progress=rewrite_after_a_delete), later
        )
        assert "rewritten" in interrupted.stopped
        prune.prune(Pipeline(conn, by_hand.definition), later)
    assert [event_id for (event_id,) in by_hand.run("SELECT id::text FROM outbox ORDER BY position")] == ids[
        -5:
    ]

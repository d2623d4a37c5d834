"""A retried request writes its event once, whatever becomes of the outbox's rows."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import psycopg
import pytest

from fixtures.provision import NewSite
from fixtures.stack import Stack
from outbox_pipeline import outbox, provision
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.maintenance import prune
from outbox_pipeline.provision import auxiliary
from outbox_pipeline.servers.plan import State
from support import pages
from support.erasing import on_purpose
from support.harness import Site
from support.waiting import until

FIELDS: dict[str, Any] = {"aggregate_type": "order", "aggregate_id": 1, "event_type": "Placed", "payload": {}}


def applied(new_site: NewSite, server: Stack, **settings: str) -> Site:
    site = new_site(server, outbox=settings)
    with site.admin() as conn:
        provision.apply_postgres(Pipeline(conn, site.definition))
    return site


def is_new(site: Site, key: str, **fields: Any) -> bool:
    with site.connect(site.writer) as conn, conn.transaction():
        return outbox.add(conn, **(FIELDS | fields), dedup_key=key) is not None


@pytest.mark.parametrize("partition", ["none", "daily"])
def test_a_dedup_key_still_blocks_duplicates_after_its_outbox_row_is_deleted(
    new_site: NewSite, server: Stack, partition: str
) -> None:
    site = applied(new_site, server, partition=partition)
    assert is_new(site, "abc")
    assert not is_new(site, "abc", aggregate_id=2)
    with site.admin() as conn:
        assert conn.execute(on_purpose("DELETE FROM outbox")).rowcount == 1  # as the relay does
    assert not is_new(site, "abc")
    assert is_new(site, "abc", event_type="Paid"), "one request may write several kinds of events"
    assert is_new(site, "abc\0\ud800" * 10_000)
    with pytest.raises(outbox.EventError, match="dedup_key is empty"):
        is_new(site, " ")
    with site.connect(site.writer) as conn, pytest.raises(psycopg.errors.InsufficientPrivilege):
        conn.execute("SELECT FROM outbox_dedup")


def test_a_concurrent_write_with_the_same_dedup_key_waits_for_the_first_transaction(
    new_site: NewSite, server: Stack
) -> None:
    site = applied(new_site, server)
    waiting = (
        "SELECT FROM pg_stat_activity WHERE wait_event = 'transactionid' AND datname = current_database()"
    )
    with site.admin() as admin, site.connect(site.writer) as first, ThreadPoolExecutor(1) as pool:
        for key, fails in (("rolled back", True), ("committed", False)):
            with first.transaction(force_rollback=fails):
                assert outbox.add(first, **FIELDS, dedup_key=key)
                retry = pool.submit(is_new, site, key)
                until(lambda: admin.execute(waiting).rowcount, "the retry waits")
            assert retry.result() is fails
        assert admin.execute("SELECT FROM outbox").rowcount == 2


def test_the_documented_dedup_example_commits_a_retried_order_only_once(
    new_site: NewSite, server: Stack
) -> None:
    site = applied(new_site, server)
    place_order = pages.example("how-to/write/write-events", "Retried requests")["place_order"]
    with site.admin() as conn:
        conn.execute("CREATE TABLE orders (id serial, total int)")
        assert [place_order(conn, key, 99) for key in ("a", "a", "b")] == [True, False, True]
        assert conn.execute("SELECT FROM orders").rowcount == conn.execute("SELECT FROM outbox").rowcount == 2


def test_prune_deletes_dedup_keys_only_after_the_retention_period_plus_a_day(
    new_site: NewSite, server: Stack
) -> None:
    site = applied(new_site, server, retention="1h")
    with site.admin() as conn:
        for key in ("old", "young"):
            assert is_new(site, key)
            conn.execute("UPDATE outbox_dedup SET written_at = written_at - interval '23 hours'")
        conn.execute(
            "INSERT INTO outbox_dedup SELECT int4send(n), '2020-01-01' FROM generate_series(1, 6000) n"
        )
        prune.prune(Pipeline(conn, site.definition), prune.read_clock(conn), dry_run=True)
        assert not is_new(site, "old")
        prune.prune(Pipeline(conn, site.definition), prune.read_clock(conn))
        assert conn.execute("SELECT FROM outbox_dedup").rowcount == 1
    assert (is_new(site, "old"), is_new(site, "young")) == (True, False)


def test_apply_restores_the_dedup_table_and_its_grants(new_site: NewSite, server: Stack) -> None:
    site = applied(new_site, server)
    with site.admin() as conn:
        for damage in ("DROP TABLE outbox_dedup", f"REVOKE INSERT ON outbox_dedup FROM {site.writer}"):
            conn.execute(damage.encode())
            done = provision.apply_postgres(Pipeline(conn, site.definition))
            assert [one.kind for one in done.objects if one.state is not State.PRESENT] == [auxiliary.DEDUP]
            assert is_new(site, damage)
        conn.execute("ALTER TABLE outbox_dedup ADD theirs int")
        steps = provision.postgres_steps(Pipeline(conn, site.definition))
        assert next(step.plan() for step in steps if step.kind == auxiliary.DEDUP).state is State.BLOCKED

"""Maintenance, lookups and `inbox status` read a small part of a large inbox. The tests count its blocks."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from itertools import cycle, product
from typing import Any, Final

import psycopg
import pytest
from uuid_utils.compat import uuid7

from fixtures.consumer import Bench, running
from fixtures.provision import MAJORS
from fixtures.stack import Database
from outbox_consumers import Event, inbox_script, maintenance
from outbox_consumers.inbox import discard_index, retention, schema
from outbox_consumers.inbox.claims import Inbox, OwnStatements
from outbox_consumers.inbox.sampling import WHOLE_TABLE, BlockSample
from outbox_pipeline.cli import main
from outbox_pipeline.cli.consumers import inbox as inbox_commands
from support.harness import Site
from support.run_length import LONG
from support.secret_files import from_file
from support.waiting import until

NOW: Final = datetime.now(UTC)
DAY: Final = timedelta(days=1)
IDS: Final = {
    # One digit is fixed, or now and then an id would pass for a recent UUIDv7, and expire some days later.
    "random": "overlay(gen_random_uuid()::text PLACING '8' FROM 2)::uuid",
    "UUIDv7": "(lpad(to_hex((extract(epoch FROM at) * 1000)::bigint), 12, '0')"
    " || '7000a' || left(md5(n::text), 15))::uuid",
}


def on_majors(name: str, values: Sequence[object]) -> pytest.MarkDecorator:
    """Give each PostgreSQL major one of the values in turn, or all of them in the long form."""
    pairs = product(MAJORS, values) if LONG or len(MAJORS) < len(values) else zip(MAJORS, cycle(values))
    cases = [pytest.param(major, value, id=f"pg{major}-{value}") for major, value in pairs]
    return pytest.mark.parametrize(("server", name), cases, indirect=["server"])


def receive(
    conn: psycopg.Connection[Any], rows: int, since: datetime, span: timedelta, kind: str, *consumers: str
) -> None:
    """Insert ids at an even rate, for the consumers in turn."""
    statement = (
        "INSERT INTO inbox SELECT {}, (%(names)s::text[])[1 + n %% cardinality(%(names)s::text[])], at"
        " FROM generate_series(0, %(rows)s - 1) AS n,"
        " LATERAL (SELECT %(since)s + %(span)s * (n::float8 / %(rows)s) AS at) AS times"
    )
    values = {"names": list(consumers), "rows": rows, "since": since, "span": span}
    conn.execute(statement.format(IDS[kind]).encode(), values)


def number(conn: psycopg.Connection[Any], query: str, *values: object) -> int:
    ((result,),) = conn.execute(query.encode(), values)
    return int(result)


def size(conn: psycopg.Connection[Any], table: str = "inbox") -> int:
    return number(conn, "SELECT pg_relation_size(%s) / 8192", table)


@contextmanager
def counting_blocks(database: Database, table: str = "inbox") -> Iterator[list[int]]:
    """Yield a list, which afterwards has the number of accesses to a table's blocks."""

    def read() -> int:
        others = (
            "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()"
            " AND pid <> pg_backend_pid() AND backend_type = 'client backend'"
        )
        with database.connect() as conn:
            until(lambda: number(conn, others) == 0)  # a session reports its counts before it leaves
            return number(conn, "SELECT pg_stat_get_blocks_fetched(%s::regclass)", table)

    blocks: list[int] = []
    before = read()
    yield blocks
    blocks.append(read() - before)


def outboxctl(capsys: pytest.CaptureFixture[str], database: Database, *arguments: str, code: int = 0) -> str:
    with pytest.raises(SystemExit) as caught:
        main([*arguments, "--dsn", from_file(database.conninfo)])
    captured = capsys.readouterr()
    assert caught.value.code == code, captured.err
    return captured.out + captured.err


def prune(conn: psycopg.Connection[Any], consumer: str, before: datetime, sample: BlockSample) -> int:
    def in_transaction(step: Callable[[], int]) -> int:
        with conn.transaction():
            return step()

    return retention.prune(conn, "inbox", consumer, before, sample, in_transaction)


@pytest.mark.matrix
@on_majors("kind", list(IDS))
def test_inbox_pruning_reads_few_blocks_even_when_table_space_is_reused(
    site: Site, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    """Two consumers keep their ids for different times. Ranges and sample are scaled down with the table."""
    monkeypatch.setattr(retention, "RANGE_BLOCKS", 8)
    start = NOW.replace(hour=0, minute=0, second=0, microsecond=0) - 60 * DAY
    with site.database.connect() as conn:
        schema.apply(conn, schema.steps())
        conn.execute("ALTER TABLE inbox SET (autovacuum_enabled = off); SET synchronous_commit = off")
        for day in range(0, 60, 5):
            receive(conn, 12_000, start + day * DAY, 5 * DAY, kind, "billing", "ledger")
            prune(conn, "billing", start + (day - 10) * DAY, WHOLE_TABLE)
            prune(conn, "ledger", start + (day - 25) * DAY, WHOLE_TABLE)
            conn.execute("VACUUM ANALYZE inbox")
        table = size(conn)
        assert table < 0.6 * 12 * 12_000 / 136  # blocks, had none been reused

        before = start + 46 * DAY
        expired = "SELECT count(*) FROM inbox WHERE consumer = 'billing' AND received_at < %s"
        rows = number(conn, "SELECT count(*) FROM inbox")
        assert number(conn, expired, before) == 1200

        runs = 0
        while number(conn, expired, before):
            runs += 1
            assert runs < 200
            with conn.transaction():
                fetched = "SELECT pg_stat_get_xact_blocks_fetched('inbox'::regclass)"
                earlier = number(conn, fetched)
                deleted = prune(conn, "billing", before, BlockSample(12.5, seed=runs))
                blocks = number(conn, fetched) - earlier
            assert blocks - 2 * deleted < table / 3  # PostgreSQL visits a row twice to delete and return it
        assert number(conn, "SELECT count(*) FROM inbox") == rows - 1200


def test_consumer_startup_and_maintenance_read_few_blocks_of_a_large_inbox(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This includes its start. A consumer without old ids cannot stop its search at the first one."""
    monkeypatch.setattr(maintenance, "FIRST_RUN_SECONDS", 0.0)
    monkeypatch.setattr(maintenance, "MIN_SAMPLE_BLOCKS", 100)
    maintained = threading.Event()
    maintain = maintenance.InboxMaintenance._maintain

    def maintain_and_tell(*arguments: Any) -> None:
        maintain(*arguments)
        maintained.set()

    monkeypatch.setattr(maintenance.InboxMaintenance, "_maintain", maintain_and_tell)
    with bench.database.connect() as conn:
        conn.execute("ALTER TABLE inbox SET (autovacuum_enabled = off)")
        receive(conn, 70_000, NOW - 14 * DAY, 14 * DAY, "random", "ledger")
        conn.execute("ANALYZE inbox")
        table = size(conn)

    with counting_blocks(bench.database) as blocks, running(bench.applying()):
        until(maintained.is_set)
    assert blocks[0] < table / 2


def test_inbox_status_estimates_finished_events_but_counts_the_others_exactly(
    database: Database, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    with database.connect() as conn:
        schema.apply(conn, schema.steps())
        conn.execute("ALTER TABLE inbox SET (autovacuum_enabled = off)")
        conn.execute("ALTER TABLE inbox_job SET (autovacuum_enabled = off)")
        receive(conn, 100_000, NOW - 15 * DAY, 15 * DAY, "random", "billing")
        conn.execute("UPDATE inbox SET discarded_at = now() WHERE ctid IN ('(3,1)', '(300,1)', '(600,1)')")
        conn.execute(
            'INSERT INTO inbox_job (due_at, "offset", partition, priority, event_id, consumer, state,'
            " event_type, topic, headers) SELECT now(), 0, 0, 0, event_id, consumer,"
            " CASE row_number() OVER () WHEN 1 THEN 'dead' WHEN 2 THEN 'ready' ELSE 'done' END, 'E', '', '{}'"
            " FROM inbox WHERE discarded_at IS NULL LIMIT 30000"
        )
        conn.execute("VACUUM ANALYZE inbox, inbox_job")
        sizes = size(conn), size(conn, "inbox_job")

    exact = json.loads(outboxctl(capsys, database, "--json", "inbox", "status", code=4))
    others = {"waiting": 1, "dead_letter": 1, "discarded": 3}
    assert exact["percent_read"] == {"inbox": 100, "jobs": 100}
    assert exact["consumers"][0]["states"] == {"applied": 99_995, **others}
    assert "about" not in outboxctl(capsys, database, "inbox", "status", code=4)

    monkeypatch.setattr(inbox_commands, "MIN_SAMPLE_BLOCKS", 80)
    with counting_blocks(database) as of_inbox, counting_blocks(database, "inbox_job") as of_jobs:
        sampled = json.loads(outboxctl(capsys, database, "--json", "inbox", "status", code=4))
    assert of_inbox[0] < sizes[0] / 3
    assert of_jobs[0] < sizes[1] / 3
    assert sampled["consumers"][0]["states"] == {"applied": pytest.approx(100_000, rel=0.3), **others}
    jobs = {state: count["jobs"] for state, count in sampled["queues"][0]["states"].items()}
    assert jobs == {"dead": 1, "ready": 1, "done": pytest.approx(30_000, rel=0.3)}

    text = outboxctl(capsys, database, "inbox", "status", code=4)
    assert text.count("about ") == 3  # events, applied events, done jobs
    assert "come from a sample of 11% of the inbox" in text
    assert "inbox init" not in text


@pytest.mark.matrix
@on_majors("daily", [False, True])
def test_index_on_a_large_inbox_is_built_by_inbox_init_and_not_by_the_migration(
    site: Site, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, daily: bool
) -> None:
    database = site.database
    monkeypatch.setattr(inbox_commands, "MIN_SAMPLE_BLOCKS", 80)
    indexes = "SELECT count(*) FROM pg_indexes WHERE indexdef LIKE '%%discarded_at%%'"
    with database.connect() as conn:
        schema.apply(conn, schema.steps(daily_from=NOW.date() if daily else None))
        complete = number(conn, indexes)
        conn.execute("DROP INDEX inbox_consumer_idx")
        conn.execute(inbox_script().encode())
        assert discard_index.exists(conn, "inbox")

        conn.execute("DROP INDEX inbox_consumer_idx")
        receive(conn, 100_001, NOW - DAY, DAY, "UUIDv7", "billing")
        conn.execute(
            "INSERT INTO inbox SELECT md5(n::text)::uuid, 'billing', now(), now()"
            " FROM generate_series(1, 2) n"
        )
        conn.execute(inbox_script().encode())
        assert number(conn, indexes) == 0
        assert "run outboxctl inbox init again" in outboxctl(capsys, database, "inbox", "status")

        # A build that fails leaves an invalid index, as an interrupted one does.
        table = "inbox_default" if daily else "inbox"
        failing = f"CREATE UNIQUE INDEX CONCURRENTLY ON {table} (consumer) WHERE discarded_at IS NOT NULL"
        with pytest.raises(psycopg.errors.UniqueViolation):
            conn.execute(failing.encode())

        assert "building it" in outboxctl(capsys, database, "inbox", "init")
        assert "building it" not in outboxctl(capsys, database, "inbox", "init")
        assert number(conn, indexes) == complete
    assert "inbox init" not in outboxctl(capsys, database, "inbox", "status")


@pytest.mark.matrix
@pytest.mark.parametrize("daily", [False, True])
def test_cached_inbox_lookup_plan_stays_efficient_when_empty_tables_grow(site: Site, daily: bool) -> None:
    inbox, events = Inbox("billing", "inbox"), [Event("Placed", id=uuid7()), Event("Placed", id=uuid7())]
    blocks = "SELECT sum(pg_stat_get_xact_blocks_fetched(oid)) FROM pg_class WHERE relname LIKE 'inbox%%'"
    settings = "SELECT name, setting FROM pg_settings WHERE name ~ '^(enable_|jit$|plan_cache_mode)'"
    with site.database.connect() as conn:
        schema.apply(conn, schema.steps(daily_from=NOW.date() if daily else None))
        conn.execute("VACUUM ANALYZE inbox, inbox_job")
        usual = conn.execute(settings).fetchall()
        assert inbox.look_up(OwnStatements(conn), events) == (set(), False)
        assert conn.execute(settings).fetchall() == usual

        # Autovacuum cannot see these rows before the commit, so it does not cause a new plan.
        with conn.transaction():
            receive(conn, 20_000, NOW - DAY, DAY, "UUIDv7", "billing")
            conn.execute(
                "INSERT INTO inbox_job (consumer, state, queue, priority, due_at, event_id, event_type,"
                """ topic, partition, "offset", headers) SELECT 'billing', 'ready', uuid_send(event_id), 0,"""
                " now(), event_id, 'Placed', '', 0, 0, '[]' FROM inbox"
            )
            inbox.claim(OwnStatements(conn), events[:1])
            before = number(conn, blocks)
            assert inbox.look_up(OwnStatements(conn), events) == ({events[0].id.bytes}, False)
            assert number(conn, blocks) - before < 60  # the smaller table has about 150

        plans = "SELECT generic_plans, custom_plans FROM pg_prepared_statements WHERE statement ~ 'UNION'"
        assert conn.execute(plans).fetchall() == [(2, 0)]

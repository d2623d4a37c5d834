"""The cost of taking jobs does not depend on how many wait: 50,000 here, a million in `make soak`."""

from __future__ import annotations

from itertools import product
from typing import Any

import psycopg
import pytest

from outbox_consumers import sql
from outbox_consumers.durable.queue import JobQueue
from outbox_consumers.inbox.claims import OwnStatements
from support.durable_workers import JobDatabase
from support.run_length import LONG, sized, soak_timeout

BATCH = 50
TAKES = 30
STATEMENTS = ("durable_read_new", "durable_make_due_ready", "durable_take")
MANY = sized(50_000, 1_000_000)
BLOCKS = "SELECT sum(pg_stat_get_xact_blocks_fetched(oid)) FROM pg_class WHERE relname LIKE 'inbox_job%'"
HOT = r"'\000hot'::bytea"  # the queue of the key "hot"
# Rows in each state that receiving, sorting and failing leave behind.
FILL = """
INSERT INTO inbox_job (consumer, state, queue, priority, due_at, event_id, event_type, topic, partition,
                       "offset", key, headers)
SELECT 'billing', {state}, {queue}, 0, {due}, gen_random_uuid(), 'Work', '', 0, 0,
       substr({queue}::bytea, 2), '[]'
FROM generate_series(1, {count}) AS n
"""


def fill(jobs_db: JobDatabase, count: int, shape: str) -> None:
    """Add rows: waiting behind one hot key, due in a day, or ready."""
    if shape == "hot":  # all of one key
        jobs_db.run(FILL.format(state="'waiting'", queue=HOT,
                            due="now()", count=count))  # fmt: skip
    elif shape == "later":
        jobs_db.run(FILL.format(state="'later'", queue="NULL", due="now() + interval '1 day'", count=count))
    else:
        jobs_db.run(FILL.format(state="'ready'", queue="NULL", due="now()", count=count))


@pytest.mark.parametrize(
    ("shape", "analysed"),
    list(product(["ready", "hot", "later"], [False, True]))
    if LONG
    else [("ready", False), ("hot", True), ("later", False)],
)
@soak_timeout(1800)
def test_the_cost_of_fetching_jobs_does_not_grow_with_the_queue(
    jobs_db: JobDatabase, shape: str, analysed: bool
) -> None:
    """Measured by the pages that a worker's statements read, not by time."""
    queue = JobQueue("billing", "inbox", 0)
    with psycopg.connect(jobs_db.dsn, autocommit=True) as conn:
        conn.execute("ALTER TABLE inbox_job SET (autovacuum_enabled = off)")
        [(worker,)] = conn.execute(
            "INSERT INTO inbox_worker (consumer, name, alive_until, backend)"
            " VALUES ('billing', 'one', 'infinity', 0) RETURNING id"
        )
        pages: dict[int, int] = {}
        filled = 0
        for rows in (0, MANY):
            fill(jobs_db, rows - filled, shape) if rows else None
            filled = rows
            jobs_db.run(FILL.format(state="'ready'", queue="NULL", due="now()", count=BATCH * TAKES))
            if analysed:
                conn.execute("ANALYZE inbox_job")
            for _ in range(TAKES - 1):
                work(conn, queue, worker)
            assert_index(conn, worker)
            pages[rows] = sum(pages_read(conn, name, worker) for name in STATEMENTS)
            work(conn, queue, worker)
    print(shape, analysed, pages)
    assert pages[MANY] < 2 * pages[0] + 50, pages


def test_finishing_a_job_stays_cheap_after_an_empty_job_table_grows(jobs_db: JobDatabase) -> None:
    queue = JobQueue("billing", "inbox", 0)
    with psycopg.connect(jobs_db.dsn, autocommit=True) as conn:
        conn.execute("ALTER TABLE inbox_job SET (autovacuum_enabled = off)")
        [(worker,)] = conn.execute(
            "INSERT INTO inbox_worker (consumer, name, alive_until, backend)"
            " VALUES ('billing', 'one', 'infinity', 0) RETURNING id"
        )

        conn.execute("VACUUM ANALYZE inbox_job")

        def blocks_to_end_the_head() -> int:
            (job,) = queue.take(conn, worker, 1)
            with conn.transaction():
                [(before,)] = conn.execute(BLOCKS)
                conn.execute(queue.finish_statement(worker, job).encode(), prepare=False)
                [(after,)] = conn.execute(BLOCKS)
                assert conn.execute("SHOW enable_seqscan").fetchone() == ("on",)
            return int(after - before)

        jobs_db.run(FILL.format(state="'new'", queue=HOT, due="now()", count=TAKES))
        small = max(blocks_to_end_the_head() for _ in range(TAKES - 2))
        fill(jobs_db, 20_000, "hot")
        assert max(blocks_to_end_the_head() for _ in range(5)) < small + 30


def work(conn: psycopg.Connection[Any], queue: JobQueue, worker: int) -> None:
    """Do what a worker does with one batch: sort, activate, take, finish."""
    jobs = queue.take(conn, worker, BATCH)
    with conn.transaction():
        assert queue.finish(OwnStatements(conn), worker, jobs) == len(jobs) > 0


def pages_read(conn: psycopg.Connection[Any], name: str, worker: int) -> int:
    """Count the pages that a statement reads, from memory or disk, and roll it back."""
    statement = b"EXPLAIN (ANALYZE, BUFFERS, TIMING OFF, FORMAT JSON) " + sql.of("inbox")[name]
    values = {"consumer": "billing", "worker": worker, "limit": BATCH, "lock": "inbox/billing"}
    with conn.transaction(force_rollback=True):
        [([plan],)] = conn.execute(statement, values, prepare=False)
    return int(plan["Plan"]["Shared Hit Blocks"] + plan["Plan"]["Shared Read Blocks"])


def assert_index(conn: psycopg.Connection[Any], worker: int) -> None:
    """Assert that jobs are found through their partial index, not by reading the table."""
    values = {"consumer": "billing", "worker": worker, "limit": BATCH}
    with conn.transaction(force_rollback=True):
        statement = (
            b"EXPLAIN (ANALYZE, COSTS OFF, TIMING OFF, SUMMARY OFF) " + sql.of("inbox")["durable_take"]
        )
        plan = "\n".join(line for (line,) in conn.execute(statement, values, prepare=False))
    assert "using inbox_job_ready on inbox_job" in plan, plan
    assert "Seq Scan on inbox_job" not in plan, plan

"""The time to add, cancel and start a job while a million timers wait, and while a thousand do."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import partial
from uuid import UUID

from psycopg import sql

from benchmarks.figures import OURS, Figure, Goal, Work
from benchmarks.rounds import Bench, Measured
from benchmarks.servers import Servers, value, wait_until
from outbox_consumers import DurableInbox, Job, inbox_script
from outbox_pipeline.outbox import new_id

FEW = "a thousand timers"
ADDING, CANCELLING, STARTING = (
    Work(f"a million timers: {action}", "µs") for action in ("add one", "cancel one", "run one that is due")
)
GOALS = tuple(Goal(work, FEW, at_most=2) for work in (ADDING, CANCELLING, STARTING))
JOBS = 1000


def measure(bench: Bench) -> list[Figure]:
    trials = {}
    for variant, database, timers in (
        (OURS, "many_timers", bench.events(1_000_000)),
        (FEW, "few_timers", 1000),
    ):
        _create(bench.servers, database, timers)
        trials[variant] = partial(_trial, bench.servers, database)
    return bench.alternate(trials, 5)


def _timer(run_at: datetime) -> Job:
    job_id = new_id()
    return Job("Expire", key=str(job_id), id=job_id, run_at=run_at)


def _create(servers: Servers, database: str, timers: int) -> None:
    with servers.connect("postgres") as conn:
        conn.execute(sql.SQL("CREATE DATABASE {}").format(sql.Identifier(database)))

    tomorrow = datetime.now(UTC) + timedelta(days=1)
    with servers.connect(database) as conn:
        conn.execute(inbox_script().encode())
        for first in range(0, timers, 10_000):
            jobs = [
                _timer(tomorrow + timedelta(seconds=n)) for n in range(first, min(timers, first + 10_000))
            ]
            DurableInbox("timers").put_many(conn, jobs, allow_autocommit=True)
        conn.execute("VACUUM ANALYZE")


def _trial(servers: Servers, database: str) -> Measured:
    queue, ids = DurableInbox("timers", dsn=servers.dsn(database)), [new_id() for _ in range(JOBS)]
    later, started = datetime.now(UTC) + timedelta(days=2), list[float]()
    queue.handler("Expire")(lambda conn, event: started.append(time.perf_counter()))

    with servers.connect(database) as conn:

        def time_each(call: Callable[[UUID], bool]) -> float:
            began = time.perf_counter()
            for one in ids:
                with conn.transaction():
                    assert call(one)
            return (time.perf_counter() - began) / JOBS * 1e6

        adding = time_each(lambda one: queue.put(conn, "Expire", key=one, id=one, run_at=later))
        cancelling = time_each(lambda one: queue.cancel(conn, one))

        soon = datetime.now(UTC) + timedelta(seconds=1)
        queue.put_many(conn, [_timer(soon) for _ in range(JOBS)], allow_autocommit=True)
        wait_until(lambda: value(conn, "SELECT now() > %s", soon), "the timers do not become due")

    began, worker = time.perf_counter(), threading.Thread(target=queue.work)
    worker.start()
    try:
        wait_until(lambda: len(started) >= JOBS, "the timers do not run")
    finally:
        queue.stop()
        worker.join()
    return {ADDING: adding, CANCELLING: cancelling, STARTING: (started[-1] - began) / JOBS * 1e6}

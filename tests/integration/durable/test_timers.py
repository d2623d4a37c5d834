"""A timer delays no other job, a job is either cancelled or run, and `test` agrees with a worker."""

from __future__ import annotations

import random
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path
from uuid import uuid4

import psycopg
import pytest

from outbox_consumers import Job, Reject, sql, testing
from outbox_consumers.errors import InboxUnusable, UsageError
from support.durable_workers import JobDatabase, finish, new_inbox, running_workers, write_effect
from support.named_application import ApplicationCommands
from support.run_length import sized
from support.waiting import until

BLOCKED = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'transactionid'"
DUE_STATEMENTS = ("read_timers", "make_due_ready")
ROWS_READ = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'inbox_job'"


def after(seconds: float) -> datetime:
    return datetime.now(UTC) + timedelta(seconds=seconds)


def put(jobs_db: JobDatabase, *jobs: Job) -> None:
    with psycopg.connect(jobs_db.dsn) as conn:
        new_inbox(jobs_db.dsn).put_many(conn, jobs, allow_autocommit=True)


def pass_an_hour(jobs_db: JobDatabase) -> None:
    jobs_db.run("UPDATE inbox_job SET due_at = due_at - interval '1 hour'")


def work(number: int, **options) -> Job:
    return Job("Work", {"n": number}, **{"key": "k", "id": uuid4(), **options})


@pytest.mark.core
def test_a_timer_lets_the_later_jobs_of_its_key_pass(jobs_db: JobDatabase) -> None:
    put(jobs_db, work(3, run_at=after(3600)), work(1), work(2, run_at=after(-1)))
    with running_workers(jobs_db.inbox()):
        until(lambda: jobs_db.effects() == [1, 2])
        pass_an_hour(jobs_db)
        until(lambda: jobs_db.effects() == [1, 2, 3])


def test_overdue_timers_run_by_their_times_after_the_jobs_that_were_waiting(jobs_db: JobDatabase) -> None:
    put(jobs_db, *(work(number, run_at=after(60 + number)) for number in (4, 2, 3)), work(1))
    pass_an_hour(jobs_db)
    finish(jobs_db, jobs_db.inbox(concurrency=4), workers=2)
    assert jobs_db.effects() == [1, 2, 3, 4]


@pytest.mark.parametrize("key", ["k", ""])
@pytest.mark.parametrize("has_statistics", [True, False])
def test_a_worker_reads_only_the_start_of_a_backlog_of_delayed_jobs(
    jobs_db: JobDatabase, key: str, has_statistics: bool
) -> None:
    midnight = after(60)
    put(jobs_db, *(work(number, key=key, id=None, run_at=midnight) for number in range(5000)))
    pass_an_hour(jobs_db)
    if has_statistics:
        jobs_db.run("ANALYZE inbox_job")

    values = {"consumer": jobs_db.inbox().name, "lock": "lock", "limit": 10, "now": None}
    with psycopg.connect(jobs_db.dsn) as conn:
        found = [conn.execute(sql.of("inbox")[f"durable_{name}"], values).rowcount for name in DUE_STATEMENTS]
        ((rows_read,),) = conn.execute(ROWS_READ)
    assert found == ([10, 0] if key else [0, 10])
    assert rows_read < 100


def test_a_job_that_waits_for_a_retry_stays_before_a_timer_and_cannot_be_cancelled(jobs_db: JobDatabase):
    failing = work(1)
    put(jobs_db, work(2, run_at=after(3600)), failing)
    durable, is_fixed = new_inbox(jobs_db.dsn), []

    @durable.handler("Work", max_attempts=10_000)
    def handle(conn, event):
        assert is_fixed or event.data["n"] != 1
        write_effect(conn, event)

    with running_workers(durable), psycopg.connect(jobs_db.dsn, autocommit=True) as conn:
        until(lambda: jobs_db.query("SELECT FROM inbox_job WHERE attempts > 0"))
        pass_an_hour(jobs_db)
        until(lambda: jobs_db.states().get("waiting"))
        assert not durable.cancel(conn, failing.id, allow_autocommit=True)
        is_fixed.append(True)
        until(lambda: jobs_db.effects() == [1, 2])


@pytest.mark.parametrize("retention", [timedelta(0), timedelta(days=1)])
def test_the_id_of_a_cancelled_job_remains_used(jobs_db: JobDatabase, retention: timedelta) -> None:
    durable, timer = jobs_db.inbox(retention=retention), work(1, run_at=after(3600))
    put(jobs_db, timer)
    with psycopg.connect(jobs_db.dsn, autocommit=True) as conn, conn.transaction():
        assert not new_inbox(jobs_db.dsn).cancel(conn, uuid4())
        assert not type(durable)("another").cancel(conn, timer.id)
        assert durable.cancel(conn, timer.id)
        assert not durable.put_many(conn, [timer])
        with pytest.raises(UsageError, match="not a UUID"):
            durable.cancel(conn, str(timer.id))
    assert jobs_db.left() == 0


@pytest.mark.parametrize("commits", [True, False])
@pytest.mark.parametrize("cancelled", [0, 1], ids=["first", "second"])
def test_the_next_job_waits_for_the_outcome_of_a_cancellation(
    jobs_db: JobDatabase, commits: bool, cancelled: int
) -> None:
    durable, jobs = jobs_db.inbox(concurrency=2), [work(number) for number in range(3)]
    put(jobs_db, *jobs, work(9, key="other"))

    with psycopg.connect(jobs_db.dsn) as conn:
        conn.execute("SELECT")
        assert durable.cancel(conn, jobs[cancelled].id)
        with running_workers(durable):
            until(lambda: jobs_db.effects("other") and (cancelled == 0 or jobs_db.query(BLOCKED)))
            conn.commit() if commits else conn.rollback()
            until(lambda: jobs_db.left() == 0)
    assert jobs_db.effects("k") == [number for number in range(3) if number != cancelled or not commits]


@pytest.mark.slow
def test_each_job_is_cancelled_or_run_when_both_happen_at_once(jobs_db: JobDatabase) -> None:
    durable, count = jobs_db.inbox(concurrency=4), sized(150, 2000)

    def add_and_cancel(seed: int) -> set[int]:
        chance, cancelled = random.Random(seed), set()
        with psycopg.connect(jobs_db.dsn, autocommit=True) as conn:
            for first in range(seed * count, (seed + 1) * count, 5):
                times = [chance.choice([None, after(0.01)]) for _ in range(5)]
                jobs = [work(n, key=f"k{n % 3}", run_at=at) for n, at in enumerate(times, first)]
                durable.put_many(conn, jobs, allow_autocommit=True)
                for job in chance.sample(jobs, 3):
                    conn.execute("SELECT pg_sleep(%s)", (chance.random() / 100,))
                    with conn.transaction(force_rollback=(rolls_back := chance.random() < 0.2)):
                        if durable.cancel(conn, job.id) and not rolls_back:
                            cancelled.add(job.data["n"])
        return cancelled

    with running_workers(durable, 2), ThreadPoolExecutor(3) as threads:
        cancelled = set().union(*threads.map(add_and_cancel, range(3)))
        until(lambda: jobs_db.left() == 0)
    assert cancelled
    assert sorted([*jobs_db.effects(), *cancelled]) == list(range(3 * count))


def generate_jobs(chance: random.Random) -> list[Job]:
    """Jobs that succeed, fail a few times, are rejected, or cancel a job with their key."""
    keys = {uuid4(): chance.choice("abc") for _ in range(25)}
    jobs = []
    for number, (job_id, key) in enumerate(keys.items()):
        target = chance.choice([one for one in keys if keys[one] == key and one != job_id] or [uuid4()])
        data = {"n": number, "failures": chance.choice([0, 0, 0, 1, 5]), "rejects": chance.random() < 0.1}
        data["cancels"] = str(target) if chance.random() < 0.3 else None
        run_at = chance.choice([None, None, after(-60), after(chance.randrange(600, 3000)), after(9000)])
        jobs.append(Job("Work", data, key, job_id, chance.randrange(3), run_at))
    return jobs


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(sized(8, 100)))
def test_a_test_and_a_worker_run_the_same_jobs_in_the_same_order(jobs_db: JobDatabase, seed: int) -> None:
    jobs, calls = generate_jobs(random.Random(seed)), defaultdict(list)
    durable = new_inbox(jobs_db.dsn, concurrency=3, retention=timedelta(days=seed % 2))
    ids = {str(job.id): job.id for job in jobs}

    @durable.handler("Work", max_attempts=3)
    def handle(conn, event):
        target = ids.get(event.data["cancels"])
        calls[event.key].append((event.data["n"], event.attempt, target and durable.cancel(conn, target)))
        if event.data["rejects"]:
            raise Reject("no")
        assert event.attempt > event.data["failures"]

    with testing.connection(jobs_db.dsn) as conn:
        durable.put_many(conn, jobs)
        while durable.test(conn=conn, now=after(3600)).failed:
            pass
    in_test = dict(calls)
    calls.clear()

    put(jobs_db, *jobs)
    pass_an_hour(jobs_db)
    with running_workers(durable, 2):
        unfinished = "SELECT FROM inbox_job WHERE ended_at IS NULL AND due_at < now() + interval '1 minute'"
        until(lambda: not jobs_db.query(unfinished))
    assert calls == in_test != {}


def test_a_test_with_a_time_runs_the_given_jobs_that_are_due_then(jobs_db: JobDatabase) -> None:
    jobs = [work(3, run_at=after(9000)), work(2, run_at=after(60)), work(1)]
    with testing.connection(jobs_db.dsn) as conn:
        jobs_db.inbox().test(jobs, conn, now=after(3600))
        assert conn.execute("SELECT n FROM effect ORDER BY place").fetchall() == [(1,), (2,)]
        with pytest.raises(UsageError, match="no time zone"):
            jobs_db.inbox().test(conn=conn, now=datetime(2030, 1, 1))


def test_a_worker_does_not_start_without_the_trigger(jobs_db: JobDatabase) -> None:
    jobs_db.run("DROP TRIGGER place_job ON inbox_job")
    with pytest.raises(InboxUnusable, match="inbox init --durable"):
        jobs_db.inbox().work()


def test_arguments_of_the_wrong_type_are_named(jobs_db: JobDatabase) -> None:
    with testing.connection(jobs_db.dsn) as conn:
        with pytest.raises(UsageError, match="run_at is a timedelta"):
            jobs_db.inbox().put(conn, "Work", run_at=timedelta(minutes=30))
        with pytest.raises(UsageError, match="pass the connection by name"):
            jobs_db.inbox().test(conn)


def test_a_chain_of_jobs_is_traced_without_a_definition(
    jobs_db: JobDatabase, on_app: ApplicationCommands, tmp_path: Path
) -> None:
    durable, first, second = new_inbox(jobs_db.dsn, retention=timedelta(days=1)), work(1), uuid4()
    durable.handler("Work")(lambda conn, event: durable.put(conn, "Remind", id=second, run_at=after(3600)))
    put(jobs_db, first, work(2, run_at=after(3600)))
    with running_workers(durable):
        until(lambda: jobs_db.states() == {"done": 1, "later": 2})

    on_app.monkeypatch.chdir(tmp_path)
    trace = "trace --inbox billing:app --correlation"
    found = on_app.document(durable, f"{trace} {first.id}")
    assert [(step["id"], step["depth"]) for step in found["chain"]] == [(str(first.id), 0), (str(second), 1)]
    assert [job["state"] for job in found["jobs"]] == ["done", "later"]

    assert "only a part" not in on_app(durable, f"{trace} {first.id}")
    assert f"whose correlation id is {first.id}" in on_app(durable, f"{trace} {second}")
    assert "not found" in on_app(durable, f"{trace} {uuid4()}", 1)
    assert "no such file" in on_app(durable, f"-f outbox.yaml {trace} {first.id}", 2)

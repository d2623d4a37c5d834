"""Jobs that an earlier release has queued, before or after the upgrade, keep their order and their times."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from fixtures.consumer import Bench
from outbox_consumers import inbox_script
from support.durable_workers import JobDatabase, new_inbox, running_workers, write_effect
from support.waiting import until

OLD_PROGRAM = """
import os, sys, threading, time
from datetime import UTC, datetime, timedelta
import psycopg
from outbox_consumers import DurableInbox, inbox_script

dsn, topic, number = os.environ["BENCH_DSN"], os.environ["BENCH_TOPIC"], int(sys.argv[1])
kafka = {"bootstrap.servers": os.environ["BENCH_KAFKA"], "group.id": topic}
durable = DurableInbox("billing", dsn=dsn, kafka=kafka, topics=[topic])
durable.handler("Placed")(print)
with psycopg.connect(dsn, autocommit=True) as conn:
    conn.execute(inbox_script())
    with conn.transaction():
        due = datetime.now(UTC) + timedelta(minutes=50 - number)
        durable.put(conn, "Placed", {"n": 100 - number}, key="k", run_at=due)
        durable.put(conn, "Placed", {"n": number}, key="k")

    def stop_when_received():
        while conn.execute("SELECT FROM inbox_job").rowcount < (number // 2 + 1) * 3:
            time.sleep(0.1)
        durable.stop()

    threading.Thread(target=stop_when_received, daemon=True).start()
    durable.receive()
"""


@pytest.mark.parametrize("is_sorted", [False, True])
def test_timers_and_jobs_from_kafka_and_put_end_up_in_one_queue(
    bench: Bench, previous_packages: list[Path], tmp_path: Path, is_sorted: bool
) -> None:
    def queue_with_old_release(number: int) -> None:
        """Add a timer and job `number`, and receive the next number from Kafka."""
        bench.send({"n": number + 1}, key="k")
        bench.flush()
        environ = os.environ | bench.environ | {"PYTHONPATH": os.pathsep.join(map(str, previous_packages))}
        subprocess.run([sys.executable, "-c", OLD_PROGRAM, str(number)], env=environ, check=True)

    bench.run("DROP TABLE inbox_job, inbox_group, inbox_position")
    queue_with_old_release(0)
    if is_sorted:  # as by a worker: the timer is the head of one queue, and the other queue's head is running
        bench.run("UPDATE inbox_job SET state = (ARRAY['later', 'waiting', 'leased'])[position]")
        bench.run("UPDATE inbox_job SET taken = 1, worker = 1 WHERE state = 'leased'")

    times = bench.query("SELECT position, due_at FROM inbox_job ORDER BY 1")
    bench.run(inbox_script())
    assert bench.query("SELECT position, due_at FROM inbox_job ORDER BY 1") == times
    assert bench.query("SELECT prosrc ~ 'FOR UPDATE' FROM pg_proc WHERE proname = 'inbox_finish_job'") == [
        (True,)
    ]
    queue_with_old_release(2)

    jobs_db, durable = JobDatabase(bench.dsn, tmp_path), new_inbox(bench.dsn, concurrency=4)
    durable.handler("Placed")(write_effect)
    with running_workers(durable):
        until(lambda: jobs_db.left() == 2)
        assert jobs_db.effects() == [0, 1, 2, 3]
        bench.run("UPDATE inbox_job SET due_at = due_at - interval '1 hour'")
        until(lambda: jobs_db.left() == 0)
    assert jobs_db.effects() == [0, 1, 2, 3, 98, 100]

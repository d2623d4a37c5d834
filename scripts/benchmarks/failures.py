"""How fast failed events are stored and worked off, beside a plain transaction with two INSERTs for each."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from uuid_utils.compat import uuid7

from benchmarks import bursts, consumers, load
from benchmarks.consumer_program import DATABASE, DSN, EFFECT, NAME, RECORD_ID, kafka, text
from benchmarks.figures import OURS, Figure, Goal, Work
from benchmarks.product import OUTBOXCTL, WORKING_TREE
from benchmarks.rounds import Bench, Measured
from benchmarks.servers import Servers, value
from outbox_consumers import Consumer, DeadLetterLimit, Event, Policies, Reject, RetryStrategy

PARKING, REJECTING, WORKING_OFF = (
    Work(f"failed events: {step}", "events/s")
    for step in ("parking", "making dead letters", "working them off")
)
PLAIN = "a plain transaction each"
GOALS = consumers.also_distant(
    *(Goal(work, PLAIN, at_least=0.5) for work in (PARKING, REJECTING, WORKING_OFF))
)
EVENTS = 1000


def measure(bench: Bench) -> list[Figure]:
    events = bench.events(EVENTS)

    def measure_through(through: Servers, named: Callable[[Work], Work]) -> list[Figure]:
        with ExitStack() as stack:
            running = bursts.start(stack, bench.servers, through, WORKING_TREE, (__name__,))
            trials = {
                OURS: lambda: {
                    named(work): rate for work, rate in _ours(bench.servers, running, events).items()
                },
                PLAIN: lambda: dict.fromkeys(
                    map(named, (PARKING, REJECTING, WORKING_OFF)), _plain(through, events)
                ),
            }
            return bench.alternate(trials, 3)

    return bursts.at_both_distances(bench, measure_through)


def _ours(servers: Servers, running: bursts.RunningProgram, events: int) -> Measured:
    def rate(prepare: Callable[[], object], table: str) -> float:
        began = running.after_freeze(prepare)
        running.wait_for_rows(consumers.ROWS.replace("effect", table), events)
        last_commit = value(running.conn, bursts.LAST_COMMIT.replace("effect", table))
        return events / (float(last_commit) - began)

    running.conn.execute("TRUNCATE effect")
    retry = partial(WORKING_TREE.run, servers, OUTBOXCTL, "dead-letters", "retry", f"--dsn={DSN}")
    rejecting = rate(partial(running.send, events, {"Rejected": 1}), "inbox_dead_letter")
    working_off = rate(retry, "effect")

    parking = rate(partial(running.send, events, {"Failing": 1}), "inbox_job")
    running.conn.execute("DELETE FROM inbox_job")
    return {PARKING: parking, REJECTING: rejecting, WORKING_OFF: working_off}


def _plain(through: Servers, events: int) -> float:
    with through.connect(DATABASE) as conn:
        began = time.perf_counter()
        for _ in range(events):
            with conn.transaction():
                conn.execute(RECORD_ID, (uuid7(),))
                conn.execute(EFFECT, ("order", json.dumps(load.PAYLOAD)))
        return events / (time.perf_counter() - began)


def main(topic: str) -> None:
    """Consume until the process is killed. A rejected event succeeds when it is retried."""
    policies = Policies(dead_letter_limit=DeadLetterLimit(10**9, 1.0))
    retry = RetryStrategy(wait=3600, max_wait=3600)
    app = Consumer(NAME, kafka=kafka(), dsn=DSN, topics=[topic], policies=policies, retry=retry)
    rejected = set[object]()

    @app.handler("OrderPlaced")
    def placed(conn: Any, event: Event) -> None:
        conn.execute(EFFECT, (event.key, text(event.payload)))

    @app.handler("Rejected")
    def rejected_once(conn: Any, event: Event) -> None:
        if event.id not in rejected:
            rejected.add(event.id)
            raise Reject("not yet")
        placed(conn, event)

    @app.handler("Failing", on_failure="park")
    def failing(conn: Any, event: Event) -> None:
        raise KeyError("total")

    app.run()


if __name__ == "__main__":
    main(*sys.argv[1:])

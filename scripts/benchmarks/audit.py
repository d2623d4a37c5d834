"""`outboxctl audit` beside a bare program that reads the same ids and compares them in memory."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from functools import partial

from benchmarks import load
from benchmarks.figures import Figure, Goal, Work
from benchmarks.product import WORKING_TREE, Code, Pipeline, ProgramFailed, defined
from benchmarks.rounds import Bench, Measured
from benchmarks.servers import wait_until

BARE = "bare comparison"
SPEED = Work("audit", "ids/s")
GOALS = (Goal(SPEED, BARE),)


def measure(bench: Bench) -> list[Figure]:
    """Audit what the connector has delivered. An event has two ids, and the program's start counts."""
    events = bench.events(200_000)
    with defined(bench.servers) as pipeline:
        with pipeline.capturing(*pipeline.apply()):
            load.write_backlog(pipeline.conn, events)
            wait_until(lambda: pipeline.records() >= events, "the backlog is not delivered", every=0.2)
        pipeline.conn.execute("VACUUM ANALYZE outbox")
        audits = {code.name: partial(_audit, pipeline, code) for code in bench.codes}
        audits[BARE] = partial(WORKING_TREE.run, bench.servers, "benchmarks.bare_audit", pipeline.name)
        return bench.alternate({name: partial(_timed, one, events) for name, one in audits.items()}, 3)


def _audit(pipeline: Pipeline, code: Code) -> str:
    return pipeline.outboxctl("--json", "audit", code=code)


def _timed(audit: Callable[[], str], events: int) -> Measured:
    began = time.perf_counter()
    found = json.loads(audit())
    if not found["written"] == found["delivered"] == events:
        raise ProgramFailed(f"the audit of {events} events found {found}")
    return {SPEED: 2 * events / (time.perf_counter() - began)}

"""What Connect's exactly-once source support costs: two equal stacks, one of them with it."""

from __future__ import annotations

import time
from contextlib import ExitStack
from dataclasses import replace
from functools import partial

from benchmarks import load
from benchmarks.figures import Figure, Goal, Work, percentile
from benchmarks.product import Pipeline, defined
from benchmarks.rounds import Bench, Measured
from benchmarks.servers import frozen, started, wait_until

OFF, ON = "at least once", "exactly once"
BACKLOG = Work("exactly-once: a backlog", "events/s")
P50, P99 = Work("exactly-once: latency, p50", "ms"), Work("exactly-once: latency, p99", "ms")
GOALS = tuple(Goal(work, OFF, variant=ON) for work in (BACKLOG, P50, P99))


def measure(bench: Bench) -> list[Figure]:
    """Watch the JVMs of the second stack, which are the last to get warm."""
    with ExitStack() as stack:
        second = stack.enter_context(started(f"{bench.servers.name}-exactly-once", ["--exactly-once"]))
        trials = {}
        for variant, servers in ((OFF, bench.servers), (ON, second)):
            pipeline = stack.enter_context(defined(servers))
            trials[variant] = partial(_turn, bench, pipeline, pipeline.apply())
        return replace(bench, servers=second).alternate(trials, 3)


def _turn(bench: Bench, pipeline: Pipeline, connectors: list[str]) -> Measured:
    events = bench.events(60_000)
    with pipeline.capturing(*connectors):
        taken = load.latencies(pipeline, 3 * bench.scale)
        goal = pipeline.records() + events  # markers count too, but are under one per cent of a backlog
        with frozen(pipeline.walsenders()):
            load.write_backlog(pipeline.conn, events)
        began = time.perf_counter()
        wait_until(lambda: pipeline.records() >= goal, "the backlog is not delivered")
        rate = events / (time.perf_counter() - began)
        load.catch_up(pipeline)
    return {BACKLOG: rate, P50: percentile(taken, 50), P99: percentile(taken, 99)}

"""What Connect's exactly-once source support costs: two equal stacks, one with it, in alternating rounds."""

from __future__ import annotations

import time
from contextlib import ExitStack

from benchmarks import cpu_quota, latency
from benchmarks.figures import Figure, percentile
from benchmarks.rounds import Log, rotated
from benchmarks.servers import Servers, started
from benchmarks.temporary_pipeline import PARTITIONS, TemporaryPipeline, applied

OFF, ON = "at least once", "exactly once"
OPTIONS = {OFF: "--no-exactly-once", ON: "--exactly-once"}
P50, P99 = "exactly-once: commit to consumer, p50", "exactly-once: commit to consumer, p99"
BACKLOG = "exactly-once: delivery of a backlog"


def measure(name: str, rounds: int, seconds: float, events: int, log: Log) -> list[Figure]:
    """Measure latency and backlog of both variants. Round 0 warms the JVMs up and is not counted."""
    found: dict[str, list[dict[str, float]]] = {OFF: [], ON: []}
    with ExitStack() as running:
        sites = {}
        for variant, option in OPTIONS.items():
            servers = running.enter_context(started(f"{name}{option[1:]}", (option,), ()))
            sites[variant] = servers, running.enter_context(applied(servers, 1, {}))
        for number in range(rounds + 1):
            for variant in rotated(tuple(OPTIONS), number):
                log(f"exactly-once, round {number} of {rounds}: {variant}")
                found[variant].append(_round(*sites[variant], seconds, events))
    return [
        Figure(
            work,
            variant,
            tuple(one[work] for one in found[variant][1:]),
            unit,
            work == BACKLOG,
            reference=variant == OFF,
        )
        for work, unit in ((P50, "ms"), (P99, "ms"), (BACKLOG, "events/s"))
        for variant in OPTIONS
    ]


def _round(servers: Servers, pipeline: TemporaryPipeline, seconds: float, events: int) -> dict[str, float]:
    with latency.Listener(servers.bootstrap, pipeline.topic, PARTITIONS) as listener:
        delays = list(
            latency.milliseconds_by_event(pipeline.conn, listener, seconds, pipeline.topic).values()
        )
    pipeline.written = pipeline.end()  # commit markers take up offsets too, under one per cent of a backlog
    with cpu_quota.frozen(pipeline.walsenders()):
        pipeline.write(events)
    began = time.perf_counter()
    pipeline.await_delivery()
    rate = events / (time.perf_counter() - began)
    return {P50: percentile(delays, 50), P99: percentile(delays, 99), BACKLOG: rate}

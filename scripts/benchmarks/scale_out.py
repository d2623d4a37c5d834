"""How the delivery of a backlog scales with shards, each on a Connect worker of its own.

One machine emulates several: every worker is held to the same share of a core, so small that four workers,
the broker and the walsenders fit on two cores. The JVMs run without their optimizing compiler: it would use
much of that share, most in whichever variant runs first. So compare the ratios, not the rates.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from benchmarks import cpu_quota
from benchmarks.connectors import wait_until
from benchmarks.figures import Figure, Goal
from benchmarks.rounds import Log
from benchmarks.servers import Servers, started
from benchmarks.temporary_pipeline import TemporaryPipeline, applied
from local_stack import services
from local_stack.cluster import WORKERS
from local_stack.instance import Instance, load
from local_stack.layout import Layout

SHARE = 0.3
WARM_UP_EVENTS = 10_000  # for each shard
LIMITED = f"scale-out: workers with {SHARE:g} cores each"
UNLIMITED = "backlog, one worker without a limit"
JAVA_CPU = "scale-out: CPU an event, workers + broker"
SENDER_CPU = "scale-out: CPU an event, walsenders"
VARIANTS = {1: "1 shard", 2: "2 shards", 4: "4 shards"}
SETTINGS = ("wal_sender_timeout=0", "synchronous_commit=off", "autovacuum=off", "max_wal_size=4GB")
GOALS = (
    Goal(LIMITED, VARIANTS[2], at_least=1.9),
    Goal(LIMITED, VARIANTS[4], at_least=3.6),
    # Only the walsenders may need more: each decodes every row. Equal runs differ by a few per cent.
    Goal(JAVA_CPU, VARIANTS[2], at_most=1.05),
    Goal(JAVA_CPU, VARIANTS[4], at_most=1.05),
)


@dataclass(frozen=True, slots=True)
class Delivery:
    """The delivery of one backlog: events per second, and microseconds of CPU an event."""

    rate: float
    workers: float
    broker: float
    walsenders: float


def measure(name: str, events: int, log: Log) -> list[Figure]:
    """Deliver a backlog of `events` for each shard, with 4, 2 and 1 shards, on a stack with four workers."""
    limited, name = {}, f"{name}-workers"
    with started(name, ("--workers", "4"), SETTINGS, java_flags="-XX:TieredStopAtLevel=1") as servers:
        for shards in (4, 2, 1):
            with applied(servers, shards, {}) as pipeline:
                pipeline.write(WARM_UP_EVENTS * shards)
                pipeline.await_delivery()
                limited[shards] = _deliver(load(Layout(), name), pipeline, events * shards)
                log(f"scale-out, {VARIANTS[shards]}: {limited[shards].rate:,.0f} events/s")
    return [
        *_figures(LIMITED, "events/s", {shards: one.rate for shards, one in limited.items()}),
        *_figures(JAVA_CPU, "us", {shards: one.workers + one.broker for shards, one in limited.items()}),
        *_figures(SENDER_CPU, "us", {shards: one.walsenders for shards, one in limited.items()}),
    ]


def measure_unlimited(servers: Servers, events: int, log: Log) -> list[Figure]:
    """Deliver a backlog twice with two shards and twice with one. The first time is a warm-up."""
    rates = {}
    for shards in (2, 1):
        log(f"backlog without a limit: {VARIANTS[shards]}")
        with applied(servers, shards, {}) as pipeline:
            for _ in range(2):
                with cpu_quota.frozen(pipeline.walsenders()):
                    pipeline.write(events)
                began = time.perf_counter()
                pipeline.await_delivery()
                rates[shards] = events / (time.perf_counter() - began)
    return list(_figures(UNLIMITED, "events/s", rates))


def _figures(work: str, unit: str, values: Mapping[int, float]) -> Iterator[Figure]:
    for shards, value in sorted(values.items()):
        yield Figure(work, VARIANTS[shards], (value,), unit, unit == "events/s", reference=shards == 1)


def _deliver(instance: Instance, pipeline: TemporaryPipeline, events: int) -> Delivery:
    """Write a backlog while the walsenders are stopped, so that all tasks begin at the same moment."""
    shards = pipeline.definition.postgres.shards
    wait_until(lambda: len(pipeline.worker_ports()) == shards, "two shards share a worker", every=0.5)
    ports, walsenders = pipeline.worker_ports(), pipeline.walsenders()
    workers = [_pid(instance, name) for name in WORKERS if instance.ports[name] in ports]
    groups = (workers, [_pid(instance, "kafka")], walsenders)
    with cpu_quota.frozen(walsenders):
        pipeline.write(events)
        began, before = time.perf_counter(), [cpu_quota.cpu_seconds(pids) for pids in groups]
    with cpu_quota.limited(workers, SHARE):
        pipeline.await_delivery()
        seconds = time.perf_counter() - began
        used = [cpu_quota.cpu_seconds(pids) - start for pids, start in zip(groups, before, strict=True)]
    return Delivery(events / seconds, *(cpu / events * 1e6 for cpu in used))


def _pid(instance: Instance, service: str) -> int:
    process = services.running(instance, service)
    assert process is not None
    return process.pid

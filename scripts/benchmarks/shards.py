"""How the delivery of a backlog scales with shards, each on a Connect worker of its own.

One machine emulates several: every worker is held to the same share of a core, so small that four workers,
the broker and the walsenders fit on two cores. The JVMs run without their optimizing compiler, which would
use much of that share. So compare the ratios, not the rates.
"""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

from benchmarks import load
from benchmarks.figures import Figure, Goal, Work
from benchmarks.product import Pipeline, defined
from benchmarks.rounds import Bench, Measured
from benchmarks.servers import cpu_seconds, frozen, send, wait_until
from local_stack.cluster import WORKERS

SHARE, PERIOD_SECONDS = 0.3, 0.025
VARIANTS = {1: "1 shard", 2: "2 shards", 4: "4 shards"}
BACKLOG = Work(f"shards: a backlog, {SHARE:g} cores for each worker", "events/s")
JAVA = Work("shards: CPU an event, workers and broker", "µs")
DECODING = Work("shards: CPU an event, walsenders", "µs")
GOALS = (
    *(Goal(BACKLOG, VARIANTS[1], at_least=aim, variant=VARIANTS[n]) for n, aim in ((2, 1.9), (4, 3.6))),
    *(Goal(work, VARIANTS[1], variant=VARIANTS[n]) for work in (JAVA, DECODING) for n in (2, 4)),
)


def measure(bench: Bench) -> list[Figure]:
    with ExitStack() as stack:
        trials = {}
        for shards, variant in VARIANTS.items():
            pipeline = stack.enter_context(defined(bench.servers, shards=shards))
            trials[variant] = partial(_turn, pipeline, pipeline.apply(), shards * bench.events(15_000))
        return bench.alternate(trials, 3)


def _turn(pipeline: Pipeline, connectors: list[str], events: int) -> Measured:
    """Write while the walsenders are frozen, so that all tasks begin at the same moment."""
    servers = pipeline.servers

    def busy() -> list[str]:
        tasks = (task for name in connectors for task in pipeline.rest("GET", f"/{name}/status")["tasks"])
        ports = {int(task["worker_id"].rpartition(":")[2]) for task in tasks if task["state"] == "RUNNING"}
        return [name for name in WORKERS if servers.instance.ports[name] in ports]

    with pipeline.capturing(*connectors):
        wait_until(lambda: len(busy()) == len(connectors), "two shards share a worker", every=0.5)
        load.catch_up(pipeline)
        workers, walsenders, goal = servers.pids(*busy()), pipeline.walsenders(), pipeline.records() + events
        groups = {JAVA: workers + servers.pids("kafka"), DECODING: walsenders}
        with frozen(walsenders):
            load.write_backlog(pipeline.conn, events)
            began, used = time.perf_counter(), {work: cpu_seconds(pids) for work, pids in groups.items()}
        with _limited(workers):
            wait_until(lambda: pipeline.records() >= goal, "the backlog is not delivered")
            rate = events / (time.perf_counter() - began)
            costs = {work: (cpu_seconds(pids) - used[work]) / events * 1e6 for work, pids in groups.items()}
    return {BACKLOG: rate, **costs}


@contextmanager
def _limited(pids: Collection[int]) -> Iterator[None]:
    """Hold each process to SHARE of a core by stopping and continuing it, which needs no root."""
    ended, began = threading.Event(), time.monotonic()
    before = {pid: cpu_seconds([pid]) for pid in pids}

    def enforce() -> None:
        stopped: set[int] = set()
        while not ended.wait(PERIOD_SECONDS):
            allowed = SHARE * (time.monotonic() - began)
            over = {pid for pid in pids if cpu_seconds([pid]) - before[pid] > allowed}
            send(over - stopped, signal.SIGSTOP)
            send(stopped - over, signal.SIGCONT)
            stopped = over

    thread = threading.Thread(target=enforce, name="CPU quota")
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
        send(pids, signal.SIGCONT)

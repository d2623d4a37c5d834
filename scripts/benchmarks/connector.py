"""Our connector's configuration beside Debezium's defaults and one tuned by hand, on the same outbox."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping
from functools import partial

from benchmarks import connector_configs, load
from benchmarks.figures import NO_SLOWER, Figure, Goal, Work, percentile
from benchmarks.product import Pipeline, defined
from benchmarks.rounds import Bench, Measured
from benchmarks.servers import cpu_seconds, wait_until

DEFAULTS, TUNED = "Debezium's defaults", "tuned by hand"
EVENTS = 60_000  # of a backlog
BACKLOG = Work("connector: a backlog", "events/s")
P50, P99 = Work("connector: latency, p50", "ms"), Work("connector: latency, p99", "ms")
IDLE = Work("connector: idle", "cores")
GOALS = (
    Goal(P50, TUNED, at_most=1 + NO_SLOWER),
    Goal(P99, TUNED, at_most=1 + NO_SLOWER),
    Goal(P99, DEFAULTS, at_most=0.1),
    Goal(BACKLOG, TUNED, at_least=1 - NO_SLOWER),
    Goal(IDLE, TUNED, at_most=1.15),
)


def measure(bench: Bench) -> list[Figure]:
    """Give each variant a slot of its own. Only one connector runs at a time."""
    events = bench.events(EVENTS)
    with defined(bench.servers) as pipeline:
        pipeline.apply()
        configs = {
            code.name: json.loads(pipeline.outboxctl("render", code=code))["config"] for code in bench.codes
        }
        login = {key: one for key, one in configs[pipeline.code.name].items() if key.startswith("database.")}
        configs[TUNED] = connector_configs.tuned(pipeline.name, login)
        names = {variant: _create(pipeline, n, one) for n, (variant, one) in enumerate(configs.items())}
        backlogs = {variant: partial(_backlog, pipeline, name, events) for variant, name in names.items()}
        figures = bench.alternate(backlogs, 4, before=partial(load.write_backlog, pipeline.conn, events))
        names[DEFAULTS] = _create(pipeline, len(names), connector_configs.defaults(pipeline.name, login))
        trials = {variant: partial(_latency, pipeline, name, bench.scale) for variant, name in names.items()}
        return figures + bench.alternate(trials, 3)


def _create(pipeline: Pipeline, number: int, config: Mapping[str, str]) -> str:
    name = f"variant{number}_{pipeline.name}"
    pipeline.conn.execute("SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", (name,))
    publication = pipeline.conn.execute("SELECT pubname FROM pg_publication").fetchall()[0][0]
    own = {"name": name, "slot.name": name, "publication.name": publication}
    pipeline.rest("POST", "", {"name": name, "config": {**config, **own}, "initial_state": "STOPPED"})
    return name


def _backlog(pipeline: Pipeline, connector: str, events: int) -> Measured:
    """Measure from the first record to the last, by end offsets: a consumer would compete for the cores."""
    before = pipeline.records()
    with pipeline.capturing(connector):
        wait_until(lambda: pipeline.records() > before, "the connector delivers nothing", every=0.02)
        began, first = time.perf_counter(), pipeline.records() - before
        wait_until(lambda: pipeline.records() >= before + events, "the backlog is not delivered", every=0.03)
        return {BACKLOG: max(events - first, 1) / (time.perf_counter() - began)}


def _latency(pipeline: Pipeline, connector: str, scale: float) -> Measured:
    with pipeline.capturing(connector):
        taken = load.latencies(pipeline, 2.5 * scale)
        worker = pipeline.servers.pids("connect")
        began, used = time.perf_counter(), cpu_seconds(worker)
        time.sleep(scale)
        idle = (cpu_seconds(worker) - used) / (time.perf_counter() - began)
    return {P50: percentile(taken, 50), P99: percentile(taken, 99), IDLE: idle}

"""Latency at 200 events/s with four shards and with the settings for low latency, and where the time goes."""

from __future__ import annotations

from collections.abc import Mapping

from benchmarks import latency
from benchmarks.figures import Figure, Goal, percentile
from benchmarks.rounds import Log
from benchmarks.servers import Servers
from benchmarks.temporary_pipeline import PARTITIONS, TemporaryPipeline, applied

ONE, FOUR, TIGHT = "1 shard", "4 shards", "linger 0, poll 2 ms"
VARIANTS: Mapping[str, tuple[int, Mapping[str, int]]] = {
    "linger 0": (1, {"producer.override.linger.ms": 0}),
    ONE: (1, {}),
    FOUR: (4, {}),
    TIGHT: (1, {"producer.override.linger.ms": 0, "poll.interval.ms": 2}),
}
P99, P50 = "tuning: commit to consumer, p99", "tuning: commit to consumer, p50"
READ, REST = "tuning: until Debezium reads, p50", "tuning: queue, linger, fetch, p50"
GOALS = (Goal(P99, FOUR, at_most=1.3), Goal(P99, TIGHT, at_most=26, absolute=True))
WARM_UP_EVENTS = 20_000


def measure(servers: Servers, rounds: int, seconds: float, log: Log) -> list[Figure]:
    """Run the variants one after the other, each as a pipeline of its own."""
    found = {}
    for variant, (shards, config) in VARIANTS.items():
        log(f"tuning: {variant}")
        with applied(servers, shards, config) as pipeline:
            pipeline.write(WARM_UP_EVENTS)
            pipeline.await_delivery()
            found[variant] = [_round(servers, pipeline, seconds) for _ in range(rounds)]
    return [
        Figure(
            work, variant, tuple(one[work] for one in found[variant]), "ms", False, reference=variant == ONE
        )
        for work in (P99, P50, READ, REST)
        for variant in sorted(VARIANTS)
    ]


def _round(servers: Servers, pipeline: TemporaryPipeline, seconds: float) -> dict[str, float]:
    with latency.Listener(servers.bootstrap, pipeline.topic, PARTITIONS) as listener:
        whole = latency.milliseconds_by_event(pipeline.conn, listener, seconds, pipeline.topic)
    return {
        P99: percentile(list(whole.values()), 99),
        P50: percentile(list(whole.values()), 50),
        READ: percentile([whole[event] - listener.age[event] for event in whole], 50),
        REST: percentile([listener.age[event] for event in whole], 50),
    }

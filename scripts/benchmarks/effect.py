"""Commit to effect: from the application's COMMIT to the consumer's, with default settings.

Both moments are taken by the server, before the COMMIT waits for the disk. The limit is an application that
commits and then produces the record itself, which loses events in a crash, and a consumer without an inbox.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from statistics import fmean

from confluent_kafka import Producer

from benchmarks import consumers, load, relay
from benchmarks.consumer_program import DATABASE
from benchmarks.figures import Figure, Goal, Work, percentile
from benchmarks.product import WORKING_TREE, Pipeline, defined, family
from benchmarks.rounds import Bench, Measured
from benchmarks.servers import Connection, cpu_seconds, value, wait_until

CDC, RELAY, BARE = "by CDC", "by relay", "bare dual write"
RATES = (200, 5000)
SECONDS = (3.0, 1.5)  # at each rate
STAGES = ("commit to broker", "broker to handler", "handler to commit")
USERS = ("publisher", "its sessions", "broker", "consumer")
TIMES = """
SELECT event, appended, handled, date_part('epoch', pg_xact_commit_timestamp(xmin)) FROM timed_effect
"""


def work(rate: int, what: str) -> Work:
    """Name a percentile, the mean of a stage, or the CPU of one of USERS."""
    return Work(f"commit to effect at {rate:,}/s: {what}", "cores" if what in USERS else "ms")


GOALS = (
    Goal(work(200, "p99"), None, at_most=30, variant=CDC),
    *(Goal(work(rate, "p99"), BARE, variant=variant) for rate in RATES for variant in (CDC, RELAY)),
)


def measure(bench: Bench) -> list[Figure]:
    servers = bench.servers
    consumers.prepare(servers, WORKING_TREE)
    with ExitStack() as stack:
        effects = stack.enter_context(servers.connect(DATABASE))
        captured = stack.enter_context(defined(servers))
        relayed, bare = (stack.enter_context(relay.initialized(servers)) for _ in range(2))
        connectors = captured.apply()
        relaying = stack.enter_context(relayed.relaying())
        producer = Producer({**servers.kafka, "linger.ms": 0, "enable.idempotence": True})

        def dual_write(due: Sequence[float]) -> load.Moments:
            for event in (moments := load.commit(bare.conn, due)):
                load.produce(producer, bare.topic, event, event[-3:])
            producer.poll(0)
            return moments

        def trial(pipeline: Pipeline, publisher: Callable[[], list[int]]) -> Callable[[], Measured]:
            kind = "by-hand" if pipeline is bare else "library"
            program = WORKING_TREE.running(servers, consumers.PROGRAM, kind, "timed", pipeline.topic)
            consumer = partial(family, stack.enter_context(program))
            finders = (publisher, pipeline.backends, partial(servers.pids, "kafka"), consumer)
            send = dual_write if pipeline is bare else partial(load.commit, pipeline.conn)
            return partial(_turn, effects, send, dict(zip(USERS, finders, strict=True)), bench.scale)

        by_cdc = trial(captured, partial(servers.pids, "connect"))

        def capturing() -> Measured:
            with captured.capturing(*connectors):
                return by_cdc()

        trials = {CDC: capturing, RELAY: trial(relayed, partial(family, relaying)), BARE: trial(bare, list)}
        return bench.alternate(trials, 3)


def _turn(
    effects: Connection, send: load.Send, users: Mapping[str, Callable[[], list[int]]], scale: float
) -> Measured:
    found: dict[Work, float] = {}
    for rate, duration in zip(RATES, SECONDS, strict=True):
        _times(effects, send([time.time()] * 50))  # publisher and consumer have caught up
        pids = {user: find() for user, find in users.items()}
        began, used = time.perf_counter(), {user: cpu_seconds(own) for user, own in pids.items()}
        sent = load.paced(send, rate, duration * scale)
        seconds = time.perf_counter() - began
        cores = {user: (cpu_seconds(own) - used[user]) / seconds for user, own in pids.items() if own}
        times = _times(effects, sent)
        whole = [(one[-1] - one[0]) * 1000 for one in times]
        stages = {name: fmean(one[n + 1] - one[n] for one in times) * 1000 for n, name in enumerate(STAGES)}
        values = {"p50": percentile(whole, 50), "p99": percentile(whole, 99), **stages, **cores}
        found |= {work(rate, what): one for what, one in values.items()}
    return found


def _times(effects: Connection, sent: load.Moments) -> list[tuple[float, ...]]:
    """Wait for the effects. Returns when each event was committed, appended, handled and took effect."""
    count = "SELECT count(*) FROM timed_effect WHERE event IN (SELECT unnest(%b::text[]))"
    time.sleep(0.1)  # the question would delay the last events
    wait_until(lambda: value(effects, count, list(sent)) >= len(sent), "effects are missing", every=0.2)
    rows = effects.execute(TIMES).fetchall()
    effects.execute("TRUNCATE timed_effect")
    return [(sent[event], *moments) for event, *moments in rows if event in sent]

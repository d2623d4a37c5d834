"""The longest wait of an event while a new consumer process joins a group, and an old one then leaves it."""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial

from benchmarks import load, waiting_consumer
from benchmarks.consumer_program import DSN, EFFECT, kafka, text
from benchmarks.figures import OURS, Figure, Goal, Work
from benchmarks.product import WORKING_TREE
from benchmarks.rounds import Bench, Measured
from outbox_consumers import Consumer

WAIT = Work("a step of a rolling restart: the longest wait", "s")
KAFKAS_DEFAULT = "Kafka's default heartbeat"
GOALS = (Goal(WAIT, None, at_most=1.2), Goal(WAIT, KAFKAS_DEFAULT))
RATE = 50
JOIN_SECONDS, LEAVE_SECONDS = 8.0, 5.0


def measure(bench: Bench) -> list[Figure]:
    return bench.alternate({name: partial(_trial, bench, name) for name in (OURS, KAFKAS_DEFAULT)}, 3)


def _trial(bench: Bench, variant: str) -> Measured:
    servers, program = bench.servers, (__name__, variant)
    with ExitStack() as stack, ThreadPoolExecutor(1) as thread:
        first = stack.enter_context(waiting_consumer.started(servers, servers, WORKING_TREE, program))
        old = stack.enter_context(WORKING_TREE.running(servers, *program, first.topic))
        time.sleep(JOIN_SECONDS)

        def send(due: Sequence[float]) -> load.Moments:
            return first.send(len(due))

        sending = thread.submit(load.paced, send, RATE, JOIN_SECONDS + LEAVE_SECONDS)
        stack.enter_context(WORKING_TREE.running(servers, *program, first.topic))
        time.sleep(JOIN_SECONDS)
        old.terminate()

        sent = sending.result()
        effects = first.effects()
        return {WAIT: max(effects[event] - moment for event, moment in sent.items())}


def main(variant: str, topic: str) -> None:
    """Consume until the process is stopped. All processes of a topic form one group."""
    settings = {} if variant == OURS else {"heartbeat.interval.ms": 3000}
    app = Consumer(topic, kafka=kafka() | settings, dsn=DSN, topics=[topic])
    app.handler("OrderPlaced")(lambda conn, event: conn.execute(EFFECT, (event.key, text(event.payload))))
    app.run()


if __name__ == "__main__":
    main(*sys.argv[1:])

"""Time running consumers on bursts of events, so that neither a start nor a rebalance is measured."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from subprocess import Popen

from confluent_kafka import Producer
from uuid_utils import uuid7

from benchmarks import consumers, load
from benchmarks.consumer_program import DATABASE
from benchmarks.figures import Figure, Work
from benchmarks.product import WORKING_TREE, Code, ProgramFailed, family
from benchmarks.rounds import Bench, Measured
from benchmarks.servers import TIMEOUT_SECONDS, Connection, Servers, frozen, value, wait_until

BURST_SECONDS = 2.0  # each burst is sized by the rate of the one before
FIRST_BURST = 300
KEYS = 5000
SETTLE_SECONDS = 4.0  # for a group with several members to finish its rebalances
LAST_COMMIT = "SELECT date_part('epoch', max(pg_xact_commit_timestamp(xmin))) FROM effect"

Programs = Mapping[str, tuple[Code, Sequence[str]]]
Types = Mapping[str, float]  # the share of each event type
ONE_TYPE: Types = {"OrderPlaced": 1}


@dataclass(slots=True)
class RunningProgram:
    """A program that consumes a topic of its own into the table `effect`."""

    conn: Connection
    process: Popen[str]
    producer: Producer
    topic: str
    burst: int = FIRST_BURST

    def send(self, events: int, types: Types = ONE_TYPE) -> None:
        for number, event_type in enumerate(random.choices(list(types), list(types.values()), k=events)):
            load.produce(self.producer, self.topic, str(uuid7()), f"order-{number % KEYS}", event_type)
        self.producer.flush(TIMEOUT_SECONDS)

    def wait_for_rows(self, query: str, rows: int) -> None:
        def reached() -> bool:
            if self.process.poll() is not None:
                raise ProgramFailed("the consumer has exited")
            return bool(value(self.conn, query) >= rows)

        wait_until(reached, "events are not handled", every=0.1)

    def after_freeze(self, prepare: Callable[[], object]) -> float:
        """Call `prepare` while the program is stopped. Returns the time at which it continues."""
        with frozen(family(self.process)):
            prepare()
            return time.time()

    def time_burst(self, types: Types = ONE_TYPE) -> float:
        """Return the events a second from the arrival of a backlog to its last effect."""
        self.conn.execute("TRUNCATE effect")
        events = self.burst
        began = self.after_freeze(partial(self.send, events, types))
        self.wait_for_rows(consumers.ROWS, events)

        rate = events / (float(value(self.conn, LAST_COMMIT)) - began)
        self.burst = max(FIRST_BURST, round(rate * BURST_SECONDS))
        return rate


def start(
    stack: ExitStack, servers: Servers, through: Servers, code: Code, program: Sequence[str]
) -> RunningProgram:
    """Run a program on a new topic until `stack` is closed, and wait until it has handled some events."""
    topic = load.new_topic(servers)
    settings = {**servers.kafka, "linger.ms": 20, "queue.buffering.max.messages": 1_000_000}
    conn = stack.enter_context(servers.connect(DATABASE))
    process = stack.enter_context(code.running(through, *program, topic))

    running = RunningProgram(conn, process, Producer(settings), topic)
    running.time_burst()
    return running


def at_both_distances(
    bench: Bench, measure: Callable[[Servers, Callable[[Work], Work]], list[Figure]]
) -> list[Figure]:
    """Call `measure` with the servers as programs are to see them, and a function that names its works."""
    consumers.prepare(bench.servers, WORKING_TREE)
    figures = measure(bench.servers, lambda work: work)

    consumers.prepare(bench.servers, WORKING_TREE)
    with consumers.distant_database(bench.servers) as (through, _):
        return figures + measure(through, consumers.distant)


def compared(bench: Bench, work: Work, programs: Programs, types: Types = ONE_TYPE) -> list[Figure]:
    """Give the programs bursts in turn, on loopback and with a distant database."""

    def measure(through: Servers, named: Callable[[Work], Work]) -> list[Figure]:
        def trial(running: RunningProgram) -> Measured:
            running.burst = bench.events(running.burst)
            return {named(work): running.time_burst(types)}

        with ExitStack() as stack:
            started = {name: start(stack, bench.servers, through, *one) for name, one in programs.items()}
            time.sleep(SETTLE_SECONDS)
            for running in started.values():
                trial(running)
            return bench.alternate({name: partial(trial, one) for name, one in started.items()}, 5)

    return at_both_distances(bench, measure)

"""A consumer that keeps up, with the database 1 ms away: every event arrives alone.

In a backlog, one lookup in the inbox serves a thousand events. Here, each event pays for a lookup.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from statistics import median

from benchmarks import consumers, load, waiting_consumer
from benchmarks.consumers import USUAL
from benchmarks.distance import DatabaseProxy
from benchmarks.figures import Figure, Goal, Work
from benchmarks.product import Code
from benchmarks.rounds import Bench, Measured
from benchmarks.servers import Servers, cpu_seconds

RATE, SECONDS = 50, 2.0
TIME = consumers.distant(Work("consumer that keeps up: send to effect, p50", "ms"))
ROUND_TRIPS = consumers.distant(Work("consumer that keeps up: round trips", "per event"))
SERVER_CPU = consumers.distant(Work("consumer that keeps up: CPU time of PostgreSQL", "µs per event"))
CLIENT_CPU = consumers.distant(Work("consumer that keeps up: CPU time of the consumer", "µs per event"))
GOALS = (
    Goal(TIME, USUAL, at_most=1.1),
    Goal(ROUND_TRIPS, USUAL, at_most=1),
    Goal(SERVER_CPU, USUAL),
    Goal(CLIENT_CPU, USUAL),
)
BACKENDS = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"


def measure(bench: Bench) -> list[Figure]:
    variants = consumers.library_and_loop(bench, "single", USUAL)
    with consumers.distant_database(bench.servers) as (through, proxy):
        trials = {name: partial(_turn, bench, through, proxy, *one) for name, one in variants.items()}
        return bench.alternate(trials, 5)


def _turn(
    bench: Bench, through: Servers, proxy: DatabaseProxy, code: Code, program: Sequence[str]
) -> Measured:
    with waiting_consumer.started(bench.servers, through, code, program) as consumer:
        backends = [pid for (pid,) in consumer.conn.execute(BACKENDS)]

        def totals() -> tuple[float, ...]:
            return (
                consumer.sent,
                proxy.round_trips,
                cpu_seconds(backends),
                cpu_seconds([consumer.process.pid]),
            )

        before = totals()
        sent = load.paced(lambda due: consumer.send(len(due)), RATE, SECONDS * bench.scale)
        committed = consumer.effects()
        changes = (late - early for early, late in zip(before, totals(), strict=True))
        events, round_trips, server_cpu, client_cpu = changes

    return {
        TIME: 1000 * median(committed[event] - moment for event, moment in sent.items()),
        ROUND_TRIPS: round_trips / events,
        SERVER_CPU: 1e6 * server_cpu / events,
        CLIENT_CPU: 1e6 * client_cpu / events,
    }

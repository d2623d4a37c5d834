"""How fast batch handlers are on a topic with two types, beside a loop that writes both in one statement."""

from __future__ import annotations

import sys
from typing import Any

from benchmarks import bursts, consumers
from benchmarks.consumer_program import BATCH_WRITES, DSN, NAME, kafka
from benchmarks.figures import OURS, Figure, Goal, Work
from benchmarks.product import WORKING_TREE
from benchmarks.rounds import Bench
from outbox_consumers import Consumer, Event

WORK = Work("consumer: batches of two types", "events/s")
TYPES = {"OrderPlaced": 0.7, "OrderPaid": 0.3}
TWO_HANDLERS = "ours, a handler for each type"
GOALS = consumers.also_distant(
    *(Goal(WORK, consumers.WITH_INBOX, at_least=0.67, variant=variant) for variant in (OURS, TWO_HANDLERS))
)


def measure(bench: Bench) -> list[Figure]:
    programs = {
        OURS: (WORKING_TREE, (__name__, OURS)),
        TWO_HANDLERS: (WORKING_TREE, (__name__, TWO_HANDLERS)),
        consumers.WITH_INBOX: (WORKING_TREE, (consumers.PROGRAM, "by-hand", "bulk-with-inbox")),
    }
    return bursts.compared(bench, WORK, programs, TYPES)


def main(variant: str, topic: str) -> None:
    """Consume until the process is killed."""
    app = Consumer(NAME, kafka=kafka(), dsn=DSN, topics=[topic], concurrency=1 if variant == OURS else 16)

    def write(conn: Any, events: list[Event]) -> None:
        BATCH_WRITES["bulk"](conn, [event.message for event in events])

    for handled in [list(TYPES)] if variant == OURS else TYPES:
        app.batch_handler(handled)(write)
    app.run()


if __name__ == "__main__":
    main(*sys.argv[1:])

"""How fast a consumer writes a row for each record, beside loops that are written by hand."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping, Sequence
from functools import partial

from benchmarks import load
from benchmarks.consumer_program import DATABASE, DSN
from benchmarks.figures import Figure, Goal, Work
from benchmarks.product import OUTBOXCTL, WORKING_TREE, Code
from benchmarks.rounds import Bench, Measured
from benchmarks.servers import Servers, value, wait_until
from outbox_consumers import durable
from outbox_consumers.inbox import schema

PROGRAM = "benchmarks.consumer_program"
TURN_SECONDS = 2.5  # at most, because the rate depends on the disk
PLAIN = "the same loop without an inbox"
USUAL = "a transaction for each event"  # which records its id, too
BULK = Work("consumer: an INSERT for each batch", "events/s")
SINGLE = Work("consumer: an INSERT for each event", "events/s")
GOALS = (Goal(BULK, PLAIN, at_least=0.7), Goal(SINGLE, USUAL, at_least=1.2))
TABLES = """
DROP SCHEMA public CASCADE;
CREATE SCHEMA public;
CREATE TABLE effect (key text NOT NULL, payload text NOT NULL);
CREATE TABLE timed_effect (event text, appended float8, handled float8);
CREATE TABLE by_hand (consumer text, event_id uuid, PRIMARY KEY (consumer, event_id))
"""
# From the first commit to the last, without the rows of the first: it leaves out the consumer's start.
RATE = """
WITH commits AS (SELECT date_part('epoch', pg_xact_commit_timestamp(xmin)) AS at FROM effect)
SELECT coalesce(count(*) / (max(at) - min(first)), 1)
FROM commits, (SELECT min(at) AS first FROM commits) AS start WHERE at > first
"""


def measure(bench: Bench) -> list[Figure]:
    in_bulk = beside_a_loop(bench, BULK, "bulk", 80_000, PLAIN)
    return in_bulk + beside_a_loop(bench, SINGLE, "single", 6000, USUAL)


def beside_a_loop(bench: Bench, work: Work, style: str, events: int, loop: str) -> list[Figure]:
    """Compare the library of each revision with the hand-written loop of the same style."""
    events = bench.events(events)
    variants = {code.name: (code, (PROGRAM, "library", style)) for code in bench.codes}
    variants[loop] = WORKING_TREE, (PROGRAM, "by-hand", style)
    return compared(bench, work, variants, load.filled_topic(bench.servers, events), events)


def compared(
    bench: Bench, work: Work, variants: Mapping[str, tuple[Code, Sequence[str]]], topic: str, events: int
) -> list[Figure]:
    """Let programs consume the same topic into the table `effect`, each time in a new group."""

    def consume(code: Code, program: Sequence[str]) -> Measured:
        prepare(bench.servers, code)
        with bench.servers.connect(DATABASE) as conn, code.running(bench.servers, *program, topic) as process:

            def reached(rows: int, deadline: float = math.inf) -> bool:
                ended = process.poll() is not None or time.monotonic() > deadline
                return ended or value(conn, "SELECT count(*) FROM effect") >= rows

            wait_until(partial(reached, 1), f"{' '.join(program)} handles nothing")
            deadline = time.monotonic() + TURN_SECONDS
            wait_until(partial(reached, events, deadline), "time stands still", every=0.2)
            return {work: value(conn, RATE)}

    return bench.alternate({name: partial(consume, *one) for name, one in variants.items()}, 3)


def prepare(servers: Servers, code: Code) -> None:
    """Replace the consumer's tables with empty ones, as this revision creates them."""
    with servers.connect("postgres") as conn:
        if not value(conn, "SELECT count(*) FROM pg_database WHERE datname = %s", DATABASE):
            conn.execute(f"CREATE DATABASE {DATABASE}".encode())
    with servers.connect(DATABASE) as conn:
        conn.execute(TABLES)
        if code is WORKING_TREE:  # which saves the start of a program in each turn
            schema.apply(conn, schema.steps() + durable.steps())
        else:
            code.run(servers, OUTBOXCTL, "inbox", "init", "--durable", f"--dsn={DSN}")

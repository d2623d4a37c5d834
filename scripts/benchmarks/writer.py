"""What an event adds to a small business transaction, with one writing process and with eight."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from subprocess import Popen

from benchmarks.figures import OURS, Figure, Goal, Work
from benchmarks.product import ProgramFailed, defined
from benchmarks.rounds import Bench, Measured
from benchmarks.servers import Connection, wal_position

TURN_SECONDS = 0.25
NO_EVENT, BY_HAND = "no event", "INSERT by hand"
TIME = {1: Work("writer: a transaction, 1 writer", "µs"), 8: Work("writer: a transaction, 8 writers", "µs")}
WAL = {1: Work("writer: WAL, 1 writer", "B"), 8: Work("writer: WAL, 8 writers", "B")}
GOALS = (
    *(Goal(work, BY_HAND, at_most=1.1) for work in WAL.values()),
    # The goal for the time is in `orm_writes`. The outbox's constraints alone add a tenth to an INSERT.
    *(Goal(work, reference) for work in TIME.values() for reference in (BY_HAND, NO_EVENT)),
)
# The INSERT by hand goes to a table with the same columns and indexes, but without constraints and triggers.
TABLES = """
CREATE TABLE customer (id int PRIMARY KEY, orders int NOT NULL) WITH (fillfactor = 70);
INSERT INTO customer SELECT generate_series(0, 4999), 0;
CREATE TABLE orders (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, customer int, total numeric);
CREATE TABLE plain_outbox (LIKE outbox INCLUDING DEFAULTS INCLUDING IDENTITY INCLUDING INDEXES)
"""


def measure(bench: Bench) -> list[Figure]:
    """Alternate in many short turns, because the difference is small. Commits wait for the disk."""
    figures = []
    with defined(bench.servers) as pipeline, ExitStack() as stack:
        pipeline.apply()
        pipeline.conn.execute(TABLES)
        processes = {
            code.name: [
                stack.enter_context(code.running(bench.servers, "benchmarks.writer_program", pipeline.name))
                for _ in range(max(TIME))
            ]
            for code in bench.codes
        }
        for own in processes.values():
            _turn(pipeline.conn, own, "none", 0)  # all have started
        plans = {name: (own, "add") for name, own in processes.items()}
        plans |= {BY_HAND: (processes[OURS], "insert"), NO_EVENT: (processes[OURS], "none")}
        for writers in TIME:
            trials = {
                name: partial(_turn, pipeline.conn, own[:writers], how, TURN_SECONDS * bench.scale)
                for name, (own, how) in plans.items()
            }
            figures += bench.alternate(trials, 15)
    return figures


def _turn(conn: Connection, writers: Sequence[Popen[str]], how: str, seconds: float) -> Measured:
    position = wal_position(conn)
    for writer in writers:
        print(how, seconds, file=writer.stdin, flush=True)
    answers = [writer.stdout.readline().split() for writer in writers if writer.stdout]
    if not all(answers):
        raise ProgramFailed("a writer has ended")
    count, taken = (sum(map(float, column)) for column in zip(*answers, strict=True))
    return {
        TIME[len(writers)]: taken / count * 1e6,
        WAL[len(writers)]: (wal_position(conn) - position) / count,
    }

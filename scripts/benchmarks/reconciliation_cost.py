"""The cost of the reconciliation: processor time and memory for each event, an idle step, and its index.

Called by `measure` as `python -m benchmarks.reconciliation_cost`, with the definition on standard input.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from datetime import UTC, datetime
from statistics import median
from typing import Any

import psycopg

from benchmarks import audit_throughput
from benchmarks.figures import Figure, Goal
from benchmarks.rounds import Log
from benchmarks.servers import Servers
from outbox_connectors.definition import Definition
from outbox_connectors.definition_file.loading import loads
from outbox_pipeline import outbox
from outbox_pipeline.provision import auxiliary, tables
from outbox_pipeline.reconciliation import Reconciler

RATE = 20_000
PROCESSOR, MEMORY = "reconciliation: processor", "reconciliation: memory"
IDLE, WRITES = "reconciliation: an idle step", "outbox.add with the index on position"
LOADED, NOTHING_NEW, WITH, WITHOUT = f"{RATE:,} events/s", "nothing new", "with", "without"
IDLE_STEPS, BLOCKS, BLOCK_ROWS = 50, 40, 100
GOALS = (
    Goal(PROCESSOR, LOADED, at_most=20, absolute=True),
    Goal(MEMORY, LOADED, at_most=150, absolute=True),
    Goal(WRITES, WITH, at_least=0.97),
)


def measure(servers: Servers, rounds: int, events: int, log: Log) -> list[Figure]:
    """Fill an outbox and a topic with the same events, and let a process of its own catch up with them."""
    text = audit_throughput.DEFINITION.format(dsn=servers.dsn("shop"), bootstrap=servers.bootstrap)
    text = text.replace("bench.audit.", "bench.reconciliation.")
    definition = loads(text, source="bench", environ=os.environ)
    with psycopg.connect(servers.dsn("shop"), autocommit=True) as conn:
        log(f"reconciliation: {events:,} events")
        audit_throughput.fill(conn, definition, events)
        _add_index(conn, definition)
        runs = []
        for _ in range(rounds):
            conn.execute("DROP TABLE IF EXISTS outbox_checkpoint")
            for statement in auxiliary.plan_checkpoint(conn, definition).sql:
                conn.execute(statement)
            runs.append(_caught_up(text, events))
        conn.execute("DROP TABLE outbox, outbox_checkpoint CASCADE")
        indexed, plain = zip(*(_write_rates(conn, text) for _ in range(rounds)), strict=True)
    shares = tuple(100 * run["processor"] * RATE / events for run in runs)
    return [
        Figure(PROCESSOR, LOADED, shares, "% of a core", more_is_better=False),
        Figure(MEMORY, LOADED, tuple(run["megabytes"] for run in runs), "MB", more_is_better=False),
        Figure(IDLE, NOTHING_NEW, tuple(1000 * run["idle"] for run in runs), "ms", more_is_better=False),
        Figure(WRITES, WITHOUT, plain, "events/s", more_is_better=True, reference=True),
        Figure(WRITES, WITH, indexed, "events/s", more_is_better=True),
    ]


def _add_index(conn: psycopg.Connection[Any], definition: Definition) -> None:
    for index in auxiliary.outbox_indexes(definition.outbox):
        for statement in index.on_new_table():
            conn.execute(statement)


def _write_rates(conn: psycopg.Connection[Any], text: str) -> tuple[float, float]:
    """Time `outbox.add` with the index and without. Short blocks alternate, so that noise hits both alike."""
    seconds: dict[str, list[float]] = {"indexed": [], "plain": []}
    for name in seconds:
        definition = loads(f"{text}outbox: {{table: public.{name}}}\n", source="bench", environ=os.environ)
        for statement in tables.ddl(definition.outbox, datetime.now(UTC).date()):
            conn.execute(statement)
        if name == "indexed":
            _add_index(conn, definition)
    for _ in range(BLOCKS):
        for name, taken in seconds.items():
            began = time.perf_counter()
            for _ in range(BLOCK_ROWS):
                with conn.transaction():
                    outbox.add(
                        conn,
                        {},
                        aggregate_type="order",
                        aggregate_id="1",
                        event_type="Placed",
                        table=name,
                    )
            taken.append(time.perf_counter() - began)
    conn.execute("DROP TABLE indexed, plain")
    return BLOCK_ROWS / median(seconds["indexed"]), BLOCK_ROWS / median(seconds["plain"])


def _caught_up(text: str, events: int) -> dict[str, float]:
    done = subprocess.run(
        [sys.executable, "-m", "benchmarks.reconciliation_cost"],
        input=text,
        capture_output=True,
        text=True,
        check=True,
        env={**os.environ, "PYTHONPATH": sys.path[0]},
    )
    found: dict[str, float] = json.loads(done.stdout)
    assert found["delivered"] == events, done.stdout
    return found


def main() -> None:
    """Take steps as the watch does until all rows are decided; print what that cost as JSON."""
    definition = loads(sys.stdin.read(), source="bench", environ=os.environ)
    with Reconciler(definition) as reconciler:
        began = time.process_time()
        while (standing := reconciler.step()).proven_at is None:
            pass
        processor, began = time.process_time() - began, time.perf_counter()
        for _ in range(IDLE_STEPS):
            reconciler.step()
        idle = (time.perf_counter() - began) / IDLE_STEPS
    megabytes = audit_throughput.peak_kilobytes() / 1024
    print(
        json.dumps(
            {"delivered": standing.delivered, "processor": processor, "idle": idle, "megabytes": megabytes}
        )
    )


if __name__ == "__main__":
    main()

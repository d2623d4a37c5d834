"""Kill -9 of every part, at random, under load: nothing is missing, nothing happens twice, order holds.

The run is seeded; `OUTBOX_SEED` repeats one; `make soak` runs it for ten minutes.
"""

from __future__ import annotations

import random
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from fixtures.stack import Database, run, running_stack
from support.run_length import SEED, sized
from support.waiting import until_count
from support.workload import Publisher, Workload, create_database, define_pipeline

SECONDS = sized(20.0, 600.0)  # the last round of kills is finished after this time
RATE = sized(50, 200)
STACK = "test-kills"
VICTIMS = ("connect", "kafka", "postgres", "consumer")

pytestmark = [
    pytest.mark.postgres,
    pytest.mark.kafka,
    pytest.mark.connect,
    pytest.mark.core,
    pytest.mark.timeout(sized(900, SECONDS + 900)),
]


@pytest.fixture
def workload(tmp_path: Path) -> Iterator[Workload]:
    """A stack of its own with the whole pipeline on it, from the writer's table to the effects."""
    run(STACK, "up")
    try:
        stack = running_stack(STACK)
        pipeline = define_pipeline(create_database(stack, "kills"), tmp_path)
        workload = Workload(pipeline, Publisher.CONNECTOR, rate=RATE)
        workload.effects = Database("billing", stack.conninfo("billing"), stack)
        with workload.running():
            pipeline.succeed("apply")  # the second one only waits for a canary
            yield workload
    finally:
        run(STACK, "reset")


def kill(workload: Workload, victim: str, pause: float) -> None:
    if victim == "consumer":
        workload.pipeline.kill("consume")
        time.sleep(pause)
        workload.start_consumer()
    else:
        run(STACK, "kill", victim)
        time.sleep(pause)
        run(STACK, "start", victim)


def kill_at_random(workload: Workload, chance: random.Random, end: float) -> list[str]:
    victims: list[str] = []
    while time.monotonic() < end:
        for victim in chance.sample(VICTIMS, len(VICTIMS)):  # whole rounds, so that a short run spares none
            time.sleep(chance.uniform(1, 6))
            victims.append(victim)
            kill(workload, victim, pause=chance.uniform(0, 2))
    return victims


def test_killing_pipeline_processes_at_random_does_not_lose_duplicate_or_reorder_events(
    workload: Workload,
) -> None:
    pipeline = workload.pipeline
    workload.writer.start()
    try:
        victims = kill_at_random(workload, random.Random(SEED), time.monotonic() + SECONDS)
    finally:
        workload.writer.stop()
    quiet = time.monotonic()
    print(f"seed={SEED} kills={len(victims)} ({', '.join(victims)}); the logs are in {pipeline.folder}")

    # The table also has the events whose commit the writer did not see confirmed.
    written = [row[0] for row in pipeline.sql("SELECT id::text FROM outbox WHERE aggregate_type = 'count'")]
    until_count(workload.count_applied, len(written), "applied events", pause_seconds=2)
    ledger = workload.ledger(written)
    print(f"attempts={workload.writer.attempts} drained in {time.monotonic() - quiet:.0f} s; {ledger}")

    assert (ledger.missing, ledger.duplicated, ledger.out_of_order) == (0, 0, 0)
    assert ledger.written > SECONDS * RATE / 10, "the writer hardly wrote: the run proves nothing"
    assert (pipeline.stop("consume"), pipeline.stop("watch")) == (0, 0)

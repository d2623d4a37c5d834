"""A storm over five members of one group: nothing is missing, nothing happens twice, order holds.

The run is seeded; `OUTBOX_SEED` repeats one; `make soak` storms for two minutes and 100,000 events.
"""

from __future__ import annotations

import random
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from fixtures.consumer import Bench, make_bench
from fixtures.stack import Database, Stack, run
from outbox_connectors.errors import ExitCode
from support.commit_cutter import CommitCutter
from support.consumer_storm import PATIENCE, Storm, Writer
from support.run_length import LONG, SEED, sized

SECONDS = sized(0.0, 120.0)
EVENTS = sized(4_000, 100_000)
RATE = sized(100, 850)  # events per second, until every kind of fault has occurred
VARIANTS = [("consumer", 8), ("classic", 1), *([("consumer", 1), ("classic", 8)] if LONG else [])]

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(sized(900, SECONDS + 5 * PATIENCE)),
]


@pytest.fixture
def bench(broker: Stack, database: Database, pipeline_name: str) -> Iterator[Bench]:
    yield make_bench(broker, database, pipeline_name, partitions=6)
    run(broker.name, "up", "postgres", "kafka")  # the storm kills them


@pytest.mark.parametrize(("protocol", "concurrency"), VARIANTS)
def test_random_consumer_failures_do_not_lose_duplicate_or_reorder_events(
    bench: Bench, tmp_path: Path, protocol: str, concurrency: int
) -> None:
    chance = random.Random(f"{SEED} {protocol}")
    environ = bench.server.environ
    writer = Writer(bench, RATE, random.Random(chance.random()))
    with CommitCutter(environ["PGHOST"], int(environ["PGPORT"])).running() as cutter:
        storm = Storm(bench, protocol, tmp_path, cutter, chance, concurrency)
        try:
            storm.begin()
            writer.start()
            storm.blow(time.monotonic() + SECONDS)
            writer.finish(EVENTS)
            storm.calm()
            storm.drain(len(writer.sent))
            bench.server.kill("kafka")  # a member that is told to stop does not wait for it
            codes = storm.end()
        finally:
            writer.stop()
            storm.destroy()
    ledger = storm.ledger(writer.sent)
    print(
        f"seed={SEED} protocol={protocol} {ledger} repeated={writer.repeated} "
        f"cuts={cutter.done} accidents={dict(storm.happened)}"
    )
    assert (ledger.clean, storm.dead_letters()) == (True, 0), ledger
    # One may have been told to stop before it had begun, or to begin without a broker.
    assert 0 in codes
    assert set(codes) <= {0, -signal.SIGTERM, ExitCode.UNREACHABLE}
    assert min(cutter.done.values()) > 0

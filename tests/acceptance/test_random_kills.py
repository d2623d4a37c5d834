"""Kill -9 of every part, at random, under load: nothing is missing, nothing happens twice, order holds.

The run is seeded; `OUTBOX_SEED` repeats one; `make soak` runs it for ten minutes.
"""

from __future__ import annotations

import contextlib
import os
import random
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import psycopg
import pytest

from fixtures.stack import run, running_stack
from support.effect_ledger import EFFECT_TABLE, Ledger, Writer, read_effects
from support.run_length import SEED, sized
from support.secret_files import from_file
from support.waiting import PATIENCE_SECONDS, until_count

ROOT = Path(__file__).parents[2]
OUTBOXCTL = str(Path(sys.executable).with_name("outboxctl"))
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


def outboxctl(env: dict[str, str], *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [OUTBOXCTL, "-f", "connectors/outbox.yaml", *arguments]
    return subprocess.run(
        command, cwd=ROOT, env=env, capture_output=True, text=True, timeout=PATIENCE_SECONDS, check=False
    )


@dataclass(slots=True)
class Process:
    """A long-running child that can be killed and started again."""

    arguments: tuple[str, ...]
    env: dict[str, str]
    log: Path
    _child: subprocess.Popen[bytes] | None = field(default=None)

    def start(self) -> None:
        command = [OUTBOXCTL, "-f", "connectors/outbox.yaml", *self.arguments]
        with self.log.open("ab") as log:
            self._child = subprocess.Popen(command, cwd=ROOT, env=self.env, stdout=log, stderr=log)

    def kill(self) -> None:
        assert self._child is not None
        self._child.kill()
        self._child.wait()

    def stop(self) -> int:
        assert self._child is not None
        self._child.terminate()
        return self._child.wait(timeout=PATIENCE_SECONDS)


def ledger(admin: str) -> Ledger:
    with (
        psycopg.connect(f"{admin} dbname=shop") as shop,
        psycopg.connect(f"{admin} dbname=billing") as billing,
    ):
        written = shop.execute("SELECT id::text FROM outbox WHERE aggregate_type = 'count'").fetchall()
        return Ledger(frozenset(row[0] for row in written), read_effects(billing))


def count_applied(admin: str) -> int:
    with psycopg.connect(f"{admin} dbname=billing") as billing:
        [(count,)] = billing.execute("SELECT count(DISTINCT event_id) FROM effect")
        return int(count)


class WholePipeline:
    """A stack of its own with the whole pipeline on it, from the writer's table to the effects."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        run(STACK, "up")
        self.env = {**os.environ, **running_stack(STACK).environ}
        e = self.env
        self.admin = f"host={e['PGHOST']} port={e['PGPORT']} user={e['PGUSER']} password={e['PGPASSWORD']}"
        self.env |= {
            "LEDGER_DSN": f"{self.admin} dbname=billing",
            "LEDGER_TOPIC": "outbox.event.count",
            "PYTHONPATH": str(ROOT / "tests" / "programs"),
        }
        self.consumer = Process(("consume", "ledger_consumer:app"), self.env, folder / "consumer.log")
        self.heartbeat_sender = Process(
            ("watch", "--heartbeat-only"), self.env, folder / "heartbeat sender.log"
        )

    def prepare(self) -> None:
        for options in (["--no-wait"], []):  # the second apply only waits for a canary
            applied = outboxctl(self.env, "apply", *options)
            assert applied.returncode == 0, applied.stderr
        made = outboxctl(self.env, "inbox", "init", "--dsn", from_file(self.env["LEDGER_DSN"]))
        assert made.returncode == 0, made.stderr
        with psycopg.connect(self.env["LEDGER_DSN"]) as conn:
            conn.execute(EFFECT_TABLE)

    def kill(self, victim: str, pause: float) -> None:
        if victim == "consumer":
            self.consumer.kill()
            time.sleep(pause)
            self.consumer.start()
        else:
            run(STACK, "kill", victim)
            time.sleep(pause)
            run(STACK, "start", victim)


@pytest.fixture
def whole_pipeline(tmp_path: Path) -> Iterator[WholePipeline]:
    whole_pipeline = WholePipeline(tmp_path)
    try:
        whole_pipeline.prepare()
        whole_pipeline.consumer.start()
        whole_pipeline.heartbeat_sender.start()
        yield whole_pipeline
    finally:
        for process in (whole_pipeline.consumer, whole_pipeline.heartbeat_sender):
            with contextlib.suppress(AssertionError, OSError):
                process.kill()
        run(STACK, "reset")


def kill_at_random(whole_pipeline: WholePipeline, chance: random.Random, end: float) -> list[str]:
    victims: list[str] = []
    while time.monotonic() < end:
        for victim in chance.sample(VICTIMS, len(VICTIMS)):  # whole rounds, so that a short run spares none
            time.sleep(chance.uniform(1, 6))
            victims.append(victim)
            whole_pipeline.kill(victim, pause=chance.uniform(0, 2))
    return victims


def test_killing_pipeline_processes_at_random_does_not_lose_duplicate_or_reorder_events(
    whole_pipeline: WholePipeline,
) -> None:
    writer = Writer(f"{whole_pipeline.admin} dbname=shop", RATE)
    thread = threading.Thread(target=writer.run)
    thread.start()
    try:
        victims = kill_at_random(whole_pipeline, random.Random(SEED), time.monotonic() + SECONDS)
    finally:
        writer.stopped.set()
        thread.join()
    quiet = time.monotonic()
    print(f"seed={SEED} kills={len(victims)} ({', '.join(victims)}); the logs are in {whole_pipeline.folder}")

    written = len(ledger(whole_pipeline.admin).written)
    until_count(lambda: count_applied(whole_pipeline.admin), written, "applied events", pause_seconds=2)

    result = ledger(whole_pipeline.admin)
    print(
        f"attempts={writer.attempts} drained in {time.monotonic() - quiet:.0f} s "
        f"written={len(result.written)} applied={len(result.effects)} "
        f"missing={len(result.missing)} duplicated={result.duplicated}"
    )
    assert len(result.missing) == 0
    assert result.duplicated == 0
    assert result.out_of_order() == []
    assert len(result.written) > SECONDS * RATE / 10, "the writer hardly wrote: the run proves nothing"
    assert whole_pipeline.consumer.stop() == 0
    assert whole_pipeline.heartbeat_sender.stop() == 0

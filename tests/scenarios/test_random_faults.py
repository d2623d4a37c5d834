"""Random faults and repairs at random times, with a ledger beside the watch, which is never wrong.

`healthy` is wrong if an event that it covers is not on Kafka, and while one is missing for more than 30 s.
`critical` is wrong while no event is missing and no fault lasts that loses events or endangers the slot.
The exception is `database_problem` while the connector's role lacks a right that it needs.
`prune` runs during every fault that loses events: a row that it deletes wrongly never arrives.
OUTBOX_SEED repeats a sequence.
"""

from __future__ import annotations

import json
import random
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psycopg
import pytest

from fixtures.pipeline_under_watch import Scene
from outbox_pipeline import outbox
from support.free_port import free_port
from support.ledger import Ledger
from support.pipeline_faults import KINDS, pruned, topic_deleted
from support.run_length import SEED, sized
from support.topic_follower import OVERDUE_SECONDS, READING_SECONDS, WAITING_SECONDS, following
from support.waiting import PATIENCE_SECONDS, until

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(7200)]

DRIVEN_SECONDS = sized(60.0, 3600.0)
LONGEST_SECONDS = sized(8.0, 60.0)  # how long a fault lasts
SEEN_SECONDS = 20.0  # after its repair the watch may still speak of a fault so long
AT_LAST = ("healthy", "idle", "connector_flapping")
PAUSE_SECONDS = 0.05  # between two events


@dataclass(slots=True)
class Answers:
    """What the watch said, each answer once, in order."""

    said: list[dict[str, Any]] = field(default_factory=list)

    @property
    def last(self) -> dict[str, Any]:
        return self.said[-1] if self.said else {"verdict": "", "at": 0.0}

    @property
    def known(self) -> dict[str, Any]:
        """The reconciliation of the last answer."""
        return self.last.get("reconciliation") or {}


@dataclass(slots=True)
class Lasting:
    """When faults lasted, in epoch seconds; the end of one that goes on is infinite."""

    losing: list[list[float]] = field(default_factory=list)
    revoking: list[list[float]] = field(default_factory=list)

    def justifies(self, verdict: str, at: float) -> bool:
        """Return whether a fault makes this critical verdict right, even if no event is missing."""
        spans = self.losing + self.revoking if verdict == "database_problem" else self.losing
        return any(start <= at <= end + SEEN_SECONDS for start, end in spans)


@contextmanager
def watched(scene: Scene) -> Iterator[Answers]:
    """Run `outboxctl watch` and read its answers over HTTP, as a dashboard does."""
    answers, stop, port = Answers(), threading.Event(), free_port()
    program = str(Path(sys.executable).with_name("outboxctl"))
    options = ["watch", "--no-history", "--interval", "1", "--serve", f"127.0.0.1:{port}"]
    log = (scene.file.parent / "watch.log").open("w")
    process = subprocess.Popen(
        [program, "-f", str(scene.file), *options],
        stdout=log,
        stderr=subprocess.STDOUT,
        env={"PATH": "/usr/bin:/bin", "HOME": str(scene.file.parent), **scene.stack.environ},
    )

    def read() -> None:
        while not stop.wait(0.25):
            with suppress(OSError, ValueError):
                with urllib.request.urlopen(f"http://127.0.0.1:{port}/status.json", timeout=10) as answer:
                    document = json.load(answer)
                if "verdict" in document and document["at"] != answers.last["at"]:
                    answers.said.append(document)

    thread = threading.Thread(target=read, daemon=True)
    thread.start()
    try:
        yield answers
    finally:
        stop.set()
        thread.join(PATIENCE_SECONDS)
        process.terminate()
        exit_code = process.wait(PATIENCE_SECONDS)
        log.close()
        assert exit_code == 0, (scene.file.parent / "watch.log").read_text()[-2000:]


@contextmanager
def writing(scene: Scene, ledger: Ledger) -> Iterator[None]:
    """Write about 20 events a second through every outage; only commits that were confirmed count."""
    stop = threading.Event()

    def go() -> None:
        number = 0
        while not stop.wait(PAUSE_SECONDS):
            with suppress(psycopg.Error), scene.connect("writer") as conn:
                while not stop.wait(PAUSE_SECONDS):
                    number += 1
                    with conn.transaction():
                        event_id = outbox.add(
                            conn,
                            aggregate_type="order",
                            aggregate_id=str(number % 10),
                            event_type="Placed",
                            payload={},
                        )
                    ledger.commit(str(event_id), time.time())

    thread = threading.Thread(target=go, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join(PATIENCE_SECONDS)


def await_readers(answers: Answers, ledger: Ledger) -> None:
    """Wait until the watch and the ledger have seen every event that is committed now."""
    now = time.time()
    until(lambda: (answers.known.get("compared_until") or 0) > now, "a proof", pause_seconds=0.5)
    until(lambda: not ledger.missing_at(now, 0.0, time.time() - now), "the ledger", pause_seconds=0.5)


def drive(scene: Scene, lasting: Lasting, answers: Answers, ledger: Ledger) -> list[str]:
    """Make faults one after another, each of a random kind for a random time; return their names."""
    chance = random.Random(SEED)
    done: list[str] = []
    names: list[str] = []
    ends = time.monotonic() + DRIVEN_SECONDS
    while time.monotonic() < ends:
        if not names:
            names = chance.sample(sorted(KINDS), len(KINDS))
        name = names.pop()
        kind = KINDS[name]
        span = [time.time(), float("inf")]
        if kind.loses:
            lasting.losing.append(span)
        if kind.revokes:
            lasting.revoking.append(span)
        if kind.silent or kind.removes or kind.start is topic_deleted:
            await_readers(answers, ledger)
            until(lambda: not answers.known["missing"], "the end of the fault before")
        repair = kind.start(scene)
        seconds = chance.uniform(0.5, LONGEST_SECONDS)
        print(f"{time.strftime('%H:%M:%S')} {name} for {seconds:.1f} s", flush=True)
        time.sleep(seconds)
        if kind.silent:
            until(lambda: answers.known["missing"], f"the events that {name} lost")
        if kind.removes:
            await_readers(answers, ledger)
        if kind.loses:
            pruned(scene)
        repair()
        span[1] = time.time()
        done.append(name)
        time.sleep(chance.uniform(0.0, LONGEST_SECONDS / 2))
    return done


@pytest.mark.soak
def test_watch_never_falsely_reports_healthy_or_critical_under_random_faults(scene: Scene) -> None:
    ledger, lasting = Ledger(), Lasting()
    topic = scene.definition.kafka.topic_of("order")
    with following(ledger, scene.definition.kafka.client, topic), watched(scene) as answers:
        with writing(scene, ledger):
            until(lambda: answers.last["verdict"] == "healthy", "healthy at first")
            done = drive(scene, lasting, answers, ledger)
        until(lambda: not ledger.missing, "every event arrives after the last repair")
        with suppress(AssertionError):  # asserted below, after seed and counts have been printed
            until(lambda: answers.last["verdict"] in AT_LAST, "healthy at last")
        last = answers.last
    report(done, ledger, answers)
    false_healthy = [answer for answer in answers.said if wrongly_healthy(answer, ledger)]
    false_critical = [answer for answer in answers.said if wrongly_critical(answer, ledger, lasting)]
    for answer in [*false_healthy, *false_critical]:
        moment = time.strftime("%H:%M:%S", time.localtime(answer["at"]))
        print(f"wrong at {moment}: {answer['severity']} {answer['verdict']}: {answer['cause']}")
    print(f"false healthy {len(false_healthy)}, false critical {len(false_critical)}")
    assert (len(false_healthy), len(false_critical)) == (0, 0)
    assert last["verdict"] in AT_LAST, f"{last['verdict']}: {last['cause']}"


def wrongly_healthy(answer: dict[str, Any], ledger: Ledger) -> bool:
    """Tell whether an answer says that all is well, although an event that it covers was missing."""
    if answer["verdict"] not in ("healthy", "idle"):
        return False
    uncovered = min(answer["at"] - answer["reconciliation"]["compared_until"], OVERDUE_SECONDS)
    return bool(ledger.missing_at(answer["at"], uncovered, READING_SECONDS))


def wrongly_critical(answer: dict[str, Any], ledger: Ledger, lasting: Lasting) -> bool:
    """Tell whether an answer is critical with no event missing and nothing in danger."""
    at = answer["at"]
    if answer["severity"] != "critical" or lasting.justifies(answer["verdict"], at):
        return False
    return not ledger.missing_at(at, WAITING_SECONDS)


def report(done: list[str], ledger: Ledger, answers: Answers) -> None:
    """Print what was driven and what was counted."""
    said: dict[str, int] = {}
    for answer in answers.said:
        key = f"{answer['severity']} {answer['verdict']}"
        said[key] = said.get(key, 0) + 1
    print(f"seed {SEED}: {len(done)} faults of {len(set(done))} kinds: {', '.join(done)}")
    print(f"{ledger.written} events committed, {ledger.delivered} arrived")
    print(f"{len(answers.said)} answers: {json.dumps(said)}")

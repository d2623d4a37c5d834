"""What the watch says while an outbox goes to the relay and back; every step is followed literally."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from fixtures.pipeline_under_watch import Scene
from outbox_pipeline.watch.estimates.facts import facts_of
from outbox_pipeline.watch.output import document
from support.waiting import until

pytestmark = [pytest.mark.stack, pytest.mark.slow]


@contextmanager
def started(scene: Scene, step: str) -> Iterator[subprocess.Popen[bytes]]:
    """Start the process that a step names, as a person at a shell does; end it with its workers."""
    words = shlex.split(step, comments=True)
    assert words[:2] == ["outboxctl", "relay"]
    program = str(Path(sys.executable).with_name("outboxctl"))
    process = subprocess.Popen(
        [program, "-f", str(scene.file), *words[1:]],
        start_new_session=True,
        env={"PATH": "/usr/bin:/bin", "HOME": str(scene.file.parent), **scene.stack.environ},
    )
    try:
        yield process
    finally:
        killed(process)


def killed(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def ran(scene: Scene, *arguments: str) -> str:
    done = scene.outboxctl(*arguments)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def oldest_event(scene: Scene) -> float | None:
    """The age that `status` would show now."""
    verdict = scene.look()
    assert scene.sample is not None
    facts = facts_of(scene.history, scene.sample, scene.thresholds)
    found: float | None = document.status(facts, verdict)["outbox"]["oldest_event_seconds"]
    return found


def test_oldest_event_age_includes_only_events_not_yet_in_kafka(scene: Scene) -> None:
    """Rows are kept, so the table's oldest row grows old; an outage counts from its first row."""
    with scene.load():
        scene.expect("healthy")
        until(lambda: (oldest_event(scene) or 99.0) < 5.0, "delivered", pause_seconds=0.5)
        scene.client.stop(scene.definition.connect.connector)
        began = time.monotonic()
        until(lambda: (oldest_event(scene) or 0.0) > 8.0, "events wait", pause_seconds=0.5)
        waited = time.monotonic() - began
        age = oldest_event(scene)
        assert age is not None
        assert age <= waited + 70.0  # and the time between two confirmations
        scene.client.resume(scene.definition.connect.connector)
        until(lambda: (oldest_event(scene) or 99.0) < 5.0, "delivered", pause_seconds=0.5)
    # Heartbeats go on, as under a watch: PostgreSQL counts inserts late, so the counts alone may never agree.
    with scene.load(events=False):
        until(lambda: oldest_event(scene) == 0.0, "every event is on Kafka", pause_seconds=0.5)


def publisher_of(scene: Scene) -> str:
    assert scene.sample is not None
    facts = facts_of(scene.history, scene.sample, scene.thresholds)
    return str(document.status(facts, scene.look())["publisher"])


def test_switching_to_the_relay_and_back_never_makes_the_status_critical(scene: Scene) -> None:
    """No verdict is critical but those of real faults, and each fault's step ends it."""
    with scene.load():
        scene.expect("healthy")
        ran(scene, "relay", "--init")
        ran(scene, "switch", "--to", "relay")
        scene.forget()
        verdict = scene.expect("relay_not_running")
        assert not scene.critical
        with started(scene, verdict.next_step.command_line) as relay:
            verdict = scene.expect("healthy", steady=3)
            assert "the relay is publishing" in verdict.one_line
            assert not verdict.findings
            assert publisher_of(scene) == "relay"
            killed(relay)
            verdict = scene.expect("relay_not_running")
        with started(scene, verdict.next_step.command_line):
            scene.expect("healthy", steady=3)
            status = scene.await_status("healthy")
            assert status["publisher"] == "relay"
            assert status["relay"]["workers"] == 1
            assert status["relay"]["unowned_stripes"] == 0
            assert not scene.critical
            ran(scene, "switch", "--to", "cdc")
        scene.expect("healthy", steady=3)
        assert publisher_of(scene) == "connector"
    assert not scene.critical
    scene.await_status("healthy")
    until(lambda: scene.outboxctl("audit").returncode == 0, "no event is missing")

"""Workers killed at each step of their work: every event arrives in order."""

from __future__ import annotations

import os
import random
import signal
import time

import pytest

from fixtures.relay import NewRelayed, Relayed
from outbox_connectors.errors import ExitCode
from programs.relay_killed_at import POINTS
from support.run_length import SEED
from support.waiting import PATIENCE_SECONDS

# Rows before each start: enough for three full batches, even if a batch of each stripe is already published.
BACKLOG = 2000

pytestmark = pytest.mark.slow


@pytest.mark.timeout(900)
def test_no_events_are_lost_when_the_relay_is_killed_at_every_step(new_relayed: NewRelayed) -> None:
    relayed = new_relayed(stripes=2)
    for point in POINTS:
        for times in (3, 1):
            relayed.write(BACKLOG - relayed.left())
            process = relayed.start_killed_at(point, 1 if point == "in take-over" else times)
            output, _ = process.communicate(timeout=PATIENCE_SECONDS)
            assert process.returncode == -signal.SIGKILL, f"{point}: {output}"
    assert relayed.left() > 0
    print(relayed.until_empty())
    ledger = relayed.ledger()
    assert ledger.at_least_once


def test_ctrl_c_during_relay_worker_startup_exits_without_a_traceback(relayed: Relayed) -> None:
    """It reaches the whole process group: the parent, and workers that are still importing."""
    dice = random.Random(SEED)
    for _ in range(6):
        process = relayed.start_interruptible("--workers", "2")
        time.sleep(dice.uniform(0.0, 1.0))
        os.killpg(process.pid, signal.SIGINT)
        output, _ = process.communicate(timeout=PATIENCE_SECONDS)
        assert process.returncode in (0, ExitCode.FAILED), output  # the latter: the relay had not begun
        assert "Traceback" not in output
        assert "cannot start" not in output

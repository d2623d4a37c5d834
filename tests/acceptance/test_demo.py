"""`make demo`, as a user sees it: progress, a ledger, three commands, one exact last line.

The long form runs it twice in a row, first without Kafka transactions.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from fixtures.stack import run
from support.run_length import LONG
from support.waiting import PATIENCE_SECONDS

ROOT = Path(__file__).parents[2]
ORDERS = 1000

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def demo_stack() -> Iterator[str]:
    """A stack that no other test uses, because the demo leaves its pipeline running."""
    yield "test-demo"
    run("test-demo", "reset")


def demo(stack: str, exactly_once: str, *options: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        ["scripts/demo", "--name", stack, *options],
        cwd=ROOT,
        env={**os.environ, "OUTBOX_EXACTLY_ONCE": exactly_once},
        capture_output=True,
        text=True,
        timeout=3 * PATIENCE_SECONDS,
        check=False,
    )


@pytest.mark.postgres
@pytest.mark.kafka
@pytest.mark.connect
@pytest.mark.parametrize("exactly_once", ["disabled", "enabled"] if LONG else ["enabled"])
def test_demo_applies_every_order_once_although_processes_are_killed(
    demo_stack: str, exactly_once: str
) -> None:
    done = demo(demo_stack, exactly_once, "--orders", str(ORDERS))
    lines = done.stdout.splitlines()
    assert lines[-1] == (
        f"demo: written={ORDERS} delivered={ORDERS} applied={ORDERS} missing=0 duplicated=0"
    ), done.stdout
    assert done.returncode == 0
    assert len(lines) < 45, done.stdout
    assert len([line for line in lines if "kill -9 billing" in line]) == 2
    assert len([line for line in lines if "kill -9 Kafka Connect" in line]) == 1
    assert any(re.fullmatch(r" +invoices +1,000 +0", line) for line in lines)
    if exactly_once == "enabled":
        assert any(re.fullmatch(r" +records in the topics +1,000 +0", line) for line in lines), done.stdout
    commands = lines[lines.index("The stack is left running. Try next:") + 2 : -2]
    assert len(commands) == 3


def test_demo_reports_a_failure_in_one_line() -> None:
    done = subprocess.run(
        ["scripts/demo", "--stack", "compose"],
        cwd=ROOT,
        env={**os.environ, "DOCKER_HOST": "tcp://127.0.0.1:1"},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 1
    assert done.stdout.splitlines()[-1].startswith("demo: failed: ")
    assert done.stderr == ""

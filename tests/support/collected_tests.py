"""List the tests that pytest selects. The collection runs in a separate process."""

from __future__ import annotations

import json
import subprocess
import sys
from dataclasses import dataclass

from support.environment import ROOT

_PROGRAM = """
import json, pytest, sys

class List:
    def pytest_collection_finish(self, session):
        for item in session.items:
            mark = item.get_closest_marker("timeout")
            own = mark.args[0] if mark else None
            timeout = float(item.config.getini("timeout") if own is None else own)
            markers = [mark.name for mark in item.iter_markers()]
            print("item", json.dumps([item.nodeid, markers, item.fixturenames, timeout]))

sys.exit(pytest.main(["--collect-only", "-qq", *sys.argv[1:]], plugins=[List()]))
"""


@dataclass(frozen=True)
class CollectedTest:
    markers: set[str]
    fixtures: set[str]
    timeout_seconds: float


def collect(*options: str) -> dict[str, CollectedTest]:
    """Return the tests that pytest selects with these options, by node id."""
    command = [sys.executable, "-c", _PROGRAM, *options]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr

    lines = (line.removeprefix("item ") for line in done.stdout.splitlines() if line.startswith("item "))
    return {
        name: CollectedTest(set(markers), set(fixtures), timeout)
        for name, markers, fixtures, timeout in map(json.loads, lines)
    }

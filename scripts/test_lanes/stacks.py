"""Start and stop the stacks that lanes run on, through scripts/stack.

The servers of a test run for seconds or minutes, so they use most of their CPU time to start. Two measures
halve it (Kafka 4 s to 2 s, Connect 3 s to 2 s): the class archive that a service writes at its first graceful
exit, and switching off the JVM's second compiler, which pays off only for servers that run longer.
"""

from __future__ import annotations

import subprocess
from pathlib import Path

JAVA_FLAGS = dict.fromkeys(
    ("OUTBOX_STACK_JAVA_FLAGS", "MAVEN_OPTS"), "-XX:TieredStopAtLevel=1 -XX:-UsePerfData"
)


class StackDidNotStart(Exception):
    """A stack did not start; the text is the output of scripts/stack."""


class Stacks:
    """The stacks of one run. The output of scripts/stack for each of them is written to a log."""

    def __init__(self, root: Path, logs: Path) -> None:
        self._root = root
        self._logs = logs

    def up(self, *names: str) -> None:
        """Start stacks, one after the other; raises StackDidNotStart."""
        for name in names:
            self._run(name, "up")

    def up_with_archives(self, name: str) -> None:
        """Start a stack, and create the class archives that speed up all stacks if they are missing.

        Raises StackDidNotStart.
        """
        self._run(name, "up")
        if not list((self._root / ".stack/lib/kafka").glob("*.jsa")):
            self._run(name, "stop", "connect", "kafka")
            self._run(name, "up")

    def fresh(self, name: str) -> None:
        """Start a stack without the data of earlier runs; raises StackDidNotStart."""
        self._run(name, "reset")
        self._run(name, "up")

    def down(self, *names: str) -> None:
        """Stop stacks, whether or not they run."""
        for name in names:
            subprocess.run(
                [self._root / "scripts/stack", "--name", name, "down"],
                stdin=subprocess.DEVNULL,
                capture_output=True,
                check=False,
            )

    def _run(self, name: str, *command: str) -> None:
        log = self._logs / f"stack-{name}.log"
        with log.open("wb") as output:
            done = subprocess.run(
                [self._root / "scripts/stack", "--name", name, *command],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                check=False,
            )
        if done.returncode != 0:
            raise StackDidNotStart(log.read_text("utf-8", "replace"))

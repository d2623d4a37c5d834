"""Start and stop the stacks that lanes run on, through scripts/stack."""

from __future__ import annotations

import subprocess
from pathlib import Path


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

    def create_archives(self, name: str) -> None:
        """Start and stop a stack, unless the class archives that speed up every later start exist.

        Raises StackDidNotStart.
        """
        if not list((self._root / ".stack/lib/kafka").glob("*.jsa")):
            self._run(name, "up")
            self._run(name, "stop", "connect", "kafka")

    def reset(self, *names: str) -> None:
        """Delete the data that earlier runs left in these stacks; raises StackDidNotStart."""
        for name in names:
            if (self._root / ".stack" / name).exists():
                self._run(name, "reset")

    def fresh(self, name: str) -> None:
        """Start a stack without the data of earlier runs; raises StackDidNotStart."""
        self.reset(name)
        self.up(name)

    def down(self, *names: str) -> None:
        """Stop stacks, whether or not they run. Their logs and data are kept."""
        for name in names:
            running = [file.stem for file in (self._root / ".stack" / name / "run").glob("*.json")]
            # A graceful exit takes a broker with hundreds of topics half a minute on a busy machine.
            if java_servers := [service for service in ("connect", "kafka") if service in running]:
                self._try(name, "kill", *java_servers)
            if running:
                self._try(name, "down")

    def _try(self, name: str, *command: str) -> None:
        arguments = [str(self._root / "scripts/stack"), "--name", name, *command]
        subprocess.run(arguments, stdin=subprocess.DEVNULL, capture_output=True, check=False)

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

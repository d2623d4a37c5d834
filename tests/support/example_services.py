"""Copies of examples/fastapi and examples/django, each with a database, a pipeline and topics of its own."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from fixtures.stack import Database
from support.pages import ROOT
from support.waiting import PATIENCE_SECONDS

# What each example calls its database, its pipeline and its consumer.
NAMES = {"fastapi": "bookshop", "django": "ticketshop"}


@dataclass(frozen=True, slots=True)
class ExampleService:
    """A copy in `folder`. Database, pipeline, consumer and group are all called `database.name`."""

    folder: Path
    database: Database

    @property
    def topic(self) -> str:
        return f"{self.database.name}.event.order"

    @property
    def environ(self) -> dict[str, str]:
        environ = {**os.environ, **self.database.server.environ}
        return environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{environ['PATH']}"}

    def run(self, line: str) -> str:
        """Run a command line in the folder, and return its output. It must succeed."""
        done = subprocess.run(
            shlex.split(line, comments=True),
            cwd=self.folder,
            env=self.environ,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=2 * PATIENCE_SECONDS,
            check=False,
        )
        assert done.returncode == 0, f"{line}\n{done.stdout[-3000:]}\n{done.stderr[-3000:]}"
        return done.stdout

    @contextmanager
    def running(self, line: str) -> Iterator[subprocess.Popen[bytes]]:
        """Run a command line during the block; it must then end on SIGTERM."""
        with subprocess.Popen(
            shlex.split(line), cwd=self.folder, env=self.environ, stdin=subprocess.DEVNULL
        ) as process:
            try:
                yield process
                process.terminate()
                process.wait(PATIENCE_SECONDS)
            finally:
                process.kill()


def copy(example: str, into: Path, database: Database) -> ExampleService:
    """Copy the example "fastapi" or "django" into a folder, with the database's name in place of its own."""
    folder = into / example
    shutil.copytree(ROOT / "examples" / example, folder, ignore=shutil.ignore_patterns("__pycache__", ".*"))
    for path in (path for path in folder.rglob("*") if path.is_file()):
        path.write_text(path.read_text("utf-8").replace(NAMES[example], database.name), "utf-8")
    return ExampleService(folder, database)

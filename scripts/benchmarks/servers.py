"""A fresh local stack, and the CPU time of processes. Linux only."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psycopg

from local_stack import services
from local_stack.exports import variables
from local_stack.instance import Instance, load
from local_stack.layout import Layout

ROOT = Layout().repository
TIMEOUT_SECONDS = 180.0
# Slots of variants that wait for their turn must survive, and no checkpoint should fall into one turn only.
SETTINGS = ("track_commit_timestamp=on", "max_slot_wal_keep_size=-1", "max_wal_size=8GB")

Connection = psycopg.Connection[Any]


@dataclass(frozen=True, slots=True)
class Servers:
    """A running stack."""

    name: str
    instance: Instance
    environ: Mapping[str, str]  # as `scripts/stack env` exports it

    @property
    def kafka(self) -> dict[str, Any]:
        """The settings of a Kafka client."""
        return {"bootstrap.servers": self.environ["OUTBOX_KAFKA_BOOTSTRAP"], "log_level": 2}

    def dsn(self, database: str) -> str:
        e = self.environ
        return (
            f"host={e['PGHOST']} port={e['PGPORT']} user={e['PGUSER']} password={e['PGPASSWORD']}"
            f" dbname={database}"
        )

    def connect(self, database: str) -> Connection:
        """Connect as the superuser, in autocommit mode."""
        return psycopg.connect(self.dsn(database), autocommit=True, application_name="bench")

    def pids(self, *names: str) -> list[int]:
        """Return the process ids of those of the services that run; by default, of all services."""
        found = (services.running(self.instance, name) for name in names or services.names_of(self.instance))
        return [process.pid for process in found if process]

    def compiler_seconds(self) -> float:
        """Return the CPU time that the just-in-time compilers of all JVMs have used."""
        nanoseconds = 0
        for thread in (one for pid in self.pids() for one in Path(f"/proc/{pid}/task").iterdir()):
            with suppress(OSError):  # the thread has ended
                if "CompilerThre" in (thread / "comm").read_text():
                    nanoseconds += int((thread / "schedstat").read_text().split()[0])
        return nanoseconds / 1e9


@contextmanager
def started(name: str, words: Sequence[str], environ: Mapping[str, str] | None = None) -> Iterator[Servers]:
    """Start a stack with `scripts/stack up WORDS` and without old data; delete it at the end."""

    def stack(*arguments: str) -> None:
        command = [str(ROOT / "scripts" / "stack"), "--name", name, *arguments]
        subprocess.run(command, check=True, stdout=sys.stderr, env={**os.environ, **(environ or {})})

    stack("reset")
    try:
        stack("up", *(f"--set={setting}" for setting in SETTINGS), *words)
        instance = load(Layout(), name)
        yield Servers(name, instance, variables(instance))
    finally:
        stack("reset")


def cpu_seconds(pids: Collection[int]) -> float:
    """Return the CPU time that processes have used; the clock is that of clock_getcpuclockid(3)."""
    seconds = 0.0
    for pid in pids:
        with suppress(OSError):  # it has ended
            seconds += time.clock_gettime(~pid << 3 | 2)
    return seconds


@contextmanager
def frozen(pids: Collection[int]) -> Iterator[None]:
    """Stop processes while the block runs."""
    try:
        send(pids, signal.SIGSTOP)
        yield
    finally:
        send(pids, signal.SIGCONT)


def send(pids: Collection[int], number: signal.Signals) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def wait_until(condition: Callable[[], object], problem: str, every: float = 0.05) -> None:
    """Poll every `every` seconds. Raises TimeoutError with `problem` in the end."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"{problem} after {TIMEOUT_SECONDS:.0f} s")
        time.sleep(every)


def value(conn: Connection, query: str, *values: object) -> Any:
    """Return the one value that a query selects."""
    [(found,)] = conn.execute(query.encode(), values or None).fetchall()
    return found


def wal_position(conn: Connection) -> int:
    return int(value(conn, "SELECT pg_current_wal_insert_lsn() - '0/0'"))

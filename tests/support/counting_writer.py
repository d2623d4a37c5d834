"""A writer of numbered events, and their comparison with the effects of programs/ledger_consumer.py."""

from __future__ import annotations

import contextlib
import threading
import time
from dataclasses import dataclass, field
from typing import Final

import psycopg

from outbox_pipeline import outbox

AGGREGATES = 50
EFFECT_TABLE: Final = (
    "CREATE TABLE effect (seq bigint GENERATED ALWAYS AS IDENTITY, event_id uuid NOT NULL,"
    " aggregate_id text NOT NULL, n int NOT NULL, applied_at timestamptz DEFAULT clock_timestamp())"
)


@dataclass(slots=True)
class Writer:
    """Commits `rate` events a second, whatever happens to the server, until told to stop."""

    dsn: str
    rate: int
    committed: dict[str, float] = field(default_factory=dict)  # event id -> epoch seconds
    stopped: threading.Event = field(default_factory=threading.Event)
    attempts: int = 0

    def run(self) -> None:
        while not self.stopped.is_set():
            with (
                contextlib.suppress(psycopg.OperationalError),
                psycopg.connect(self.dsn, connect_timeout=3) as conn,
            ):
                self._write(conn)
            self.stopped.wait(0.2)

    def _write(self, conn: psycopg.Connection) -> None:
        started, first = time.monotonic(), self.attempts
        while not self.stopped.is_set():
            self.attempts += 1
            with conn.transaction():
                event_id = outbox.add(
                    conn,
                    aggregate_type="count",
                    aggregate_id=f"c{self.attempts % AGGREGATES}",
                    event_type="Counted",
                    payload={"n": self.attempts},
                )
            self.committed[str(event_id)] = time.time()
            ahead = (self.attempts - first) / self.rate - (time.monotonic() - started)
            if ahead > 0:
                self.stopped.wait(ahead)


@dataclass(frozen=True, slots=True)
class Ledger:
    """The ids in the two tables at the two ends of the pipeline."""

    written: frozenset[str]
    effects: tuple[tuple[str, str, int], ...]

    @property
    def missing(self) -> set[str]:
        return set(self.written) - {event_id for event_id, _, _ in self.effects}

    @property
    def duplicated(self) -> int:
        return len(self.effects) - len({event_id for event_id, _, _ in self.effects})

    def out_of_order(self) -> list[str]:
        last: dict[str, int] = {}
        late = []
        for event_id, aggregate, n in self.effects:
            if n <= last.get(aggregate, 0):
                late.append(event_id)
            last[aggregate] = n
        return late


def read_effects(conn: psycopg.Connection) -> tuple[tuple[str, str, int], ...]:
    """Read the effects in the order in which they were applied."""
    rows = conn.execute("SELECT event_id::text, aggregate_id, n FROM effect ORDER BY seq")
    return tuple((row[0], row[1], row[2]) for row in rows)

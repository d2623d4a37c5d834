"""A writer of numbered events, whose effects programs/ledger_consumer.py records."""

from __future__ import annotations

import threading
import time

import psycopg

from outbox_pipeline import outbox
from support.waiting import PATIENCE_SECONDS, until

AGGREGATES = 50


class Writer:
    """Commits `rate` events a second, whatever happens to the server, until it is stopped."""

    def __init__(self, dsn: str, rate: int, aggregate_type: str = "count", per_transaction: int = 1) -> None:
        self.dsn, self.rate, self.aggregate_type = dsn, rate, aggregate_type
        self.committed: dict[str, float] = {}  # event id -> epoch seconds
        self.attempts = 0
        self.outages = 0  # the sessions that it has lost, or could not open
        self.stopped = threading.Event()
        self._per_transaction = per_transaction
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        self.stop()
        self.stopped.clear()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self.stopped.set()
        if self._thread is not None:
            self._thread.join(PATIENCE_SECONDS)

    def await_more(self, count: int = 20) -> None:
        """Wait until so many events more are committed."""
        goal = len(self.committed) + count
        until(lambda: len(self.committed) >= goal, "the writer goes on")

    def _run(self) -> None:
        while not self.stopped.is_set():
            try:
                with psycopg.connect(self.dsn, connect_timeout=3) as conn:
                    self._write(conn)
            except psycopg.OperationalError:
                self.outages += 1
            self.stopped.wait(0.2)

    def _write(self, conn: psycopg.Connection) -> None:
        started, first = time.monotonic(), self.attempts
        while not self.stopped.is_set():
            with conn.transaction():
                ids = outbox.add_many(conn, [self._next_event() for _ in range(self._per_transaction)])
            self.committed |= dict.fromkeys(map(str, ids), time.time())
            self.stopped.wait(max(0.0, (self.attempts - first) / self.rate - (time.monotonic() - started)))

    def _next_event(self) -> outbox.OutboxEvent:
        self.attempts += 1
        return outbox.event(
            aggregate_type=self.aggregate_type,
            aggregate_id=f"k{self.attempts % AGGREGATES}",
            event_type="Counted",
            payload={"n": self.attempts},
        )

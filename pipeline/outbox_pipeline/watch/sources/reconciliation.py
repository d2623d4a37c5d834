"""Run a pipeline's reconciliation in the background, step by step, and keep its latest result."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent import futures
from contextlib import suppress
from contextvars import copy_context
from dataclasses import replace
from functools import partial

import psycopg

from outbox_connectors.definition import Definition, RowPolicy
from outbox_connectors.errors import OutboxError
from outbox_connectors.shared.service import background_thread
from outbox_pipeline.connect import heartbeats
from outbox_pipeline.reconciliation import Reconciler, ReconciliationStatus
from outbox_pipeline.servers import postgres
from outbox_pipeline.servers.state.format_number import UnknownFormat

STEP_SECONDS = 2.0
APPLICATION_NAME = "outboxctl status heartbeat"


class ReconciliationSource:
    """Runs a single reconciliation that is shared by the samplers of all shards. Thread-safe.

    Each step runs in a background thread, so a hung server cannot delay a sample for longer than the caller
    allows. If a step fails, the stored result remains in effect, and `ReconciliationStatus.waiting_for`
    describes the problem.
    """

    def __init__(self, definition: Definition, *, store: bool = True, seconds: float = STEP_SECONDS) -> None:
        """`seconds` is the time limit for one step. If `store` is False, nothing is written."""
        self._definition, self._seconds = definition, seconds
        self._reconciler = Reconciler(definition, store=store)
        self._lock = threading.Lock()
        self._running: futures.Future[None] | None = None
        self._latest: ReconciliationStatus | None = None
        self._initial = ReconciliationStatus().awaiting_server("PostgreSQL")  # until the catalog is read
        if definition.ownership.has_outbox and definition.outbox.rows is RowPolicy.DELETED:
            self._initial = replace(self._initial, rows_kept=False, kept_since=None)

    def begin(self) -> None:
        """Start a step unless one is running. A step reads PostgreSQL and Kafka and stores the checkpoint."""
        # Run in the caller's context, so that server responses to the step count as progress of the sample.
        self._start(partial(copy_context().run, self._reconciler.step, self._seconds))

    def await_result(self, seconds: float) -> ReconciliationStatus:
        """Wait at most `seconds` for the running step, and return the latest result."""
        if self._running is not None:
            with suppress(TimeoutError):
                self._running.result(max(0.0, seconds))
        return self._latest or self._initial

    def settle(self, seconds: float, *, send_heartbeats: bool) -> None:
        """Reconcile until the outcome of every row committed so far is known, or for at most `seconds`.

        If `send_heartbeats` is True and the role has write access, heartbeats are sent in the meantime.
        Without them, an idle slot would not advance.
        """
        deadline = time.monotonic() + seconds
        stored = self.await_result(seconds).stored  # whether this process may write the checkpoint
        send_heartbeat = self._send_heartbeat if send_heartbeats and stored else None
        if (left := deadline - time.monotonic()) > 0:
            self._start(partial(self._reconciler.step, left, wait=True, send_heartbeat=send_heartbeat))
            self.await_result(left)

    def close(self) -> None:
        """Close the connections after any running step has finished."""
        if self._running is not None:
            self._running.add_done_callback(lambda _: self._reconciler.close())

    def _start(self, step: Callable[[], ReconciliationStatus]) -> None:
        """Run `step` in a background thread, unless a step is running already."""
        with self._lock:
            if self._running is None or self._running.done():
                self.await_result(0.0)  # re-raises any unexpected error from the previous step
                self._running = background_thread.start(partial(self._run, step))

    def _run(self, step: Callable[[], ReconciliationStatus]) -> None:
        """Run `step` and store its result in `_latest`. An OutboxError is stored instead of being raised."""
        try:
            if self._latest is None:  # what is known to be missing must be reported even if Kafka hangs
                self._latest = replace(self._reconciler.status(), compared_until=None).awaiting_server(
                    "Kafka"
                )
            self._latest = step()
        except UnknownFormat as error:
            cause = f"{error.where}: {error.problem}"
            self._latest = replace(
                self._latest or self._initial,
                unavailable=cause,
                fault=f"delivery cannot be verified: {cause}",
                remedy=error.remedy,
                repair=(),
                stored=False,
            )
        except OutboxError as error:
            with suppress(OutboxError):
                self._latest = self._reconciler.status()
            self._latest = (self._latest or self._initial).awaiting_server(f"a server ({error})")

    def _send_heartbeat(self) -> None:
        """Commit a heartbeat for each shard, in a separate session. Errors are ignored."""
        with (
            suppress(OutboxError, psycopg.Error),
            postgres.connect_as_admin(self._definition, APPLICATION_NAME) as conn,
        ):
            for shard in self._definition.shards:
                heartbeats.write(conn, shard)

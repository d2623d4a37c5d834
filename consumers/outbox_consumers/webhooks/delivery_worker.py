"""A job queue worker that sends many webhook requests concurrently without blocking on them.

One transaction records the results of finished requests and leases new jobs. The requests for these jobs
start after the commit.

A job can be leased only after the previous job for the same endpoint and key is recorded as delivered or
dead. A crash can therefore repeat requests, but never lets a new event overtake an earlier one.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable
from datetime import UTC, datetime
from queue import SimpleQueue
from typing import TYPE_CHECKING, Final

from outbox_connectors.shared.text.escaping import excerpt
from outbox_consumers.durable.jobs import LeasedJob
from outbox_consumers.durable.registered_worker import (
    DATABASE_ERRORS,
    POLL_SECONDS,
    RegisteredWorker,
    WorkerSettings,
)
from outbox_consumers.event import about
from outbox_consumers.inbox.key_order import SORT_AT_ONCE
from outbox_consumers.processes.garbage_collection import rare_collections
from outbox_consumers.webhooks.delivery_metrics import DeliveryCounts
from outbox_consumers.webhooks.delivery_policy import (
    AttemptOutcome,
    AttemptResult,
    DeliveryPolicy,
    EndpointHealth,
    outcome_of,
)
from outbox_consumers.webhooks.delivery_queue import DeliveryAttempt, DeliveryQueue
from outbox_consumers.webhooks.request_limits import START_AT_ONCE, TOTAL_LIMIT, RequestLimits

if TYPE_CHECKING:
    from outbox_consumers.webhooks.http_client import WebhookClient

log = logging.getLogger("outbox_consumers")

PRUNE_SECONDS: Final = 10.0
_OBJECTS_PER_REQUEST: Final = 100
_LOGGED_BYTES: Final = 300  # length of the response excerpt in log messages; the delivery log has more


class DeliveryWorker(RegisteredWorker):
    """A worker that takes webhook jobs from the database, sends the requests and records the results.

    The constructor's `clock` argument is a function that returns the current Unix time in seconds.
    """

    def __init__(
        self,
        name: str,
        settings: WorkerSettings,
        policy: DeliveryPolicy,
        client: WebhookClient,
        counts: DeliveryCounts,
        now: Callable[[], float],
        clock: Callable[[], float],
    ) -> None:
        super().__init__(name, settings, counts.jobs, now)
        self._policy = policy
        self._client = client
        self._counts = counts
        self._clock = clock
        self._deliveries = DeliveryQueue(self._queue, settings.database.table, policy)
        self._limits = RequestLimits(policy.max_requests)
        self._ended: SimpleQueue[tuple[str, LeasedJob, AttemptResult]] = SimpleQueue()
        self._unrecorded: list[DeliveryAttempt] = []
        self._prune_at = 0.0

    def run(self, stopping: Callable[[], bool]) -> None:
        """Deliver webhooks until `stopping` returns True, then finish and record the in-flight requests."""
        with self._client, rare_collections(_OBJECTS_PER_REQUEST * TOTAL_LIMIT):
            super().run(stopping)

    def _work_once(self, stopping: Callable[[], bool]) -> None:
        self._collect(self._ended.qsize())
        try:
            self._ensure_registered()
            self._prune()
            more = self._round(take=True)
        except DATABASE_ERRORS as error:
            self._back_off_or_raise(error)
            return
        self._outages = 0
        if not more:
            self.renewal.wait(POLL_SECONDS)

    def _finish(self) -> None:
        self._collect(self._limits.running)
        if self._unrecorded:
            self._round(take=False)

    def _round(self, *, take: bool) -> bool:
        """Save the results of finished webhook requests, and optionally start new requests.

        If `take` is true, waiting jobs are leased in the transaction that saves the results. Their
        requests start after the commit.

        Returns True if a full batch of jobs was read, which means that more jobs may be waiting.
        """
        conn, now = self._session.connection(), datetime.fromtimestamp(self._clock(), UTC)
        changed, taken, held, new = [], [], 0, 0
        if self._unrecorded:
            # Endpoints are locked before their jobs, as in `Endpoints.resume` and `Endpoints.remove`.
            changed = self._deliveries.update_health(conn, self._unrecorded, now)
            held = self._deliveries.record(conn, self._worker_id, self._unrecorded)
        if take:
            new = self._queue.sort_new(conn)
            self._queue.activate_due(conn)
            taken = self._deliveries.take(conn, self._worker_id, self._limits, now)
        self._session.commit()
        self._counters.fenced += len(self._unrecorded) - held
        self._unrecorded.clear()
        for health in changed:
            _log_state(health)
        for endpoint, _ in taken:
            self._limits.begin(endpoint.name)
        self._counters.taken += len(taken)
        self._client.start(taken, self._on_end)
        return new == SORT_AT_ONCE or len(taken) == START_AT_ONCE

    def _on_end(self, endpoint: str, job: LeasedJob, result: AttemptResult) -> None:
        """Hand a finished request's result from the HTTP client thread to the worker thread."""
        self._ended.put((endpoint, job, result))
        self.renewal.wake()

    def _collect(self, requests: int) -> None:
        """Wait for the given number of HTTP requests to finish.

        Their results are kept in memory until `_round` writes them to the database.
        """
        for _ in range(requests):
            endpoint, job, result = self._ended.get()
            number = job.attempts + 1
            delay = max(result.retry_after, self._policy.retry.delay(number, random.random()))
            attempt = DeliveryAttempt(endpoint, job, result, outcome_of(result, number, self._policy), delay)
            self._limits.end(endpoint, result.delivered)
            self._counts.add(endpoint, attempt.outcome, result.seconds)
            self._unrecorded.append(attempt)
            if not result.delivered:
                _log_failure(attempt)

    def _prune(self) -> None:
        if self._now() >= self._prune_at:
            more = self._deliveries.prune(self._session.connection(), self._settings.keep)
            self._prune_at = self._now() + (0 if more else PRUNE_SECONDS)


def _log_failure(attempt: DeliveryAttempt) -> None:
    event, retried = attempt.job.event, attempt.outcome is AttemptOutcome.RETRY
    log.log(
        logging.WARNING if retried else logging.ERROR,
        "delivery of event %s to endpoint %s failed, attempt %d, %s: %s",
        event.id,
        attempt.endpoint,
        attempt.number,
        f"trying again in {attempt.delay:.0f} s" if retried else "not tried again",
        excerpt(str(attempt.result), _LOGGED_BYTES),
        extra=about(event),
    )


def _log_state(health: EndpointHealth) -> None:
    name = health.name
    log.error(
        "endpoint %s is %s and gets no requests until you run outboxctl webhooks resume %s",
        name,
        health.state,
        name,
    )

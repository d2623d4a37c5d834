"""A job queue worker that sends many webhook requests concurrently without blocking on them.

One transaction records the results of finished requests and leases new jobs. The requests for these jobs
start after the commit.

A job can be leased only after the previous job for the same endpoint and key is recorded as delivered or
dead. A crash can therefore repeat requests, but never lets a new event overtake an earlier one.
"""

from __future__ import annotations

import json
import logging
import random
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, Final

import psycopg

from outbox_connectors.errors import OutboxError
from outbox_connectors.shared.service.metrics import MetricReading, readings_by
from outbox_connectors.shared.text.escaping import excerpt
from outbox_connectors.shared.text.shell import outboxctl
from outbox_consumers.durable.job_application import MonitoredWorker
from outbox_consumers.durable.jobs import LeasedJob, WorkCounters, leased_job
from outbox_consumers.durable.lease import LeaseRenewal
from outbox_consumers.durable.registered_worker import (
    DATABASE_ERRORS,
    POLL_SECONDS,
    RegisteredWorker,
    WorkerSettings,
)
from outbox_consumers.event import log_fields
from outbox_consumers.failures.dead_letter import describe, storable
from outbox_consumers.inbox.claims import OwnStatements
from outbox_consumers.inbox.key_order import SORT_AT_ONCE
from outbox_consumers.loop.embedded import Host
from outbox_consumers.processes.counters import LatencyHistogram
from outbox_consumers.processes.health import ProcessState
from outbox_consumers.webhooks.delivery_policy import (
    FIRST_LIMIT,
    START_AT_ONCE,
    AttemptOutcome,
    AttemptResult,
    DeliveryPolicy,
    EndpointHealth,
    RequestLimits,
    outcome_of,
)
from outbox_consumers.webhooks.endpoints import Endpoint, Endpoints
from outbox_consumers.webhooks.webhook_tables import copy_refusal, execute, find_copied

if TYPE_CHECKING:
    from outbox_consumers.webhooks.http_client import WebhookClient

log = logging.getLogger("outbox_consumers")

PRUNE_SECONDS: Final = 10.0
_LOGGED_BYTES: Final = 300  # length of the response excerpt in log messages; the delivery log has more
PRUNE_AT_ONCE: Final = 1000


@dataclass(frozen=True, slots=True)
class DeliveryAttempt:
    """A finished delivery attempt. `delay` is the number of seconds until the retry, if there is one."""

    endpoint: str
    job: LeasedJob
    result: AttemptResult
    outcome: AttemptOutcome
    delay: float

    @property
    def number(self) -> int:
        return self.job.attempts + 1

    def log_row(self, conn: psycopg.Connection[Any]) -> dict[str, object]:
        return {
            "endpoint": self.endpoint,
            "event_id": self.job.event._packed_id.hex(),
            "event_type": storable(self.job.event.type, conn),
            "attempt": self.number,
            "outcome": self.outcome,
            "status": self.result.status,
            "seconds": round(self.result.seconds, 4),
            "detail": storable(self.result.detail, conn),
        }


class DeliveryCounts:
    """Counts and durations of this process's delivery attempts.

    Only one thread updates them, and readers need no lock.
    """

    def __init__(self, jobs: WorkCounters) -> None:
        self.jobs = jobs
        self._attempts: Counter[tuple[str, str]] = Counter()
        self._durations: defaultdict[str, LatencyHistogram] = defaultdict(LatencyHistogram)

    def add(self, endpoint: str, outcome: AttemptOutcome, seconds: float) -> None:
        self._attempts[endpoint, outcome] += 1
        self._durations[endpoint].observe(seconds)
        self.jobs.done += outcome is AttemptOutcome.DELIVERED
        self.jobs.failed += outcome is not AttemptOutcome.DELIVERED
        self.jobs.dead += outcome is AttemptOutcome.DEAD

    def readings(self) -> Iterator[MetricReading]:
        for (endpoint, outcome), count in dict(self._attempts).items():
            yield MetricReading("outbox_webhook_attempts", count, {"endpoint": endpoint, "outcome": outcome})
        for endpoint, histogram in dict(self._durations).items():
            durations = histogram.distribution()
            yield MetricReading("outbox_webhook_attempt_seconds", durations, {"endpoint": endpoint})


class MonitoredDeliveries(MonitoredWorker):
    """The health and metrics of a webhook delivery worker."""

    def __init__(
        self,
        name: str,
        counts: DeliveryCounts,
        renewal: Callable[[], LeaseRenewal | None],
        status: Callable[[], list[dict[str, Any]]],
        state: ProcessState | None = None,
    ) -> None:
        super().__init__(name, counts.jobs, renewal, state)
        self._counts = counts
        self._status = status

    def readings(self) -> Iterator[MetricReading]:
        """Yield the worker's metrics, omitting the backlog gauges if the database cannot be queried."""
        yield from super().readings()
        yield from self._counts.readings()
        try:
            endpoints = [row | {"active": row["state"] == "active"} for row in self._status()]
        except (psycopg.Error, OutboxError) as error:
            log.warning("cannot read the backlog of the endpoints: %s", describe(error))
            return
        for name in ("waiting", "oldest_waiting_seconds", "dead", "active"):
            values = {endpoint["name"]: endpoint[name] for endpoint in endpoints}
            yield from readings_by(f"outbox_webhook_{name}", "endpoint", values)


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
        self._table = settings.database.table
        self._limits = RequestLimits(policy.max_requests)
        self._ended: SimpleQueue[tuple[str, LeasedJob, AttemptResult]] = SimpleQueue()
        self._unrecorded: list[DeliveryAttempt] = []
        self._prune_at = 0.0
        self._copied: list[str] = []

    def run_in(self, host: Host) -> None:
        """Deliver webhooks until `stopping` returns True, then finish and record the in-flight requests."""
        with self._client:
            super().run_in(host)

    def _work_once(self, stopping: Callable[[], bool]) -> None:
        self._collect(self._ended.qsize())
        advanced = bool(self._unrecorded) or not self._limits.running
        try:
            self._ensure_registered()
            self._prune()
            more = self._run_round(take=True)
        except DATABASE_ERRORS as error:
            self._back_off_or_raise(error)
            return
        self._outages = 0
        if advanced:
            self._progress += 1
        if not more:
            self.renewal.wait(POLL_SECONDS)

    def _finish(self) -> None:
        self._collect(self._limits.running)
        if self._unrecorded:
            self._run_round(take=False)

    def _run_round(self, *, take: bool) -> bool:
        """Save the results of finished webhook requests, and optionally start new requests.

        If `take` is true, waiting jobs are leased in the transaction that saves the results. Their
        requests start after the commit.

        Returns True if a full batch of jobs was read, which means that more jobs may be waiting.
        """
        conn = self._bookkeeping.connection()
        now = datetime.fromtimestamp(self._clock(), UTC)
        changed = []
        taken = []
        held = 0
        new = 0
        if self._unrecorded:
            # Endpoints are locked before their jobs, as in `Endpoints.resume` and `Endpoints.remove`.
            changed = self._update_health(conn, now)
            held = self._record(conn)
        if take:
            new = self._queue.sort_new(conn)
            self._queue.activate_due(conn)
            taken = self._take(conn, now)
        self._bookkeeping.commit()
        self._counters.fenced += len(self._unrecorded) - held
        self._unrecorded.clear()
        for health in changed:
            _log_state(health)
        for endpoint, _ in taken:
            self._limits.begin(endpoint.name)
        self._counters.taken += len(taken)
        self._client.start(taken, self._on_end)
        return new == SORT_AT_ONCE or len(taken) == START_AT_ONCE

    def _take(self, conn: psycopg.Connection[Any], now: datetime) -> list[tuple[Endpoint, LeasedJob]]:
        free = self._limits.free()
        values = {
            "names": list(free),
            "free": list(free.values()),
            "otherwise": FIRST_LIMIT,
            "limit": self._limits.free_in_all(),
        }
        rows = execute(
            conn, self._table, "webhook_take", worker=self._worker_id, now=now, **values
        ).fetchall()
        endpoints = Endpoints(conn, self._table).find({row["topic"] for row in rows}) if rows else {}
        return [(endpoints[row["topic"]], leased_job(row, None)) for row in rows]

    def _update_health(self, conn: psycopg.Connection[Any], now: datetime) -> list[EndpointHealth]:
        attempts = self._unrecorded
        names = list({attempt.endpoint for attempt in attempts})
        failed = list({attempt.endpoint for attempt in attempts if not attempt.result.delivered})
        changed = []
        for row in execute(conn, self._table, "webhook_lock_health", names=names, failed=failed):
            url = row.pop("url")  # a late answer from a URL that was replaced says nothing about this one
            health = EndpointHealth(**row)
            for attempt in attempts:
                if attempt.endpoint == health.name and attempt.result.url == url:
                    health = health.after(attempt.result, now, self._policy)
            values = asdict(health) | {"last_error": storable(health.last_error, conn)}
            execute(conn, self._table, "webhook_set_health", **values)
            if health.state != row["state"]:
                changed.append(health)
        return changed

    def _record(self, conn: psycopg.Connection[Any]) -> int:
        """Record the attempts in the delivery log, and mark each job as done, dead or due for a retry.

        Returns the number of jobs updated, which excludes any job whose lease the worker has lost.
        """
        worker = self._worker_id
        attempts = self._unrecorded
        rows = json.dumps([attempt.log_row(conn) for attempt in attempts])
        execute(conn, self._table, "webhook_log_attempts", attempts=rows)
        held = self._queue.finish(
            OwnStatements(conn), worker, [ended.job for ended in attempts if ended.result.delivered]
        )
        for ended in attempts:
            if ended.outcome is AttemptOutcome.DEAD:
                held += self._queue.mark_dead(conn, worker, ended.job, ended.number, str(ended.result))
            elif ended.outcome is not AttemptOutcome.DELIVERED:
                held += self._queue.fail(
                    conn, worker, ended.job, ended.number, str(ended.result), ended.delay
                )
        return held

    def _on_end(self, endpoint: str, job: LeasedJob, result: AttemptResult) -> None:
        self._ended.put((endpoint, job, result))
        self.renewal.wake()

    def _collect(self, requests: int) -> None:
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
            conn = self._bookkeeping.connection()
            retention = self._settings.retention
            pruned = execute(
                conn, self._table, "webhook_prune_attempts", retention=retention, limit=PRUNE_AT_ONCE
            )
            self._prune_at = self._now() + (0 if pruned.rowcount == PRUNE_AT_ONCE else PRUNE_SECONDS)
            self._report_copied(conn)

    def _report_copied(self, conn: psycopg.Connection[Any]) -> None:
        copied = find_copied(conn, self._table)
        if copied and copied != self._copied:
            log.error("%s", copy_refusal(copied))
        self._copied = copied


def _log_failure(attempt: DeliveryAttempt) -> None:
    event = attempt.job.event
    retried = attempt.outcome is AttemptOutcome.RETRY
    log.log(
        logging.WARNING if retried else logging.ERROR,
        "delivery of event %s to endpoint %s failed, attempt %d, %s: %s",
        event.id,
        attempt.endpoint,
        attempt.number,
        f"trying again in {attempt.delay:.0f} s" if retried else "not tried again",
        excerpt(str(attempt.result), _LOGGED_BYTES),
        extra=log_fields(event),
    )


def _log_state(health: EndpointHealth) -> None:
    name = health.name
    log.error(
        "endpoint %s is %s and gets no requests until you run %s",
        name,
        health.state,
        outboxctl("webhooks resume {}", name),
    )

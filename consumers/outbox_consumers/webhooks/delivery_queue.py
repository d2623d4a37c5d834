"""Database operations for a delivery worker: lease jobs, record attempts and prune the delivery log."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from datetime import datetime
from typing import Any, Final

import psycopg

from outbox_consumers.durable.jobs import LeasedJob, leased_job
from outbox_consumers.durable.queue import JobQueue
from outbox_consumers.failures.dead_letter import storable
from outbox_consumers.inbox.claims import OwnStatements
from outbox_consumers.webhooks.delivery_policy import (
    AttemptOutcome,
    AttemptResult,
    DeliveryPolicy,
    EndpointHealth,
)
from outbox_consumers.webhooks.endpoints import Endpoint, Endpoints
from outbox_consumers.webhooks.request_limits import FIRST_LIMIT, RequestLimits
from outbox_consumers.webhooks.webhook_tables import execute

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
        """The number of this attempt, starting at 1."""
        return self.job.attempts + 1

    def log_row(self, conn: psycopg.Connection[Any]) -> dict[str, object]:
        """Return this attempt as a row for the delivery log."""
        return {
            "endpoint": self.endpoint,
            "event_id": self.job.event.packed_id.hex(),
            "event_type": storable(self.job.event.type, conn),
            "attempt": self.number,
            "outcome": self.outcome,
            "status": self.result.status,
            "seconds": round(self.result.seconds, 4),
            "detail": storable(self.result.detail, conn),
        }


class DeliveryQueue:
    """Webhook-specific operations on the job queue. The caller is responsible for committing."""

    def __init__(self, jobs: JobQueue, table: str, policy: DeliveryPolicy) -> None:
        self._jobs = jobs
        self._table = table
        self._policy = policy

    def take(
        self, conn: psycopg.Connection[Any], worker: int, limits: RequestLimits, now: datetime
    ) -> list[tuple[Endpoint, LeasedJob]]:
        """Lease as many jobs for active endpoints as `limits` allows, and return (endpoint, job) pairs."""
        free = limits.free()
        values = {
            "names": list(free),
            "free": list(free.values()),
            "otherwise": FIRST_LIMIT,
            "limit": limits.free_in_all(),
        }
        rows = execute(conn, self._table, "webhook_take", worker=worker, now=now, **values).fetchall()
        endpoints = Endpoints(conn, self._table).find({row["topic"] for row in rows}) if rows else {}
        return [(endpoints[row["topic"]], leased_job(row, None)) for row in rows]

    def update_health(
        self, conn: psycopg.Connection[Any], attempts: Sequence[DeliveryAttempt], now: datetime
    ) -> list[EndpointHealth]:
        """Update each endpoint's health from the attempts, and return the endpoints that changed state."""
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

    def record(self, conn: psycopg.Connection[Any], worker: int, attempts: Sequence[DeliveryAttempt]) -> int:
        """Log the attempts, and mark each job as done, dead or due for a retry.

        Returns the number of jobs updated, which excludes any job whose lease the worker has lost.
        """
        rows = json.dumps([attempt.log_row(conn) for attempt in attempts])
        execute(conn, self._table, "webhook_log_attempts", attempts=rows)
        held = self._jobs.finish(
            OwnStatements(conn), worker, [one.job for one in attempts if one.result.delivered]
        )
        for one in attempts:
            if one.outcome is AttemptOutcome.DEAD:
                held += self._jobs.mark_dead(conn, worker, one.job, one.number, str(one.result))
            elif one.outcome is not AttemptOutcome.DELIVERED:
                held += self._jobs.fail(conn, worker, one.job, one.number, str(one.result), one.delay)
        return held

    def prune(self, conn: psycopg.Connection[Any], keep: float) -> bool:
        """Delete a batch of log rows that are older than `keep` seconds; return whether more may be left."""
        pruned = execute(conn, self._table, "webhook_prune_attempts", keep=keep, limit=PRUNE_AT_ONCE)
        return pruned.rowcount == PRUNE_AT_ONCE

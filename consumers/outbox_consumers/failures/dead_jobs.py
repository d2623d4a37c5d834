"""Administration of the dead jobs of durable inboxes: redrive and discard."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

import psycopg

from outbox_consumers.event import Event
from outbox_consumers.failures.dead_letter import event_of
from outbox_consumers.inbox import job_tables
from outbox_consumers.inbox.claims import cursor_of
from outbox_consumers.records.record_layout import RecordLayout


@dataclass(frozen=True, slots=True)
class DeadJob:
    """A job that was rejected or failed in its last attempt, with its event and its last error."""

    position: int
    event: Event
    attempts: int
    created_at: datetime
    died_at: datetime
    error: str


def dead_job(found: dict[str, Any], layout: RecordLayout | None) -> DeadJob:
    """Build a DeadJob from a row."""
    return DeadJob(
        found["position"],
        event_of(found, layout),
        found["attempts"],
        found["first_failed_at"],
        found["last_failed_at"],
        found["error"],
    )


def redrive(conn: psycopg.Connection[Any], positions: Sequence[int], table: str, rate: float = 0) -> int:
    """Requeue dead jobs in their original order and return the number requeued.

    `rate` is the number of jobs released per second, or 0 for no limit. Does not commit.
    """
    values = {"positions": list(positions), "interval": 1 / rate if rate else 0}
    return cursor_of(conn).execute(job_tables.compose("durable_redrive", table), values).rowcount


def discard(conn: psycopg.Connection[Any], positions: Sequence[int], table: str) -> int:
    """Delete jobs that have failed permanently, and return the number deleted. Does not commit.

    Their event ids stay in the inbox, so a redelivered event does not become a job again.
    """
    values = {"positions": list(positions)}
    return cursor_of(conn).execute(job_tables.compose("durable_discard", table), values).rowcount

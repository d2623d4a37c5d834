"""Find the jobs that an application has added with `put`, for `outboxctl trace`."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Any
from uuid import UUID

import psycopg
from psycopg.rows import dict_row
from psycopg.types.json import Jsonb

from outbox_consumers import sql
from outbox_consumers.failures.dead_letter import event_of


@dataclass(frozen=True, slots=True)
class StoredJob:
    """A row of the job table, without its payload. `state` is "cancelled" or the value of that column."""

    id: str
    consumer: str
    type: str
    key: str
    correlation_id: str | None
    causation_id: str | None
    state: str
    attempts: int
    error: str
    added_at: datetime
    due_at: datetime
    ended_at: datetime | None


def find_jobs(
    conn: psycopg.Connection[Any],
    table: str,
    consumer: str | None,
    *,
    job_id: str | None,
    key: str | None,
    correlation: str | None,
    since: datetime | None,
    limit: int,
) -> list[StoredJob]:
    """Return the newest `limit` jobs with this id, key or correlation id, oldest first."""
    values = {
        "consumer": consumer,
        "id": _as_uuid(job_id or correlation),
        "key": None if key is None else key.encode(),
        "header": None if correlation is None else Jsonb([["correlation_id", correlation]]),
        "since": since,
        "limit": limit,
    }
    rows = psycopg.Cursor(conn, row_factory=dict_row).execute(sql.of(table)["account_find_jobs"], values)
    return [_job_from(row) for row in reversed(rows.fetchall())]


def _as_uuid(text: str | None) -> UUID | None:
    with suppress(ValueError):
        return UUID(text or "")
    return None


def _job_from(row: dict[str, Any]) -> StoredJob:
    event = event_of(row)
    is_cancelled = row["state"] == "done" and bool(row["error"])  # a success removes the error
    return StoredJob(
        str(event.id),
        row["consumer"],
        event.type,
        event.key,
        event.correlation_id,
        event.causation_id,
        "cancelled" if is_cancelled else row["state"],
        row["attempts"],
        "" if is_cancelled else row["error"],
        row["created_at"],
        row["due_at"],
        row["ended_at"],
    )

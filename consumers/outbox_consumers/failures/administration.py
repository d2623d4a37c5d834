"""List, retry and discard dead letters (Consumer) and dead jobs (DurableInbox) through one interface."""

from __future__ import annotations

import heapq
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Any

import psycopg

from outbox_consumers.event import Event
from outbox_consumers.failures import dead_letter
from outbox_consumers.failures.dead_letter import (
    EPOCH,
    EVENT,
    JOB,
    PARKED,
    RETRY_SHIFT,
    DeadLetterFilter,
    ListCursor,
    event_of,
)
from outbox_consumers.records.record_layout import RecordLayout


def find(
    conn: psycopg.Connection[Any], wanted: DeadLetterFilter, table: str, kinds: Sequence[str] = (EVENT, JOB)
) -> list[dict[str, Any]]:
    """List dead letters, dead jobs or parked events, oldest first. Payloads and headers are omitted.

    Each entry has a `kind` and a pagination `cursor` for fetching the entries after it.
    """
    lists = [dead_letter.find(conn, wanted, table, kind, whole=False) for kind in kinds]
    entries = list(heapq.merge(*lists, key=lambda entry: entry["last_failed_at"]))[: wanted.limit]
    cursor = wanted.after
    for entry in entries:
        entry["cursor"] = cursor = cursor_after(entry, cursor)
    return entries


def cursor_after(entry: dict[str, Any], before: ListCursor) -> ListCursor:
    """Return the pagination cursor that follows `entry`. `before` is the previous cursor."""
    if entry["kind"] == EVENT:
        return replace(before, letter=entry["position"])
    if entry["kind"] == PARKED:
        return replace(before, job=entry["position"] + RETRY_SHIFT)
    microseconds = (entry["last_failed_at"] - EPOCH) // timedelta(microseconds=1)
    return ListCursor(before.letter, entry["position"], microseconds)


def read_whole(
    conn: psycopg.Connection[Any], entries: Sequence[dict[str, Any]], table: str
) -> Iterator[dict[str, Any]]:
    """Yield each entry from `find` with its payload and headers, skipping entries deleted since then."""
    for entry in entries:
        for whole in dead_letter.find(
            conn, DeadLetterFilter(position=entry["position"]), table, entry["kind"]
        ):
            yield entry | whole


def retry(
    conn: psycopg.Connection[Any],
    entries: Sequence[dict[str, Any]],
    table: str,
    rate: float = 0,
    earlier: int = 0,
) -> list[dict[str, Any]]:
    """Queue the dead letters and dead jobs in `entries` for another attempt. Returns those still there.

    Does not commit. Consumers pick up the entries about a second after the caller commits. Entries
    with the same key keep their order.

    A dead letter is moved to the job table as a parked event. The attempts are counted from zero again.

    `rate` is the number of entries to release to consumers per second, or 0 for no limit.
    `earlier` is the number of entries that this transaction has already queued, which are released first.
    """
    changed = {
        kind: dead_letter.retry(conn, one, table, rate, kind, earlier) for kind, one in _positions(entries)
    }
    return [entry for entry in entries if entry["position"] in changed[entry["kind"]]]


def discard(
    conn: psycopg.Connection[Any], entries: Sequence[dict[str, Any]], table: str
) -> list[dict[str, Any]]:
    """Delete the dead letters and dead jobs in `entries`, and return those that still were.

    Their ids stay in the inbox, marked as discarded. Does not commit.
    """
    changed = {kind: dead_letter.discard(conn, one, table, kind) for kind, one in _positions(entries)}
    return [entry for entry in entries if entry["position"] in changed[entry["kind"]]]


def _positions(entries: Sequence[dict[str, Any]]) -> Iterator[tuple[str, list[int]]]:
    for kind in (EVENT, JOB):
        if positions := [entry["position"] for entry in entries if entry["kind"] == kind]:
            yield kind, positions


@dataclass(frozen=True, slots=True)
class DeadJob:
    """A job that was rejected or failed its last attempt. Includes the event, error and traceback."""

    position: int
    event: Event
    attempts: int
    created_at: datetime
    died_at: datetime
    error: str
    traceback: str | None = None


def dead_job(row: dict[str, Any], layout: RecordLayout | None) -> DeadJob:
    """Build a DeadJob from a row of `dead_letter.find`.

    In that row, `first_failed_at` is the time at which the job was added.
    """
    return DeadJob(
        row["position"],
        event_of(row, layout),
        row["attempts"],
        row["first_failed_at"],
        row["last_failed_at"],
        row["error"],
        row["traceback"],
    )

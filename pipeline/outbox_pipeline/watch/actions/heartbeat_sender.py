"""Keep an idle replication slot advancing by writing a row to the heartbeat table at regular intervals.

A slot's `confirmed_flush_lsn` advances only when the connector delivers something. If the outbox is
idle while other tables change, PostgreSQL therefore retains more and more WAL. The row gives
the connector something to deliver.

Debezium's own heartbeats (`heartbeat.interval.ms`) are not a safe alternative. They can store an
offset of type BEGIN, and restarting from that offset loses rows (Debezium dbz#76, unfixed in 3.8.0).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass
from typing import Any

import psycopg

from outbox_connectors.definition import Definition
from outbox_connectors.errors import Failed, Refused, Unreachable
from outbox_connectors.shared.service import backoff
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.connect import heartbeats
from outbox_pipeline.connect.heartbeats import Heartbeat
from outbox_pipeline.servers import postgres
from outbox_pipeline.servers.postgres import lsn, slots

APPLICATION_NAME = slots.HEARTBEAT_SENDER  # identifies heartbeat senders in pg_stat_activity
FIRST_PAUSE_SECONDS = 0.5
LONGEST_PAUSE_SECONDS = 30.0


@dataclass(slots=True)
class HeartbeatCounts:
    """The number of heartbeats that were sent, and the number of attempts that failed."""

    sent: int = 0
    failed: int = 0
    last_lsn: str = ""


def total(shards: Sequence[HeartbeatCounts]) -> HeartbeatCounts:
    """Add up the heartbeats of a pipeline's shards."""
    return HeartbeatCounts(
        sum(one.sent for one in shards), sum(one.failed for one in shards), shards[-1].last_lsn
    )


def send_once(shard: Definition, *, only_ours: bool) -> HeartbeatCounts:
    """Send one heartbeat.

    Raises Refused if the heartbeat could block the connector. Raises Failed if the write fails.
    """
    with postgres.connect_as_admin(shard, APPLICATION_NAME) as conn:
        with closing(heartbeats.HeartbeatCheck(shard)) as check:
            reason = check.why_not(only_ours=only_ours)
        if reason:
            raise Refused(f"no heartbeat is sent: {reason}", remedy=f"see {outboxctl('plan')}")
        try:
            return HeartbeatCounts(sent=1, last_lsn=lsn.text(heartbeats.write(conn, shard).position))
        except psycopg.Error as error:
            raise Failed(
                f"no heartbeat: {problem_of(error)}", where=f"database {shard.postgres.database}"
            ) from error


def pause_after(failures: int, interval_seconds: float) -> float:
    """Return the retry delay in seconds after `failures` consecutive failures.

    The delay doubles each time, up to the heartbeat interval or 30 s, whichever is shorter.
    """
    longest = min(LONGEST_PAUSE_SECONDS, max(interval_seconds, FIRST_PAUSE_SECONDS))
    return backoff.delay(failures, FIRST_PAUSE_SECONDS, longest)


def next_due(due: float, now: float, interval_seconds: float) -> float:
    """Return when to send the next heartbeat.

    Missed heartbeats are skipped, not sent in a burst.
    """
    return due + interval_seconds if due + interval_seconds > now else now + interval_seconds


def problem_of(error: Exception) -> str:
    """Format a heartbeat error as a single line, without the text of the SQL statement."""
    primary = error.diag.message_primary if isinstance(error, psycopg.Error) else None
    return primary or " ".join(str(error).split())


def run(
    connect: Callable[[], psycopg.Connection[Any]],
    shard: Definition,
    *,
    interval_seconds: float,
    stopped: Callable[[], bool],
    sleep: Callable[[float], object],
    clock: Callable[[], float],
    report: Callable[[str], None],
    counts: HeartbeatCounts,
    on_sent: Callable[[Heartbeat], None] = lambda heartbeat: None,
    why_not: Callable[[], str | None] = lambda: None,
) -> None:
    """Send a heartbeat every `interval_seconds` until `stopped()` is true, reconnecting as needed.

    `connect` opens an autocommit connection. While `why_not` returns a reason, heartbeats are skipped and the
    connection is closed. `sleep` should return early when a stop is requested.
    """
    conn: psycopg.Connection[Any] | None = None
    withheld: str | None = None  # why the last heartbeat was not sent
    failures = 0
    due = clock()
    try:
        while not stopped():
            reason = why_not()
            if reason or withheld:
                _report_withheld(withheld, reason, report)
                due = clock()
                withheld = reason
            if reason:
                _close(conn)
                conn = None
                sleep(min(interval_seconds, LONGEST_PAUSE_SECONDS))
                continue
            try:
                conn = conn or connect()
                heartbeat = heartbeats.write(conn, shard)
            except (psycopg.Error, Unreachable) as error:
                _close(conn)
                conn = None
                failures += 1
                counts.failed += 1
                if failures == 1:
                    report(f"no heartbeat: {problem_of(error)}; retrying")
                sleep(pause_after(failures, interval_seconds))
                continue
            counts.last_lsn = lsn.text(heartbeat.position)
            if failures:
                report(f"heartbeats have resumed at {counts.last_lsn}, after {failures} failed attempts")
                failures = 0
            counts.sent += 1
            on_sent(heartbeat)
            due = next_due(due, clock(), interval_seconds)
            sleep(max(0.0, due - clock()))
    finally:
        _close(conn)


def _report_withheld(before: str | None, now: str | None, report: Callable[[str], None]) -> None:
    if now and now != before:
        report(f"no heartbeat is sent: {now}")
    elif now is None:
        report("heartbeats have resumed, because the connector now captures them")


def _close(conn: psycopg.Connection[Any] | None) -> None:
    if conn is not None:
        conn.close()

"""Maintain the inbox while its consumers run: create daily partitions and remove expired ids.

Each process runs the maintenance on a separate thread and connection, soon after startup and then about
hourly. Each step is a transaction with an advisory lock, so only one process works at a time, even behind a
pooler.

Expired ids are found by sampling the inbox. They are deleted in small batches, which do not block handlers.
If the inbox has daily partitions, maintenance creates and drops partitions instead. This requires that the
role owns the inbox and can lock it immediately.
"""

from __future__ import annotations

import logging
import random
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from functools import partial
from typing import Any, Final, Literal, TypeAlias, TypeVar

import confluent_kafka
import psycopg
from psycopg import errors

from outbox_connectors.errors import OutboxError
from outbox_connectors.shared.text.shell import outboxctl
from outbox_consumers import sql
from outbox_consumers.errors import Failed, UsageError
from outbox_consumers.failures.dead_letter import describe
from outbox_consumers.handlers.database import Database
from outbox_consumers.inbox import retention
from outbox_consumers.inbox.claims import cursor_of
from outbox_consumers.inbox.retention import MARGIN, Partition, RetentionPlan
from outbox_consumers.inbox.sampling import BlockSample, choose_sample
from outbox_consumers.kafka.kafka_settings import connection_settings
from outbox_consumers.kafka.offsets import read_offsets_at
from outbox_consumers.kafka.topic_listing import RETENTION_SECONDS, TopicListing, read_retentions
from outbox_consumers.records.subscription import includes_topic

log = logging.getLogger("outbox_consumers")

IdRetention: TypeAlias = timedelta | Literal["forever"] | None
T = TypeVar("T")

FIRST_RUN_SECONDS = 2.0
PAUSE_SECONDS = 3600.0
MIN_SAMPLE_BLOCKS = 1024  # 8 MB, or about 140,000 ids
TURN_SECONDS: Final = 1.0  # between two tries to get the advisory lock
STOP_SECONDS: Final = 1.0
LOCK_TIMEOUT: Final = "50ms"  # claims queue behind a statement that waits for the inbox's lock
# To create a day, PostgreSQL reads the default partition while claims wait. Today's ids are moved out of it,
# too. These sizes of that partition keep the wait at some tens of milliseconds.
MAX_BYTES_TO_READ: Final = 32_000_000
MAX_BYTES_TO_MOVE: Final = 1_000_000
_BUSY: Final = (errors.LockNotAvailable, errors.DeadlockDetected)
_CENTURY: Final = timedelta(days=36_500)


class _StopRequested(Exception):
    """The process is stopping, so the remaining maintenance is left for the next run."""


@dataclass(frozen=True, slots=True)
class InboxMaintenance:
    """Determines the retention period of one consumer's ids, and removes expired ids."""

    consumer: str
    kafka: Mapping[str, Any]
    topics: Sequence[str]
    id_retention: IdRetention
    also: tuple[str, ...] = ()  # other names under which the application writes to the inbox

    def __post_init__(self) -> None:
        is_span = isinstance(self.id_retention, timedelta) and timedelta(0) < self.id_retention <= _CENTURY
        if not is_span and self.id_retention not in (None, "forever"):
            raise UsageError(
                f"id_retention={self.id_retention!r} is not valid",
                remedy='use a timedelta, such as timedelta(days=30), or "forever"',
            )

    def read_window(self, requested: timedelta | None = None) -> timedelta | None:
        """Return how long ids must be kept, or None if forever. See `Consumer._read_id_window`.

        This reads the retention of the consumer's topics from Kafka, if it has any topics.
        """
        if not self.topics:
            return self._window_of({}, requested)
        listing = TopicListing(self.kafka, RETENTION_SECONDS)
        return self._window_of(read_retentions(listing, self._find_topics(listing, self.topics)), requested)

    @contextmanager
    def run_in_background(self, database: Database) -> Iterator[None]:
        """Maintain the inbox in the background during the block. A failure is logged, never raised."""
        stopped = threading.Event()
        thread = threading.Thread(
            target=self._repeat, args=(database, stopped), name="outbox maintenance", daemon=True
        )
        thread.start()
        try:
            yield
        finally:
            stopped.set()
            thread.join(STOP_SECONDS)

    def _repeat(self, database: Database, stopped: threading.Event) -> None:
        """Run maintenance shortly after startup and then about hourly, until `stopped` is set.

        Failures are logged. Returns immediately if ids are kept forever, which is the default for an
        application without topics.
        """
        if self.id_retention == "forever" or not (self.topics or self.id_retention):
            return

        pause = FIRST_RUN_SECONDS
        while not stopped.wait(pause):
            # Do not use the global generator, which the application may have seeded.
            pause = PAUSE_SECONDS * random.SystemRandom().uniform(0.75, 1.25)
            try:
                with database.connect_briefly("outbox maintenance") as conn:
                    self._maintain(_Steps(conn, database.table, stopped))
            except Exception as error:
                if not stopped.is_set():
                    log.warning("%s: old ids stay in the inbox for now: %s", self.consumer, _reason(error))

    def _maintain(self, steps: _Steps) -> None:
        """Create the coming days' partitions and remove expired ids, unless ids must be kept forever.

        Partitions are created and dropped only if the role owns the inbox. Kafka is queried only if there may
        be something to do. Raises Failed if the window cannot be verified.
        """
        conn = steps.conn
        table = steps.table
        # All processes read the same blocks within one hour, so only the first has to fetch them from disk.
        sample = choose_sample(conn, table, MIN_SAMPLE_BLOCKS, seed=int(time.time() / PAUSE_SECONDS))
        values = {"inbox": sql.table(table).as_string(None), "consumer": self.consumer, "age": MARGIN}
        ((seconds, owner, has_old_rows),) = cursor_of(conn).execute(
            sql.compose("read_maintenance_facts", table, sample=sample.clause), values
        )
        now = datetime.fromtimestamp(seconds, UTC)
        partitions = retention.read_partitions(conn, table) if owner else ()

        # The shortest possible window shows, without querying Kafka, whether there can be anything to do.
        at_most = retention.plan(partitions, now, MARGIN, [self.consumer])
        days = days_to_create(at_most, partitions, now.date())
        if not (has_old_rows or days or at_most.drop):
            return

        window = self._verify_window(conn, table, now)
        if window is None:  # daily partitions would only pile up
            return

        with suppress(*_BUSY):
            for day in days:
                steps.run(partial(conn.execute, retention.create_day_statement(table, day)))
        todo = retention.plan(partitions, now, window, [self.consumer, *self.also])
        self._remove_expired(steps, todo, sample)

    def _remove_expired(self, steps: _Steps, todo: RetentionPlan, sample: BlockSample) -> None:
        """Renew the ids that are still needed, drop expired partitions, and delete the other expired ids.

        Dropping a partition briefly locks the whole inbox, which blocks claims. If the lock is not available,
        the partition's expired ids are deleted instead.
        """
        conn = steps.conn
        table = steps.table
        for consumer in todo.consumers:
            steps.run(partial(retention.renew_claims, conn, table, consumer))

        with suppress(*_BUSY, errors.UndefinedTable):  # the latter: another process has dropped the day
            for partition in retention.spare_others(conn, table, todo).drop:
                steps.run(partial(retention.drop_day, conn, table, partition, todo))
                log.info("%s: dropped the expired partition %s", self.consumer, partition.name)

        total = 0
        for consumer in todo.consumers:
            total += retention.prune(conn, table, consumer, todo.before, sample, steps.run)
        if total:
            log.info("%s: deleted %d expired ids from the inbox", self.consumer, total)

    def _verify_window(self, conn: psycopg.Connection[Any], table: str, now: datetime) -> timedelta | None:
        """Return how long to keep ids, considering every topic that this consumer has ever read.

        Raises Failed if it cannot verify that all records in these topics are within that window.
        """
        statement = sql.of(table)["read_topics_of_consumer"]
        known = cursor_of(conn).execute(statement, {"consumer": self.consumer}).fetchall()
        remedy = f"if that is no longer the case, delete the obsolete rows from {table}_group"
        if not self.topics:
            if known:
                raise Failed("another application with the same name reads from Kafka", remedy=remedy)
            return self._window_of({}, None)

        listing = TopicListing(self.kafka, RETENTION_SECONDS)
        names = self._find_topics(listing, [*self.topics, *(topic for _, topic in known)])
        for cluster, _ in known:
            if cluster != listing.cluster_id:
                raise Failed(f"this consumer has also read from the Kafka cluster {cluster}", remedy=remedy)

        window = self._window_of(read_retentions(listing, names), None)
        if window is not None:
            self._refuse_older_records(listing, names, now - window + MARGIN / 2)
        return window

    def _refuse_older_records(self, listing: TopicListing, names: Collection[str], moment: datetime) -> None:
        """Raise Failed if a partition begins with a record from before `moment`.

        Kafka deletes segments in order, based on the newest timestamp in each. A single record with a future
        timestamp can therefore keep records far longer than retention.ms.
        """
        partitions: list[tuple[str, int]] = []
        for name, (_, count) in listing.describe(names, RETENTION_SECONDS).items():
            partitions += [(name, partition) for partition in range(count)]

        # This client joins no group. The same request of AdminClient can crash the process.
        settings = connection_settings(self.kafka) | {"group.id": self.kafka["group.id"], "log_level": 0}
        with closing(confluent_kafka.Consumer(settings)) as client:
            oldest = read_offsets_at(client, partitions, 0)
            recent = read_offsets_at(client, partitions, int(moment.timestamp() * 1000))

        for (topic, partition), offset in oldest.items():
            if offset >= 0 and offset != recent[topic, partition]:
                raise Failed(
                    f"{topic}/{partition} still has records from before {moment:%Y-%m-%d}, "
                    "which its retention.ms should have removed",
                    remedy="set id_retention to more than the age of its oldest record",
                )

    def _find_topics(self, listing: TopicListing, wanted: Sequence[str]) -> list[str]:
        names = [name for name in sorted(listing.read_names(wanted)) if includes_topic(wanted, name)]
        if not names:
            raise Failed(f"no such topic: {', '.join(self.topics)}")
        return names

    def _window_of(
        self, kept: Mapping[str, timedelta | None], requested: timedelta | None
    ) -> timedelta | None:
        """Return how long to keep ids, or None for forever. `kept` holds the retention of each topic.

        The minimum is the longest retention plus MARGIN (one day). A shorter `requested` raises
        RefusedWindow, whereas a shorter `id_retention` is extended.
        """
        if requested is not None:
            return retention.window_of(kept, requested)
        needed = retention.window_of(kept, None)
        if isinstance(self.id_retention, timedelta) and needed is not None:
            return max(needed, self.id_retention)
        return needed if kept and self.id_retention is None else None


@dataclass(frozen=True, slots=True)
class _Steps:
    conn: psycopg.Connection[Any]
    table: str
    stopped: threading.Event

    def run(self, step: Callable[[], T]) -> T:
        """Wait for the maintenance lock, run `step` in that transaction, commit, and return its result.

        The step waits at most LOCK_TIMEOUT for any other lock. Raises _StopRequested once `stopped` is set.
        """
        values = {"inbox": sql.table(self.table).as_string(None), "lock_timeout": LOCK_TIMEOUT}
        while not self.stopped.is_set():
            with self.conn.transaction():
                ((our_turn, _),) = cursor_of(self.conn).execute(sql.get("lock_maintenance"), values)
                if our_turn:
                    return step()
            self.stopped.wait(TURN_SECONDS)
        raise _StopRequested


def days_to_create(todo: RetentionPlan, partitions: Sequence[Partition], today: date) -> list[date]:
    """Return the days whose missing partitions can be created without blocking claims for long."""
    default = next((partition for partition in partitions if partition.day is None), None)
    if default is None or default.bytes > MAX_BYTES_TO_READ:
        return []
    return [day for day in todo.create if day > today or default.bytes <= MAX_BYTES_TO_MOVE]


def _reason(error: Exception) -> str:
    if isinstance(error, errors.InsufficientPrivilege):
        return f"{error.diag.message_primary}; run {outboxctl('inbox init')} again, with this role's --grant"
    return str(error) if isinstance(error, OutboxError) else describe(error)

"""Compare the ids of rows in tables with the ids of records in topics, in constant memory.

Only this module decides which rows are published; audit, recover, switch, prune and the start of a relay use
it. Ids are spooled to temporary files, 16 bytes each, and compared one bucket at a time, so memory use is the
same for a thousand ids and for a hundred million.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final, Self

import psycopg
from psycopg import sql
from psycopg.rows import TupleRow

from outbox_connectors.definition import CaptureShard, Definition
from outbox_pipeline.ids import in_tables
from outbox_pipeline.ids.in_inbox import ExpectedEvents
from outbox_pipeline.ids.in_topics import Topics
from outbox_pipeline.ids.own_topics import OwnTopics
from outbox_pipeline.ids.spool import Spool, temporary_spool
from outbox_pipeline.servers.outbox_shape import OutboxShape

Connection = psycopg.Connection[TupleRow]
# The assumed maximum difference between the clocks of writers and brokers. If ids are not found in this
# range, the topics are read from their beginning.
CLOCK_TOLERANCE: Final = timedelta(hours=1)


@dataclass(frozen=True, slots=True)
class ComparedIds:
    """The ids of rows and of records in one bucket. An id falls into the same bucket on both sides."""

    rows: set[bytes]
    records: list[bytes]  # in the order of the topics; an id that was published twice appears twice

    @property
    def published(self) -> set[bytes]:
        """The ids of rows that are in a topic."""
        return self.rows.intersection(self.records)

    @property
    def missing(self) -> set[bytes]:
        """The ids of rows that are in no topic."""
        return self.rows.difference(self.records)


def compare(rows: Spool, records: Spool) -> Iterator[ComparedIds]:
    """Yield the ids of rows and records bucket by bucket, always in the same order."""
    for ours, theirs in zip(rows.buckets(), records.buckets(), strict=True):
        yield ComparedIds(set(ours), theirs)


def missing_ids(ids: set[bytes], chunks: Iterator[list[bytes]]) -> set[bytes]:
    """Return those of `ids` that are in none of the chunks. Stops once all are found."""
    missing = set(ids)
    for chunk in chunks:
        missing.difference_update(chunk)
        if not missing:
            break
    return missing


def missing_in_topics(
    definition: Definition, shape: OutboxShape, ids: set[bytes], oldest: datetime, own: OwnTopics | None
) -> set[bytes]:
    """Return those of `ids` that are in no topic. Stops once all are found.

    `oldest` is the time of the oldest of these events. Raises Unreachable.
    """
    missing = ids
    for begin in (oldest - CLOCK_TOLERANCE, None):
        with Topics(definition, shape, begin=begin, own=own) as topics:
            missing = missing_ids(missing, topics.to_the_end())
        if not missing:
            break
    return missing


@contextmanager
def spooled_rows(
    conn: Connection,
    shape: OutboxShape,
    tables: Sequence[sql.Identifier],
    *,
    since: datetime | None = None,
    until: int | None = None,
    shard: CaptureShard | None = None,
) -> Iterator[Spool]:
    """Spool the ids of rows from one snapshot (see `in_tables.read`), for the duration of a block."""
    with temporary_spool() as rows:
        in_tables.read(conn, shape, tables, since, rows, until=until, shard=shard)
        yield rows


class SpooledTopics:
    """The ids of a pipeline's records, spooled by `read_on`. Use it as a context manager.

    The arguments are those of `Topics`.
    """

    def __init__(
        self,
        definition: Definition,
        shape: OutboxShape,
        *,
        begin: datetime | None = None,
        since: datetime | None = None,
        own: OwnTopics | None,
        expected: ExpectedEvents | None = None,
    ) -> None:
        with ExitStack() as opened:
            self.ids = opened.enter_context(temporary_spool())
            self.topics = opened.enter_context(
                Topics(definition, shape, begin=begin, since=since, own=own, expected=expected)
            )
            self._opened = opened.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._opened.close()

    def read_on(self) -> int:
        """Read up to the current end of every topic; a further call reads only newer records.

        Returns the number of ids spooled so far. Raises Unreachable.
        """
        for chunk in self.topics.to_the_end():
            self.ids.add(chunk)
        return self.ids.count

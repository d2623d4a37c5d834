"""Find out which outbox rows have been published, by comparing their ids with the ids in the Kafka topics.

Audit, recover, switch, prune and the relay's startup all use this module. The ids are written to temporary
files, 16 bytes each, and compared in small portions, so that a hundred million ids need little memory.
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
    """One portion of a comparison between the ids of outbox rows and the ids of Kafka records.

    To save memory, ids are split into buckets by their last byte and compared one bucket at a time. This
    object holds the row ids and the record ids of one bucket.
    """

    rows: set[bytes]
    records: list[bytes]  # in the order of the topics; an id that was published twice appears twice

    @property
    def published(self) -> set[bytes]:
        """The ids of the outbox rows for which a record was found in Kafka."""
        return self.rows.intersection(self.records)

    @property
    def missing(self) -> set[bytes]:
        """The ids of rows that were not found in any topic."""
        return self.rows.difference(self.records)


def compare(rows: Spool, records: Spool) -> Iterator[ComparedIds]:
    """Compare the ids of outbox rows with the ids of Kafka records, yielding one result per bucket of ids.

    Only one bucket is in memory at a time. The buckets always come in the same order.
    """
    for ours, theirs in zip(rows.buckets(), records.buckets(), strict=True):
        yield ComparedIds(set(ours), theirs)


def missing_ids(ids: set[bytes], chunks: Iterator[list[bytes]]) -> set[bytes]:
    """Return the `ids` that occur in none of the lists in `chunks`. Stops reading once all are found."""
    missing = set(ids)
    for chunk in chunks:
        missing.difference_update(chunk)
        if not missing:
            break
    return missing


def missing_in_topics(
    definition: Definition, shape: OutboxShape, ids: set[bytes], oldest: datetime, own: OwnTopics | None
) -> set[bytes]:
    """Return the subset of `ids` not found in any of the pipeline's topics. Raises Unreachable.

    `oldest` is the timestamp of the oldest event in `ids`. To save time, the topics are first read from an
    hour before that timestamp. If ids are still missing, they are read again from the beginning. Reading
    stops as soon as all ids are found.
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
    """Copy the row ids of `tables` to temporary files, and yield them as a Spool.

    All tables are read from a single snapshot. See `in_tables.read` for the filter arguments.
    """
    with temporary_spool() as rows:
        in_tables.read(conn, shape, tables, since, rows, until=until, shard=shard)
        yield rows


class SpooledTopics:
    """A context manager that reads a pipeline's Kafka topics and saves the event ids to temporary files.

    Call `read_on` to read the topics. The ids are then available through the attribute `ids`. The
    constructor takes the same arguments as the class `Topics`.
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
        """Read every topic up to its current end, and add the event ids to `self.ids`.

        Continues from where the previous call stopped. Returns the total number of ids read so far. Raises
        Unreachable.
        """
        for chunk in self.topics.to_the_end():
            self.ids.add(chunk)
        return self.ids.count

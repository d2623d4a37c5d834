"""Count what a command reads: blocks of tables and their indexes, and records of Kafka.

Unlike times, these counts do not depend on the machine's load. Autovacuum's reads count too, so a test should
turn it off for its tables. Needs PostgreSQL 15 or later.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final
from unittest import mock

import psycopg
from confluent_kafka import Message

from outbox_pipeline.reconciliation import records
from outbox_pipeline.servers.kafka.offset_reader import Partition
from support.kept_sessions import close_sessions
from support.waiting import until

_SESSIONS: Final = """
    SELECT array_agg(pid) FROM pg_stat_activity
    WHERE datname = current_database() AND backend_type = 'client backend' AND usename = current_user
"""
_BLOCKS: Final = """
    SELECT relid, heap_blks_read + heap_blks_hit + coalesce(idx_blks_read + idx_blks_hit, 0)
    FROM pg_statio_user_tables WHERE relname LIKE %s
"""


@dataclass(slots=True)
class ReadCounts:
    """The blocks that were accessed, cached or not, and the records that the reconciliation has requested.

    The Kafka client also prefetches records beyond the requested range. They are not counted, because their
    number depends on how long the reading thread waits for a processor.
    """

    blocks: int = 0
    records: int = 0


def await_earlier_reads(conninfo: str) -> None:
    """Close the kept sessions, and wait until no process is left that could report its reads late.

    An idle session reports them up to ten seconds afterwards, and any other process when it has ended.
    """
    close_sessions(conninfo)
    others = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
    with psycopg.connect(conninfo, autocommit=True) as conn:
        until(lambda: not conn.execute(others).fetchall(), "the end of the earlier sessions")


@contextmanager
def count_reads(
    conninfo: str, *open_sessions: psycopg.Connection[Any], tables: str = "outbox%"
) -> Iterator[ReadCounts]:
    """Count the reads of the block, in the tables whose names are LIKE `tables`. Look at them afterwards.

    A session reports its reads when it ends, so this waits for those that the block has opened. Pass as
    `open_sessions` those that it uses and that stay open. Records are counted in this process only. The
    blocks of a table that the block drops are not counted.
    """
    counts = ReadCounts()
    add = records._Reading._add

    def count_and_add(reading: records._Reading, partition: Partition, messages: Sequence[Message]) -> None:
        counts.records += len(messages)
        add(reading, partition, messages)

    with psycopg.connect(conninfo, autocommit=True) as conn:

        def read_sessions() -> set[int]:
            ((pids,),) = conn.execute(_SESSIONS)
            return set(pids)

        def read_blocks() -> dict[int, int]:
            for session in open_sessions:
                session.execute("SELECT pg_stat_force_next_flush()")
                session.execute("SELECT")  # the flush has happened once the next statement runs
            return dict(conn.execute(_BLOCKS, (tables,)).fetchall())

        sessions_before, blocks_before = read_sessions(), read_blocks()
        with mock.patch.object(records._Reading, "_add", count_and_add):
            yield counts
        until(lambda: read_sessions() <= sessions_before, "the end of the sessions that have read")
        counts.blocks = sum(blocks - blocks_before.get(oid, 0) for oid, blocks in read_blocks().items())

"""Write logical messages: records in the write-ahead log that belong to no table.

Two kinds are in use: ticks, which advance an idle slot, and canaries, which prove delivery to Kafka. They
leave no row behind. Writing them needs EXECUTE on pg_logical_emit_message.
"""

from __future__ import annotations

from typing import Any

import psycopg

from outbox_pipeline import sql
from outbox_pipeline.servers import lsn


def emit(
    conn: psycopg.Connection[Any], prefix: str, content: str = "", *, transactional: bool = False
) -> int:
    """Write a logical message and return its position in the write-ahead log, in bytes.

    By default the message is not transactional: it is decoded even if the surrounding transaction never
    commits. PostgreSQL 17 and later flush it before this function returns. Earlier versions flush it in the
    background, within three times `wal_writer_delay`. That is 600 ms with the default settings.

    A transactional message is decoded when the caller's transaction commits. This function never commits and
    never retries.
    """
    query = sql.get("emit_message", conn.info.server_version // 10000)
    parameters = {"transactional": transactional, "prefix": prefix, "content": content}
    with psycopg.Cursor(conn) as cursor:
        row = cursor.execute(query, parameters).fetchone()
    assert row is not None  # a SELECT of one function call
    return lsn.parse(row[0])

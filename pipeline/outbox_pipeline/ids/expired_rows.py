"""Refuse to publish outbox rows that may have been delivered and have since expired from Kafka.

Once retention or compaction has removed a row's record, the row looks as if it was never delivered.
Publishing the row again would make consumers receive an old event after newer ones.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from outbox_pipeline.errors import Refused
from outbox_pipeline.ids.comparison import SpooledTopics, compare
from outbox_pipeline.ids.spool import Spool
from outbox_pipeline.servers import outbox_shape
from outbox_pipeline.servers.outbox_shape import Connection, OutboxShape

IN_FLIGHT_SECONDS: Final = 5.0  # one partition may receive its records this much later than another
CHUNK: Final = 50_000


def refuse(
    conn: Connection,
    shape: OutboxShape,
    rows: Spool,
    records: SpooledTopics,
    *,
    sleep: Callable[[float], None] = time.sleep,
) -> None:
    """Raise Refused if outbox rows that are missing from Kafka may already have been delivered.

    A delivered row looks missing once retention or compaction has removed its record. Publishing the
    row again would repeat an old event. This function suspects such a removal in three cases:

    - A missing row is older than a row that was found in Kafka.
    - All rows are missing, and retention has deleted records from the topics.
    - All rows are missing, and `apply` did not create the table: a poller may have sent them without ids.

    `rows` holds the event ids in the outbox table, and `records` holds the event ids in the topics. The
    caller must have read the table before the topics.
    """
    published = _ranges(conn, shape, (part.published for part in compare(rows, records.ids)), None)
    newest = max((last for _, _, last in published), default=None)
    if newest is None and shape.is_ours and not records.topics.trimmed():
        return

    def older() -> list[tuple[int, int, int]]:
        return list(_ranges(conn, shape, (part.missing for part in compare(rows, records.ids)), newest))

    if not older():
        return
    sleep(IN_FLIGHT_SECONDS)
    records.read_on()
    if found := older():
        counts, firsts, lasts = zip(*found, strict=True)
        raise Refused(
            f"{sum(counts):,} rows (column {shape.columns['position']}: {min(firsts)} to {max(lasts)}) are "
            "in no topic, but may have been delivered without ids, or Kafka may have removed their records",
            where=f"table {shape.table}",
            remedy="run the command again with --delivered-until N, where N is the position of the last "
            "row that your consumers have received; use 0 to publish all of these rows",
        )


def _ranges(
    conn: Connection, shape: OutboxShape, groups: Iterable[set[bytes]], before: int | None
) -> Iterator[tuple[int, int, int]]:
    """Look up the outbox rows with the ids in `groups`, and yield one summary per batch of rows.

    A summary is (row count, lowest position, highest position). A position is the number by which the outbox
    orders its rows. If `before` is given, only rows with a lower position are included.
    """
    query = shape.statement("ids_read_position_range")
    for ids in map(list, groups):
        for at in range(0, len(ids), CHUNK):
            wanted = {"ids": outbox_shape.values(conn, shape, ids[at : at + CHUNK]), "before": before}
            yield from (row for row in conn.execute(query, wanted) if row[0])

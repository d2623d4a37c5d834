"""Read millions of ids into temporary files, so that they can be compared with little memory.

The ids are split into buckets by their last byte, and only one bucket is loaded at a time.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path
from typing import Any, Final

from psycopg import sql

from outbox_connectors.errors import Failed
from outbox_pipeline import sql as statements
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.postgres import snapshots
from outbox_pipeline.servers.postgres.outbox_shape import OutboxShape
from outbox_pipeline.servers.state.local_state import find_temporary_folder

BUCKETS: Final = 128
ID_BYTES: Final = 16
_FLUSH_BYTES: Final = 1 << 16
PAGES: Final = 4096  # pages of 8 kB for each query, so that its result stays small


class Spool:
    """A collection of ids in the files of an empty folder."""

    def __init__(self, folder: Path) -> None:
        self.count = 0
        self._buffers = [bytearray() for _ in range(BUCKETS)]
        # Opened only while in use: an audit has several spools, and a process may be limited to 256 files.
        self._files = [folder / f"{number}" for number in range(BUCKETS)]

    def add(self, ids: Iterable[bytes]) -> None:
        """Add 16-byte ids to the collection.

        The last byte of an id determines its bucket. That byte is random in a UUID, so the buckets fill
        evenly. An entry may have extra bytes after the id. In that case, pass the entry size to `buckets` as
        `width`.
        """
        buffers = self._buffers
        count = 0
        for packed_id in ids:
            buffers[packed_id[15] & 127].extend(packed_id)
            count += 1
        self.count += count

        for number, buffer in enumerate(buffers):
            if len(buffer) >= _FLUSH_BYTES:
                self._flush(number, buffer)

    def clear(self) -> None:
        """Remove all ids."""
        self.count = 0
        for buffer, file in zip(self._buffers, self._files, strict=True):
            buffer.clear()
            file.unlink(missing_ok=True)

    def put(self, bucket: int, packed: bytes) -> None:
        """Append `packed`, a concatenation of 16-byte ids, to the given bucket."""
        self.count += len(packed) // ID_BYTES
        buffer = self._buffers[bucket]
        buffer += packed
        if len(buffer) >= _FLUSH_BYTES:
            self._flush(bucket, buffer)

    def _flush(self, number: int, buffer: bytearray) -> None:
        try:
            with self._files[number].open("ab") as file:
                file.write(buffer)
        except OSError as error:
            raise Failed(
                f"a temporary file cannot be written: {error.strerror}",
                where=str(self._files[number].parent),
                remedy="free disk space, or set TMPDIR to a folder with more space",
            ) from error
        buffer.clear()

    def buckets(self, width: int = ID_BYTES) -> Iterator[list[bytes]]:
        """Yield the stored entries as one list per bucket.

        Each list is in insertion order. You can still add entries after reading. `width` is the size of one
        entry in bytes.
        """
        for number, file in enumerate(self._files):
            data = (file.read_bytes() if file.exists() else b"") + self._buffers[number]
            yield [data[at : at + width] for at in range(0, len(data), width)]


@contextmanager
def open_spool() -> Iterator[Spool]:
    """Create a Spool, an on-disk collection of ids, and delete its files after the `with` block."""
    with tempfile.TemporaryDirectory(prefix="outbox-ids-", dir=find_temporary_folder()) as folder:
        yield Spool(Path(folder))


def read_events(
    conn: Connection,
    shape: OutboxShape,
    tables: Sequence[sql.Identifier],
    since: datetime | None,
    types: Sequence[str],
    into: Spool,
) -> None:
    """Add the ids of the events in `tables` to `into`, filtered by `since` and `types`.

    An empty `types` selects all. The tables must have the outbox's columns, and are read from one snapshot.
    """
    queries = {table.as_string(conn): shape.statement("ids_read_rows", table=table) for table in tables}
    _read(conn, queries, {"since": since, "types": list(types)}, into)


def _read(conn: Connection, queries: Mapping[str, sql.Composed], values: dict[str, Any], into: Spool) -> None:
    """Run each table's query, a range of pages at a time.

    All queries share one snapshot, so that no row is read twice or missed.
    """
    with snapshots.locked_snapshot(conn, queries), conn.cursor(binary=True) as cursor:
        for table, query in queries.items():
            for pages in read_page_ranges(conn, table, PAGES):
                for bucket, packed in cursor.execute(query, values | pages, binary=True):
                    into.put(bucket, packed)


def read_page_ranges(conn: Connection, table: str, size: int) -> Iterator[dict[str, str]]:
    """Yield the parameters `from_row` and `to_row` for every `size` pages of `table`, a quoted name."""
    row = conn.execute(statements.get("ids_read_pages"), {"name": table}).fetchone()
    for page in range(0, row[0] if row else 0, size):
        yield {"from_row": f"({page},0)", "to_row": f"({page + size},0)"}

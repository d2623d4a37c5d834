"""Store millions of ids in temporary files, so that they can be compared with little memory.

The ids are split into buckets by their last byte, and only one bucket is loaded at a time.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import TracebackType
from typing import Final, Self

BUCKETS: Final = 128
ID_BYTES: Final = 16
_FLUSH_BYTES: Final = 1 << 16


class Spool:
    """An on-disk collection of ids. Use it as a context manager."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        self.count = 0
        self._buffers = [bytearray() for _ in range(BUCKETS)]
        # Opened only while in use: an audit has six spools, and a process may be limited to 256 files.
        self._files = [folder / f"{number}" for number in range(BUCKETS)]

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for file in self._files:
            file.unlink(missing_ok=True)

    def add(self, ids: Iterable[bytes]) -> None:
        """Add 16-byte ids to the collection.

        The last byte is random in a UUID, so the buckets fill evenly.
        """
        buffers = self._buffers
        count = 0
        for one in ids:
            buffers[one[15] & 127].extend(one)
            count += 1
        self.count += count
        for number, buffer in enumerate(buffers):
            if len(buffer) >= _FLUSH_BYTES:
                self._flush(number, buffer)

    def put(self, bucket: int, packed: bytes) -> None:
        """Append `packed`, a concatenation of 16-byte ids, to the given bucket."""
        self.count += len(packed) // ID_BYTES
        buffer = self._buffers[bucket]
        buffer += packed
        if len(buffer) >= _FLUSH_BYTES:
            self._flush(bucket, buffer)

    def _flush(self, number: int, buffer: bytearray) -> None:
        with self._files[number].open("ab") as file:
            file.write(buffer)
        buffer.clear()

    def buckets(self, width: int = ID_BYTES) -> Iterator[list[bytes]]:
        """Yield the stored entries as one list per bucket.

        Each list is in insertion order. You can still add entries after reading.

        `width` is the size of one entry in bytes.
        """
        for number, file in enumerate(self._files):
            data = (file.read_bytes() if file.exists() else b"") + self._buffers[number]
            yield [data[at : at + width] for at in range(0, len(data), width)]


@contextmanager
def temporary_spool() -> Iterator[Spool]:
    """Create a Spool, an on-disk collection of ids, and delete its files after the `with` block."""
    with tempfile.TemporaryDirectory(prefix="outbox-ids-") as folder, Spool(Path(folder) / "spool") as spool:
        yield spool

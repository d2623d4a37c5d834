"""A set of row positions, stored as a bitmap. A million consecutive rows take 150 kB before compression."""

from __future__ import annotations

import base64
import hashlib
import re
import struct
import zlib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from heapq import nlargest
from itertools import pairwise
from typing import Final

_SHIFT: Final = 12  # `position >> _SHIFT` is the index of its block
_BITS: Final = 1 << _SHIFT  # in a block
_BLOCK: Final = struct.Struct(f">q{_BITS // 8}s")  # a stored block: its index, then its bits
_LARGEST_BYTES: Final = 2**20 * _BLOCK.size  # of a stored set: four billion positions
_INDEX_BITS: Final = 63 - _SHIFT  # a position is a bigint
_RUN: Final = re.compile("1+")


@dataclass(frozen=True, slots=True)
class PositionSet:
    """An immutable set of integers. Bit `b` of `blocks[n]` stands for `n * 4096 + b`; no block is 0."""

    blocks: Mapping[int, int] = field(default_factory=dict)

    @classmethod
    def of(cls, positions: Iterable[int]) -> PositionSet:
        # Each block is built as binary digits, lowest first: setting a bit of an int would copy the int.
        digits: defaultdict[int, bytearray] = defaultdict(lambda: bytearray(b"0" * _BITS))
        mask, digit_one = _BITS - 1, ord("1")
        for position in positions:
            digits[position >> _SHIFT][position & mask] = digit_one
        return cls({index: int(block[::-1], 2) for index, block in digits.items()})

    @classmethod
    def union(cls, sets: Iterable[PositionSet]) -> PositionSet:
        blocks: dict[int, int] = {}
        for position_set in sets:
            if not blocks:
                blocks.update(position_set.blocks)
                continue
            for index, bits in position_set.blocks.items():
                blocks[index] = blocks.get(index, 0) | bits
        return cls(blocks)

    def __or__(self, other: PositionSet) -> PositionSet:
        return self.union((self, other))

    def __and__(self, other: PositionSet) -> PositionSet:
        few, many = sorted((self.blocks, other.blocks), key=len)
        return PositionSet(
            {index: both for index, bits in few.items() if (both := bits & many.get(index, 0))}
        )

    def __sub__(self, other: PositionSet) -> PositionSet:
        blocks = dict(self.blocks)
        for index, bits in (self & other).blocks.items():
            blocks[index] ^= bits
            if not blocks[index]:
                del blocks[index]
        return PositionSet(blocks)

    def __bool__(self) -> bool:
        return bool(self.blocks)

    def __len__(self) -> int:
        return sum(bits.bit_count() for bits in self.blocks.values())

    def __contains__(self, position: int) -> bool:
        return bool(self.blocks.get(position >> _SHIFT, 0) >> (position % _BITS) & 1)

    def __iter__(self) -> Iterator[int]:
        for start, stop in self._runs():
            yield from range(start, stop)

    @property
    def first(self) -> int:
        """The lowest position. Raises ValueError if the set is empty."""
        index = min(self.blocks)
        bits = self.blocks[index]
        lowest_bit = bits & -bits
        return index * _BITS + lowest_bit.bit_length() - 1

    @property
    def last(self) -> int:
        """The highest position. Raises ValueError if the set is empty."""
        index = max(self.blocks)
        return index * _BITS + self.blocks[index].bit_length() - 1

    def up_to(self, position: int) -> PositionSet:
        """Return the positions up to and including `position`."""
        edge, bit = divmod(position, _BITS)
        blocks = {index: bits for index, bits in self.blocks.items() if index < edge}
        if kept := self.blocks.get(edge, 0) & ((2 << bit) - 1):
            blocks[edge] = kept
        return PositionSet(blocks)

    def within(self, first: int, last: int) -> PositionSet:
        """Return the positions from `first` to `last`, both included."""
        low, high = first >> _SHIFT, last >> _SHIFT
        indexes = range(low, high + 1) if high - low < len(self.blocks) else self.blocks
        near = PositionSet({index: self.blocks[index] for index in indexes if index in self.blocks})
        return near.up_to(last) - near.up_to(first - 1)

    def parts(self, size: int) -> Iterator[PositionSet]:
        """Split the set, in ascending order, into sets of at most `size` (at least 4,096) positions."""
        indexes, step = sorted(self.blocks), max(1, size // _BITS)
        for start in range(0, len(indexes), step):
            yield PositionSet({index: self.blocks[index] for index in indexes[start : start + step]})

    def spans(self, most: int) -> list[tuple[int, int]]:
        """Return at most `most` ranges that cover the set, as (first, last) pairs in ascending order.

        The set is cut at the widest gaps between its blocks.
        """
        indexes = sorted(self.blocks)
        gaps = [(later - earlier, later) for earlier, later in pairwise(indexes) if later - earlier > 1]
        cuts = {later for _, later in nlargest(most - 1, gaps)}

        spans: list[tuple[int, int]] = []
        for index in indexes:
            block = PositionSet({index: self.blocks[index]})
            first = spans.pop()[0] if spans and index not in cuts else block.first
            spans.append((first, block.last))
        return spans

    def multirange(self) -> str:
        """Return the set as the text of a PostgreSQL int8multirange."""
        return "{" + ",".join(f"[{start},{stop})" for start, stop in self._runs()) + "}"

    def _runs(self) -> Iterator[tuple[int, int]]:
        """Yield each run of consecutive positions in a block as (start, exclusive end), in order."""
        for index in sorted(self.blocks):
            for run in _RUN.finditer(f"{self.blocks[index]:b}"[::-1]):
                yield index * _BITS + run.start(), index * _BITS + run.end()

    def encoded(self) -> str:
        """Return the set as text for the stored checkpoint."""
        return base64.b64encode(zlib.compress(self._packed(), 1)).decode()

    def digest(self) -> str:
        """Return a hash of the set. Unlike `encoded`, it does not depend on the zlib build."""
        return hashlib.sha256(self._packed()).hexdigest()

    def _packed(self) -> bytes:
        blocks = sorted(self.blocks.items())
        return b"".join(_BLOCK.pack(index, bits.to_bytes(_BITS // 8)) for index, bits in blocks)

    @classmethod
    def decoded(cls, text: str) -> PositionSet:
        """Decode the output of `encoded`. Raises ValueError, TypeError, struct.error or zlib.error."""
        stream = zlib.decompressobj()
        packed = stream.decompress(base64.b64decode(text), _LARGEST_BYTES)
        blocks = {index: int.from_bytes(bits) for index, bits in _BLOCK.iter_unpack(packed)}
        if not stream.eof or not all(blocks.values()) or any(abs(index) >> _INDEX_BITS for index in blocks):
            raise ValueError("not a set of positions")
        return cls(blocks)

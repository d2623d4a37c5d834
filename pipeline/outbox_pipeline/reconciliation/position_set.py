"""A set of row positions as a bitmap: a million consecutive rows take 150 kB, and far less when stored."""

from __future__ import annotations

import base64
import re
import struct
import zlib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

_SHIFT: Final = 12
_BITS: Final = 1 << _SHIFT
_BLOCK: Final = struct.Struct(f">q{_BITS // 8}s")
_LARGEST_BYTES: Final = 2**20 * _BLOCK.size  # of a stored set: four billion positions
_RUN: Final = re.compile("1+")


@dataclass(frozen=True, slots=True)
class PositionSet:
    """An immutable set of integers. Bit `b` of `blocks[n]` stands for `n * 4096 + b`; no block is 0."""

    blocks: Mapping[int, int] = field(default_factory=dict)

    @classmethod
    def of(cls, positions: Iterable[int]) -> PositionSet:
        digits: defaultdict[int, bytearray] = defaultdict(lambda: bytearray(b"0" * _BITS))
        last, one = _BITS - 1, ord("1")
        for position in positions:
            digits[position >> _SHIFT][position & last] = one
        return cls({number: int(block[::-1], 2) for number, block in digits.items()})

    @classmethod
    def union(cls, sets: Iterable[PositionSet]) -> PositionSet:
        blocks: dict[int, int] = {}
        for one in sets:
            if not blocks:
                blocks.update(one.blocks)
                continue
            for number, bits in one.blocks.items():
                blocks[number] = blocks.get(number, 0) | bits
        return cls(blocks)

    def __or__(self, other: PositionSet) -> PositionSet:
        return self.union((self, other))

    def __and__(self, other: PositionSet) -> PositionSet:
        few, many = sorted((self.blocks, other.blocks), key=len)
        return PositionSet({n: both for n, bits in few.items() if (both := bits & many.get(n, 0))})

    def __sub__(self, other: PositionSet) -> PositionSet:
        blocks = dict(self.blocks)
        for number, bits in (self & other).blocks.items():
            blocks[number] ^= bits
            if not blocks[number]:
                del blocks[number]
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
        number = min(self.blocks)
        bits = self.blocks[number]
        return number * _BITS + (bits & -bits).bit_length() - 1

    @property
    def last(self) -> int:
        """The highest position. Raises ValueError if the set is empty."""
        number = max(self.blocks)
        return number * _BITS + self.blocks[number].bit_length() - 1

    def up_to(self, position: int) -> PositionSet:
        edge, bit = divmod(position, _BITS)
        blocks = {number: bits for number, bits in self.blocks.items() if number < edge}
        if kept := self.blocks.get(edge, 0) & ((2 << bit) - 1):
            blocks[edge] = kept
        return PositionSet(blocks)

    def within(self, first: int, last: int) -> PositionSet:
        low, high = first >> _SHIFT, last >> _SHIFT
        numbers = range(low, high + 1) if high - low < len(self.blocks) else self.blocks
        near = PositionSet({number: self.blocks[number] for number in numbers if number in self.blocks})
        return near.up_to(last) - near.up_to(first - 1)

    def parts(self, size: int) -> Iterator[PositionSet]:
        """Split the set, in ascending order, into sets of at most `size` (at least 4,096) positions."""
        numbers, step = sorted(self.blocks), max(1, size // _BITS)
        for at in range(0, len(numbers), step):
            yield PositionSet({number: self.blocks[number] for number in numbers[at : at + step]})

    def multirange(self) -> str:
        return "{" + ",".join(f"[{start},{stop})" for start, stop in self._runs()) + "}"

    def _runs(self) -> Iterator[tuple[int, int]]:
        for number in sorted(self.blocks):
            for run in _RUN.finditer(f"{self.blocks[number]:b}"[::-1]):
                yield number * _BITS + run.start(), number * _BITS + run.end()

    def encoded(self) -> str:
        blocks = (_BLOCK.pack(n, bits.to_bytes(_BITS // 8)) for n, bits in sorted(self.blocks.items()))
        return base64.b64encode(zlib.compress(b"".join(blocks), 1)).decode()

    @classmethod
    def decoded(cls, text: str) -> PositionSet:
        """Read what `encoded` has written. Raises ValueError, TypeError, struct.error or zlib.error."""
        stream = zlib.decompressobj()
        packed = stream.decompress(base64.b64decode(text), _LARGEST_BYTES)
        blocks = {number: int.from_bytes(bits) for number, bits in _BLOCK.iter_unpack(packed)}
        if not stream.eof or not all(blocks.values()) or any(abs(number) >> 51 for number in blocks):
            raise ValueError("not a set of positions")
        return cls(blocks)

"""A set of a stream's offsets, at one bit per offset."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

BLOCK_OFFSETS: Final = 2048
"""Number of offsets in a block. Checkpoints depend on it."""


class OffsetSet:
    """A sparse bitmap. Its blocks are integers, so a copy shares them."""

    __slots__ = ("blocks",)

    def __init__(self) -> None:
        self.blocks: dict[int, int] = {}
        """The bits of each block that has any, by block number; the lowest offset is bit 0."""

    def __contains__(self, offset: int) -> bool:
        number, bit = divmod(offset, BLOCK_OFFSETS)
        return bool(self.blocks.get(number, 0) >> bit & 1)

    def __iter__(self) -> Iterator[int]:
        """Yield the offsets in ascending order."""
        for number, bits in sorted(self.blocks.items()):
            while bits:
                lowest = bits & -bits
                yield number * BLOCK_OFFSETS + lowest.bit_length() - 1
                bits ^= lowest

    def add(self, offset: int) -> None:
        number, bit = divmod(offset, BLOCK_OFFSETS)
        self.blocks[number] = self.blocks.get(number, 0) | 1 << bit

    def update(self, other: OffsetSet) -> None:
        for number, bits in other.blocks.items():
            self.blocks[number] = self.blocks.get(number, 0) | bits

    def drop_below(self, offset: int) -> None:
        first, bit = divmod(offset, BLOCK_OFFSETS)
        if first in self.blocks:
            self.blocks[first] &= -1 << bit
        self.blocks = {
            number: bits for number, bits in self.blocks.items() if number >= first and bits
        }

    def count_without(self, other: OffsetSet) -> int:
        """Return the number of offsets that are not in `other`."""
        return sum(
            (bits & ~other.blocks.get(number, 0)).bit_count()
            for number, bits in self.blocks.items()
        )

    def first_absent(self, start: int) -> int:
        """Return the lowest offset from `start` on that is not in the set."""
        number, bit = divmod(start, BLOCK_OFFSETS)
        while True:
            absent = ~self.blocks.get(number, 0) & (-1 << bit)
            lowest = (absent & -absent).bit_length() - 1
            if lowest < BLOCK_OFFSETS:
                return number * BLOCK_OFFSETS + lowest
            number, bit = number + 1, 0

"""The marks of a stream's dead letters: which were resent, and which dismissed.

They take two bits per retained offset, and hold nothing of the records.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Annotated, Final, TypeAlias

import msgspec

from cute_logger.common.dead_letters import LetterState
from cute_logger.storage.numbers import Number

from ...model.offset_set import BLOCK_OFFSETS, OffsetSet

_BLOCK_BYTES: Final = BLOCK_OFFSETS // 8
_BLOCKS_PER_SECTION: Final = 1_000
_Bits: TypeAlias = Annotated[bytes, msgspec.Meta(max_length=_BLOCK_BYTES)]


class LetterMarkRows(msgspec.Struct, frozen=True, array_like=True, tag=52):
    """Checkpoint section of a dead-letter stream. From feature level 8 on."""

    stream: str
    rows: list[tuple[Number, _Bits, _Bits]]
    """Each block's number, and its bits of closed and of resent letters, little-endian."""


class LetterMarks:
    """One stream's marks. A letter never becomes open again, and a resent one stays resent."""

    def __init__(self) -> None:
        self.closed = OffsetSet()
        """The letters that were resent or dismissed."""
        self._resent = OffsetSet()
        self.changes = 0
        """Number of calls of `mark` on this node, for caches."""

    def state_of(self, offset: int) -> LetterState:
        if offset not in self.closed:
            return "open"
        return "resent" if offset in self._resent else "dismissed"

    def mark(self, offsets: Iterable[int], *, is_resent: bool) -> None:
        self.changes += 1
        for offset in offsets:
            self.closed.add(offset)
            if is_resent:
                self._resent.add(offset)

    def drop_below(self, offset: int) -> None:
        self.closed.drop_below(offset)
        self._resent.drop_below(offset)

    def update(self, other: LetterMarks) -> None:
        self.closed.update(other.closed)
        self._resent.update(other._resent)

    def copy(self) -> LetterMarks:
        copied = LetterMarks()
        copied.closed.blocks = self.closed.blocks.copy()
        copied._resent.blocks = self._resent.blocks.copy()
        return copied

    def sections(self, stream: str) -> Iterator[LetterMarkRows]:
        """Yield at least one section, since it also says that the stream holds dead letters."""
        numbers = sorted(self.closed.blocks)
        for first in range(0, len(numbers) or 1, _BLOCKS_PER_SECTION):
            rows = [
                (number, _packed(self.closed, number), _packed(self._resent, number))
                for number in numbers[first : first + _BLOCKS_PER_SECTION]
            ]
            yield LetterMarkRows(stream, rows)

    def load(self, section: LetterMarkRows) -> None:
        for number, closed, resent in section.rows:
            self.closed.blocks[number] = int.from_bytes(closed, "little")
            if resent:
                self._resent.blocks[number] = int.from_bytes(resent, "little")


def _packed(offsets: OffsetSet, number: int) -> bytes:
    return offsets.blocks.get(number, 0).to_bytes(_BLOCK_BYTES, "little").rstrip(b"\0")

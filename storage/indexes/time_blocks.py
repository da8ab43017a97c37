"""Time blocks: the oldest and newest timestamp of a range of offsets, for skipping it in a scan.

A record's timestamp never changes, and records are only ever removed. So a block stays true through
trims, compaction, repair and snapshots, and so does any part of its offsets.

The file of a segment's blocks, little-endian:

    4 bytes   magic, with the format version
    u32 crc   CRC-32C of all that follows
    …         the identity of the disk, stream and segment
    i64 …     six numbers per block: the fields of `Block`
"""

from __future__ import annotations

import os
import struct
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from contextlib import suppress
from operator import attrgetter
from typing import Final, NamedTuple

from crc32c import crc32c

from ..batches.batch import BATCH_HEADER_SIZE, Batch
from ..errors import CorruptBatch
from ..filesystem import inherit_owner

BLOCK_BYTES: Final = 256 << 10
"""Cost at which a block ends, after a whole batch: decompressed bytes, plus some per record."""
_RECORD_COST: Final = 64
JOB_BLOCKS: Final = 8
"""Number of blocks that one call makes at most."""
_FILE_BYTES_MAX: Final = 16 << 20
_MAGIC: Final = b"CTB1"
_BLOCK: Final = struct.Struct("<6q")
_MIN: Final = -(2**63)
_MAX: Final = 2**63 - 1

_end_of = attrgetter("end")


class Block(NamedTuple):
    """The offsets `[start, end)`, whose timestamps are in `[oldest, low]` or `[high, newest]`.

    With two intervals, a device whose clock is years off does not make a block span those years.
    """

    start: int
    end: int
    oldest: int
    low: int
    high: int
    newest: int

    def overlaps(self, times: range) -> bool:
        """Return False if no record of the block has a timestamp in `times`."""
        return (times.start <= self.low and self.oldest < times.stop) or (
            times.start <= self.newest and self.high < times.stop
        )


def build_blocks(batches: Iterable[Batch]) -> tuple[list[Block], int]:
    """Return the blocks of the first of consecutive batches, in either order, and their cost.

    At least one batch is covered, and no further one after `JOB_BLOCKS` blocks or their cost.
    """
    blocks: list[Block] = []
    stamps: list[int] = []
    start, end, cost, total = _MAX, 0, 0, 0
    for batch in batches:
        if cost >= BLOCK_BYTES:
            if len(blocks) + 1 == JOB_BLOCKS or total >= JOB_BLOCKS * BLOCK_BYTES:
                break
            blocks.append(_block(start, end, stamps))
            stamps, start, end, cost = [], _MAX, 0, 0
        size = BATCH_HEADER_SIZE + _RECORD_COST * batch.count
        try:
            body = batch.unpacked()
            size += len(body)
            stamps += [batch.timestamp if row[3] is None else row[3] for row in batch.rows(body)[1]]
        except CorruptBatch:
            stamps += [_MIN, _MAX]  # never skipped: the read decides what to do about it
            size += BLOCK_BYTES
        start, end = min(start, batch.base_offset), max(end, batch.next_offset)
        cost, total = cost + size, total + size
    return [*blocks, _block(start, end, stamps)], total


def _block(start: int, end: int, stamps: list[int]) -> Block:
    if not stamps:
        return Block(start, end, _MAX, _MIN, _MAX, _MIN)
    stamps.sort()
    oldest, newest = stamps[0], stamps[-1]
    if oldest == newest or (oldest, newest) == (_MIN, _MAX):
        return Block(start, end, oldest, newest, oldest, newest)
    upper = bisect_right(stamps, (oldest + newest) // 2)
    return Block(start, end, oldest, stamps[upper - 1], stamps[upper], newest)


def merge_blocks(blocks: Sequence[Block]) -> Block:
    """Return one block for consecutive ones. It keeps the widest gap between their timestamps."""
    pairs = [pair for each in blocks for pair in (each[2:4], each[4:6]) if pair[0] <= pair[1]]
    start, end = blocks[0].start, blocks[-1].end
    if not pairs:
        return _block(start, end, [])
    pairs.sort()
    oldest = low = high = newest = pairs[0][0]
    for first, last in pairs:
        if first - newest > high - low:
            low, high = newest, first
        newest = max(newest, last)
    return Block(start, end, oldest, low, high, newest)


class SegmentBlocks:
    """The known blocks of one segment: ascending and disjoint, with gaps where none is known."""

    def __init__(self, blocks: Iterable[Block] = ()) -> None:
        self.blocks = list(blocks)

    def at(self, offset: int, within: range) -> Block | range:
        """Return the block that holds `offset`, or else the gap around it, cut to `within`."""
        blocks = self.blocks
        number = bisect_right(blocks, offset, key=_end_of)
        if number < len(blocks) and blocks[number].start <= offset:
            return blocks[number]
        start = max(within.start, blocks[number - 1].end) if number else within.start
        end = min(within.stop, blocks[number].start) if number < len(blocks) else within.stop
        return range(start, end)

    def first_gap(self, within: range) -> range | None:
        """Return the first offsets in `within` that no block covers."""
        offset = within.start
        while offset < within.stop:
            if isinstance(found := self.at(offset, within), range):
                return found
            offset = found.end
        return None

    def add(self, block: Block, within: range) -> None:
        """Fill the gaps in `within` that `block` covers."""
        left = range(max(block.start, within.start), min(block.end, within.stop))
        while gap := self.first_gap(left):
            number = bisect_right(self.blocks, gap.start, key=_end_of)
            self.blocks.insert(number, block._replace(start=gap.start, end=gap.stop))


def save_blocks(path: str, identity: bytes, blocks: Iterable[Block]) -> None:
    """Write blocks to `path` without syncing; a crash may leave the file corrupt."""
    rest = identity + b"".join([_BLOCK.pack(*each) for each in blocks])
    temporary = f"{path}.tmp"
    with open(temporary, "wb") as file:
        file.write(_file_header(rest) + rest)
    inherit_owner(temporary)
    os.replace(temporary, path)


def load_blocks(path: str, identity: bytes) -> list[Block] | None:
    """Return the blocks in a file; None if it is missing, damaged or of another `identity`."""
    with suppress(OSError, struct.error), open(path, "rb") as file:
        head = file.read(len(_file_header(b"")))
        rest = file.read(min(os.fstat(file.fileno()).st_size, _FILE_BYTES_MAX))
        if head == _file_header(rest) and rest.startswith(identity):
            return [Block(*each) for each in _BLOCK.iter_unpack(rest[len(identity) :])]
    return None


def _file_header(rest: bytes) -> bytes:
    return _MAGIC + crc32c(rest).to_bytes(4, "little")

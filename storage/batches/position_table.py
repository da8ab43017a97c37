"""Positions in the global order: the Raft entry, and the batch within it, that appended a record.

A batch's header has one position. A batch that compaction merged from several
has a table of their positions in front of its body, and `CODEC_POSITIONS` added to its codec:

    u32 size of the table │ msgpack [span, index minus the previous one, number, …] │ body

The table has three numbers for each run of offsets. The runs cover the batch's span, their
positions ascend, and the last one is the header's.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, TypeAlias

import msgspec

from ..errors import CorruptBatch
from ..filesystem import Buffer

CODEC_POSITIONS: Final = 16
_SIZE_BYTES: Final = 4

PositionRun: TypeAlias = tuple[int, int, int]
"""A range of records appended together: (end offset, Raft index, batch number in the entry)."""

_decoder = msgspec.msgpack.Decoder(list[int])


def with_positions(runs: Iterable[PositionRun], base_offset: int, body: bytes) -> bytes:
    """Return `body` with the table of `runs` in front of it."""
    numbers: list[int] = []
    start, before = base_offset, 0
    for end, index, number in runs:
        numbers += end - start, index - before, number
        start, before = end, index
    table = msgspec.msgpack.encode(numbers)
    return b"".join((len(table).to_bytes(_SIZE_BYTES, "little"), table, body))


def without_positions(body: Buffer) -> memoryview:
    """Return the records of a body that begins with a position table."""
    return memoryview(body)[_table_end(body) :]


def decode_positions(body: Buffer, base_offset: int, span: int) -> list[PositionRun]:
    """Return the runs in a body's position table. Raises CorruptBatch."""
    try:
        numbers = _decoder.decode(memoryview(body)[_SIZE_BYTES : _table_end(body)])
    except msgspec.MsgspecError as error:
        raise CorruptBatch(None, 0, f"invalid position table: {error}") from error
    if len(numbers) % 3 or sum(numbers[::3]) != span or min(numbers[::3]) < 1:
        raise CorruptBatch(None, 0, f"position table does not cover the batch's {span} offsets")
    runs: list[PositionRun] = []
    end, index = base_offset, 0
    for at in range(0, len(numbers), 3):
        end, index = end + numbers[at], index + numbers[at + 1]
        runs.append((end, index, numbers[at + 2]))
    return runs


def _table_end(body: Buffer) -> int:
    return _SIZE_BYTES + int.from_bytes(body[:_SIZE_BYTES], "little")

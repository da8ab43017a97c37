"""The records of one body, located but not decoded, for readers that want few of many.

Locating a record costs a third of decoding it, and leaves no object behind. A row is validated only
when it is decoded.
"""

from __future__ import annotations

import struct
from bisect import bisect_left
from itertools import accumulate

import msgspec

from ..errors import CorruptBatch
from ..filesystem import Buffer
from .record import Row, SparseRow


class _SecondItem(msgspec.Struct, array_like=True, gc=False):
    """An array of which only the second item is decoded."""

    before: msgspec.Raw
    row: Row


_finder = msgspec.msgpack.Decoder(list[msgspec.Raw])
_row_decoder = msgspec.msgpack.Decoder(Row)
_sparse_row_decoder = msgspec.msgpack.Decoder(SparseRow)
_second_decoder = msgspec.msgpack.Decoder(_SecondItem)
_ARRAY_16, _ARRAY_32 = 0xDC, 0xDD
_HEAD_BYTES = {_ARRAY_16: 3, _ARRAY_32: 5}
"""The size of a msgpack array header, keyed by its first byte; 1 for bytes not listed."""
_TWO_HEADS = struct.Struct(">BIBI")


def one_row(body: Buffer, number: int, count: int) -> Row:
    """Return one of the `count` rows of a dense body. Raises CorruptBatch.

    The rows before it get an array of their own, so that the decoder passes over all others without
    making an object: twice as fast as `PackedRows`.
    """
    heads = _TWO_HEADS.pack(_ARRAY_32, 1 + count - number, _ARRAY_32, number)
    try:
        return _second_decoder.decode(b"".join((heads, body[_HEAD_BYTES.get(body[0], 1) :]))).row
    except (msgspec.MsgspecError, UnicodeDecodeError, IndexError) as error:
        raise CorruptBatch(None, 0, f"invalid records: {error}") from error


class PackedRows:
    """The undecoded rows of one batch, accessed by row number from 0 and decoded on demand."""

    def __init__(self, body: Buffer, *, count: int, span: int) -> None:
        """Locate the rows. Raises CorruptBatch unless `body` is one array of `count` items."""
        try:
            self._rows = _finder.decode(body)
        except msgspec.MsgspecError as error:
            raise CorruptBatch(None, 0, f"invalid records: {error}") from error
        if len(self._rows) != count:
            reason = f"expected {count} records, got {len(self._rows)}"
            raise CorruptBatch(None, 0, reason)
        self._span = span
        self._is_dense = count == span

    def __len__(self) -> int:
        return len(self._rows)

    def bounds(self, body_size: int) -> list[int]:
        """Return where each row begins in the body, and where the last one ends."""
        sizes = [*map(len, self._rows)]
        return [*accumulate(sizes, initial=body_size - sum(sizes))]

    def number_of(self, delta: int) -> int:
        """Return the number of the first row at or after the relative offset `delta`.

        Returns the number of rows if there is none. Raises CorruptBatch.
        """
        if self._is_dense:
            return min(max(0, delta), len(self._rows))
        return bisect_left(range(len(self._rows)), delta, key=lambda number: self.row(number)[0])

    def row(self, number: int) -> tuple[int, Row]:
        """Return a row's offset relative to the batch, and the row. Raises CorruptBatch."""
        packed = self._rows[number]
        try:
            if self._is_dense:
                return number, _row_decoder.decode(packed)
            row = _sparse_row_decoder.decode(packed)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise CorruptBatch(None, 0, f"invalid records: {error}") from error
        if not number <= row[4] < self._span:
            raise CorruptBatch(None, 0, f"invalid offset delta {row[4]} in a span of {self._span}")
        return row[4], row[:4]

"""A compact queue of idempotency keys and their results, with look-up by key.

Rows are kept in the encoding that a checkpoint stores, in immutable blocks. So a key needs no
Python object, and a checkpoint neither copies nor encodes it.

The index is a hash table whose chains lead from newer rows to older ones, and no operation visits
all rows. Dropped rows are not unlinked: a chain ends where the stored rows do. The table doubles by
repeating its slots, so two slots share the chain of the rows that were added before.

Hashes and block boundaries differ between nodes. No result depends on them.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from functools import cache
from typing import ClassVar, Final, Protocol

import msgspec

BLOCK_ROWS: Final = 32
REPACK_ROWS_MAX: Final = 64
"""Largest queue that is rebuilt to release the space of dropped rows (about 0.2 ms)."""
REINDEX_ROWS_MAX: Final = 50_000
"""Largest queue whose hash table is rebuilt after it has lost most of its rows (about 15 ms)."""
QUEUE_BYTES: Final = 450
"""Memory of a queue's storage, beside its rows."""
ROW_BYTES: Final = 44
"""Memory of a row beside its encoding: its time, links and slots, and the allocator's slack."""
_SLOTS_MIN: Final = 8
_SLOTS_PER_ROW: Final = 3
_MASK: Final = 2**30 - 1
"""Hashes and positions have 30 bits.

After the positions wrap around, a long unused slot may lead to another slot's chain. That only
costs a few comparisons.
"""

_encode = msgspec.msgpack.Encoder().encode
_split = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


class Timed(Protocol):
    @property
    def log_time(self) -> int: ...


class EncodedRows(msgspec.Struct, frozen=True, gc=False):
    """An immutable copy of a queue: the rows `[start, end)` of `blocks`."""

    blocks: tuple[bytes, ...] = ()
    start: int = 0
    end: int = 0

    def arrays(self, rows_max: int) -> Iterator[list[bytes]]:
        """Yield the rows as msgpack arrays of up to `rows_max`, each in pieces to be joined."""
        for start in range(self.start, self.end, rows_max):
            end = min(start + rows_max, self.end)
            pieces = [_array_header(end - start)]
            for base in range(start - start % BLOCK_ROWS, end, BLOCK_ROWS):
                block, count = self.blocks[base // BLOCK_ROWS], min(BLOCK_ROWS, self.end - base)
                if base < start or base + count > end:
                    block = b"".join(_rows_of(block, count)[max(start - base, 0) : end - base])
                pieces.append(block)
            yield pieces


_NO_ROWS: Final = EncodedRows()


class SizeTotal(msgspec.Struct, gc=False):
    """The sum of `size_bytes` over the queues that share this object."""

    size_bytes: int = 0


class PackedKeys[Result: Timed]:
    """Keys and their results in the order of log time. A row's *rank* counts from the oldest, 0.

    A subclass sets `decoder`, and decides when rows are dropped.
    """

    __slots__ = (
        "_base",
        "_blocks",
        "_links",
        "_slots",
        "_start",
        "_times",
        "_total",
        "count",
        "oldest_at",
        "size_bytes",
    )
    decoder: ClassVar[msgspec.msgpack.Decoder]  # type: ignore[type-arg]
    """Decoder of one row, `tuple[str, Result]`."""

    def __init__(self) -> None:
        self.count = 0
        self.oldest_at = 0
        """Log time of the oldest row; 0 if there is none."""
        self.size_bytes = 0
        """Counted memory. It differs slightly between nodes, so apply must not depend on it."""
        self._total: SizeTotal | None = None

    def count_in(self, total: SizeTotal | None) -> None:
        """Move this queue's size to `total`, if any, and keep it up to date there."""
        if self._total is not None:
            self._total.size_bytes -= self.size_bytes
        self._total = total
        if total is not None:
            total.size_bytes += self.size_bytes

    def _count_bytes(self, change: int) -> None:
        self.size_bytes += change
        if self._total is not None:
            self._total.size_bytes += change

    def _allocate(self) -> None:
        """Create the storage, which exists only while there are rows: most streams have none."""
        self._blocks: list[bytes] = []
        self._times = array("q")
        """Log time of each row in `_blocks`."""
        self._links = array("I")
        """Two numbers for each row: its key's hash, and the distance to the next in its chain.

        A row's *position* is its index in this array, plus `_base`.
        """
        self._slots = array("I", [_MASK - 1]) * _SLOTS_MIN
        """Position of the newest row of each chain."""
        self._base = 0
        """Position of the first row in `_blocks`."""
        self._start = 0
        """Count of dropped rows that are still in `_blocks`."""
        self._count_bytes(QUEUE_BYTES)

    def __len__(self) -> int:
        return self.count

    def look_up(self, key: str) -> tuple[int, Result] | None:
        """Return the rank and the result of the newest row with `key`, even if it has expired."""
        if not self.count:
            return None
        hashed, slots, links = hash(key) & _MASK, self._slots, self._links
        at = (slots[hashed % len(slots)] - self._base) & _MASK
        if at >= len(links):
            return None
        while at >= 0:
            if links[at] == hashed and (row := at // 2) >= self._start:
                known, result = self.decoder.decode(self._block_at(row)[row % BLOCK_ROWS])
                if known == key:
                    return row - self._start, result
            at -= links[at + 1]
        return None

    def _block_at(self, at: int) -> list[msgspec.Raw]:
        number = at // BLOCK_ROWS
        count = min(BLOCK_ROWS, len(self._times) - number * BLOCK_ROWS)
        return _rows_of(self._blocks[number], count)

    def oldest_key(self) -> str:
        """Return the key of the oldest row, which must exist."""
        key: str = self.decoder.decode(self._block_at(self._start)[self._start % BLOCK_ROWS])[0]
        return key

    def time_at(self, rank: int) -> int:
        return self._times[self._start + rank]

    def count_before(self, log_time: int) -> int:
        """Return the number of rows that are older than `log_time`."""
        return bisect_left(self._times, log_time, self._start) - self._start if self.count else 0

    def add(self, key: str, result: Result) -> None:
        """Add a row, which must not be older than any other."""
        if not self.count:
            self._allocate()
            self.oldest_at = result.log_time
        slots, links = self._slots, self._links
        self.count += 1
        row = _encode((key, result))
        self._count_bytes(len(row) + ROW_BYTES)
        if len(self._times) % BLOCK_ROWS:
            self._blocks[-1] += row
        elif self._blocks:
            self._blocks.append(row)
        else:
            self._blocks = [row]  # `append` would reserve room that most queues never use
        if len(slots) < _SLOTS_PER_ROW * self.count:
            slots *= 2
        hashed, position = hash(key) & _MASK, (self._base + len(links)) & _MASK
        slot = hashed % len(slots)
        self._times.append(result.log_time)
        links.append(hashed)
        links.append((position - slots[slot]) & _MASK or _MASK)
        slots[slot] = position

    def extend(self, rows: list[tuple[str, Result]]) -> None:
        """Like `add` for each row, but encode whole blocks at once."""
        single_count = -len(self._times) % BLOCK_ROWS if self.count else BLOCK_ROWS
        for key, result in rows[:single_count]:
            self.add(key, result)
        rows = rows[single_count:]
        if not rows:
            return
        blocks = [_block_of(rows[at : at + BLOCK_ROWS]) for at in range(0, len(rows), BLOCK_ROWS)]
        self._blocks += blocks
        self._times.fromlist([result.log_time for _, result in rows])
        self.count += len(rows)
        self._count_bytes(sum(map(len, blocks)) + ROW_BYTES * len(rows))
        self._index_rows([hash(key) & _MASK for key, _ in rows])

    def _index_rows(self, hashes: Iterable[int]) -> None:
        """Add the rows that have no links yet to the hash table, as `add` does for one."""
        slots = self._slots
        while len(slots) < _SLOTS_PER_ROW * self.count:
            slots *= 2
        slot_count = len(slots)
        position = (self._base + len(self._links)) & _MASK
        links = []
        for hashed in hashes:
            slot = hashed % slot_count
            links.append(hashed)
            links.append((position - slots[slot]) & _MASK or _MASK)
            slots[slot] = position
            position = (position + 2) & _MASK
        self._links.fromlist(links)

    def _shrink_index(self) -> None:
        hashes = self._links[::2]
        self._links = array("I")
        self._slots = array("I", [_MASK - 1]) * _SLOTS_MIN
        self._base = 0
        self._index_rows(hashes)

    def drop_oldest(self, count: int) -> None:
        if count >= self.count:
            self._clear()
            return
        self.count -= count
        self._start = start = self._start + count
        self.oldest_at = self._times[start]
        if self.count <= REPACK_ROWS_MAX and (
            start > 2 * self.count or len(self._slots) > 16 * self.count
        ):
            self.replace_all(self.dump())
        elif start >= BLOCK_ROWS + self.count // 64:  # not for each block: it moves the arrays
            blocks, self._start = divmod(start, BLOCK_ROWS)
            rows = blocks * BLOCK_ROWS
            self._count_bytes(-sum(map(len, self._blocks[:blocks])) - ROW_BYTES * rows)
            del self._blocks[:blocks], self._times[:rows], self._links[: 2 * rows]
            self._base = (self._base + 2 * rows) & _MASK
            if self.count <= REINDEX_ROWS_MAX and len(self._slots) > 16 * self.count:
                self._shrink_index()

    def _clear(self) -> None:
        if self.count:
            del self._blocks, self._times, self._links, self._slots
        self.count = self.oldest_at = 0
        self._count_bytes(-self.size_bytes)

    def replace_all(self, rows: list[tuple[str, Result]]) -> None:
        self._clear()
        self.extend(rows)

    def clamp_times(self, now: int) -> None:
        """Clamp all log times to at most `now`."""
        if self.count and self._times[-1] > now:
            replace = msgspec.structs.replace
            self.replace_all(
                [
                    (key, replace(each, log_time=min(each.log_time, now)))  # type: ignore[type-var]
                    for key, each in self.dump()
                ]
            )

    def dump(self) -> list[tuple[str, Result]]:
        """Decode all rows; this takes about a second for a million."""
        return list(self.decode(self.encoded()))

    def decode(self, rows: EncodedRows) -> Iterator[tuple[str, Result]]:
        """Yield the rows of a copy that `encoded` has returned."""
        for pieces in rows.arrays(BLOCK_ROWS):
            yield from map(self.decoder.decode, _split(b"".join(pieces)))

    def encoded(self) -> EncodedRows:
        """Return the rows for a checkpoint, without copying their bytes."""
        if not self.count:
            return _NO_ROWS
        return EncodedRows(tuple(self._blocks), self._start, self._start + self.count)


@cache
def _array_header(count: int) -> bytes:
    return _encode([None] * count)[:-count]  # each None takes one byte


def _block_of[Result: Timed](rows: list[tuple[str, Result]]) -> bytes:
    return _encode(rows)[len(_array_header(len(rows))) :]


def _rows_of(block: bytes, count: int) -> list[msgspec.Raw]:
    return _split(_array_header(count) + block)

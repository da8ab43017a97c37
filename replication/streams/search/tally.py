"""One page of a count: the matches of a query by bucket of time and by the value of one field."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import compress, repeat
from operator import itemgetter
from typing import Any, Final, NamedTuple, TypeAlias

from msgspec import UNSET

from cute_logger.storage.batches.batch import BATCH_HEADER_SIZE, Batch
from cute_logger.storage.batches.record import Row
from cute_logger.storage.errors import CorruptBatch
from cute_logger.storage.indexes.members import Cell, columns, is_member, to_cell
from cute_logger.storage.indexes.values import Source, Value

from .parts import JOB_COST, VALUE_COST, Page, ScanResult, is_match
from .query import Query
from .sieve import split_into_steps

ENTRIES_MAX: Final = 10_000
VALUE_BYTES_MAX: Final = 1 << 20

Counts: TypeAlias = Counter[tuple[int, Cell]]
"""Numbers of records by bucket number and value: 0 without a step, UNSET without a field."""

_value, _timestamp = itemgetter(1), itemgetter(3)


class CountRequest(NamedTuple):
    """The way in which a client wants the matches of a query counted."""

    step_ms: int | None = None
    by: str | None = None
    """The name of a field, as in a filter."""


class CountingPage(Page):
    """A page that counts matches instead of holding them.

    Its limits are checked between the pieces of a batch, so it ends early but drops no value.
    """

    def __init__(self, step_ms: int | None, by: Source | None) -> None:
        super().__init__(ENTRIES_MAX, VALUE_BYTES_MAX)
        self.counts: Counts = Counter()
        self.by = by
        self._step_ms = step_ms

    @property
    def is_full(self) -> bool:
        return len(self.counts) >= self.limit or self.size >= self.bytes_max

    def scan(
        self, batches: Iterable[Batch], offsets: range, query: Query, *, is_down: bool
    ) -> ScanResult:
        """Count the matches among `offsets`, as far as `parts.matches` would scan."""
        size, seen = 0, query.values_seen

        def result(reached: int) -> ScanResult:
            reached = min(max(reached, offsets.start), offsets.stop)
            return ScanResult([], reached, size + VALUE_COST * (query.values_seen - seen))

        for batch in batches:
            if size >= JOB_COST or self.is_full:
                return result(batch.next_offset if is_down else batch.base_offset)
            try:
                body = batch.unpacked()
                stored, rows = batch.rows(body)
            except CorruptBatch:
                continue  # these are the bytes as appended, so no node can decode them
            size += BATCH_HEADER_SIZE + len(body)
            numbers = range(bisect_left(stored, offsets.start), bisect_left(stored, offsets.stop))
            parts = split_into_steps(numbers, len(body) / max(1, len(rows)))
            for part in reversed(parts) if is_down else parts:
                self._add(batch, rows[part], query)
                if self.is_full or VALUE_COST * (query.values_seen - seen) >= JOB_COST:
                    return result(stored[part.start] if is_down else stored[part.stop - 1] + 1)
        return result(offsets.start if is_down else offsets.stop)

    def _add(self, batch: Batch, rows: list[Row], query: Query) -> None:
        rows = _matching_rows(batch, rows, query)
        if not rows:
            return
        buckets, counts = self._buckets(_timestamps(batch, rows)), self.counts
        before = len(counts)
        if self.by is None:
            counts.update(zip(buckets, repeat(UNSET, len(rows)), strict=False))
            return
        if is_member(self.by):
            (cells,) = columns([self.by], [*map(_value, rows)])
            counts.update(zip(buckets, cells, strict=False))
        else:
            for bucket, row in zip(buckets, rows, strict=False):
                values = self.by.values(batch.stored(0, row))
                query.values_seen += len(values)
                counts.update(zip(repeat(bucket), {*map(to_cell, values)} or (UNSET,)))
        added = zip(range(len(counts) - before), reversed(counts), strict=False)
        self.size += sum([_size_of(cell) for _, (_, cell) in added])

    def _buckets(self, times: Sequence[int]) -> Iterable[int]:
        if (step := self._step_ms) is None:
            return repeat(0)
        if (first := min(times) // step) == max(times) // step:
            return repeat(first)
        return [time // step for time in times]


def _matching_rows(batch: Batch, rows: list[Row], query: Query) -> list[Row]:
    if (wanted := query.times) is not None:
        times = _timestamps(batch, rows)
        if min(times) not in wanted or max(times) not in wanted:
            rows = [*compress(rows, map(wanted.__contains__, times))]
    if (sieve := query.sieve) is not None:
        rows = [rows[number] for number in sieve.candidate_positions([*map(_value, rows)])]
        if not sieve.is_exact:
            return [row for row in rows if is_match(query, batch.stored(0, row))]
    if query.contains is not None:
        rows = [*compress(rows, map(query.contains.matches, map(_value, rows)))]
    return rows


def _timestamps(batch: Batch, rows: list[Row]) -> list[int]:
    times: list[Any] = [*map(_timestamp, rows)]
    if None in times:
        return [batch.timestamp if own is None else own for own in times]
    return times


def _size_of(cell: Cell) -> int:
    text = cell.exact if isinstance(cell, Value) else cell
    return len(text) if isinstance(text, str | bytes) else 8

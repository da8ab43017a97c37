"""The evaluation of a query on a whole batch, cheapest test first."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial, reduce
from itertools import compress
from operator import and_, not_, or_
from typing import Protocol

from cute_logger.common.contains import Contains
from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.batches.codec import CODEC_KAFKA
from cute_logger.storage.batches.scanned_rows import ScannedRows, scan_kafka_rows, scan_rows
from cute_logger.storage.batches.text_finder import Find, TextFinder, literal_search
from cute_logger.storage.indexes.members import Cell, columns, is_member
from cute_logger.storage.indexes.values import Source

from .filter import Filter


class Term(Protocol):
    source: Source
    is_negated: bool

    @property
    def cells(self) -> frozenset[Cell]: ...

    def test_cells(self, cells: Sequence[Cell]) -> Iterable[bool]: ...


class Sieve:
    """The tests of a query that need no whole record: bytes, times, key, JSON members, text."""

    def __init__(self, items: Sequence[Sequence[Term]], wanted: Filter) -> None:
        self._filter = wanted
        self._items = [[term for term in item if is_member(term.source)] for item in items]
        self._sources = {term.source.member: term.source for item in self._items for term in item}
        tested = Filter(
            wanted.where, wanted.contains, wanted.key, wanted.times, excludes=wanted.excludes
        )
        self.is_exact = tested == wanted and self._items == [*map(list, items)]
        """True if `select` returns only matches; else `Query.accepts` has to confirm them."""
        required = [
            cell
            for term in (items[0] if len(items) == 1 else ())
            if (term.source.is_json or not term.source.escapes) and not term.is_negated
            for cell in term.cells
            if len(term.cells) == 1 and isinstance(cell, str)
        ]
        longest = sorted(required, key=len, reverse=True)[:2]
        texts = [wanted.contains, *[Contains(each, ignore_case=False) for each in longest]]
        self._needles: list[Callable[[bytes], Find]]
        self._needles = [TextFinder(each).for_data for each in texts if each is not None]
        if key := wanted.key:
            self._needles.append(lambda _: literal_search(key))

    def rows(self, batch: Batch) -> ScannedRows:
        """Return the records that a byte search does not rule out. Raises CorruptBatch."""
        if batch.codec == CODEC_KAFKA and self._filter.contains is not None:
            return scan_kafka_rows(batch, self._needles[0])
        return scan_rows(batch, self._needles)

    def select(self, rows: ScannedRows, numbers: Sequence[int]) -> Sequence[int]:
        """Return those `numbers` whose rows may match."""
        wanted = self._filter
        if wanted.times is not None:
            times, start, stop = rows.timestamps(numbers), wanted.times.start, wanted.times.stop
            numbers = [*compress(numbers, [start <= each < stop for each in times])]
        if wanted.key is not None:
            numbers = [each for each in numbers if rows.rows[each].key == wanted.key]
        if self._items and all(self._items):
            numbers = [*compress(numbers, self._test_members(rows.values(numbers)))]
        if wanted.contains is not None:
            numbers = [*compress(numbers, map(wanted.contains.matches, rows.values(numbers)))]
        if wanted.excludes is not None:
            found = map(wanted.excludes.matches, rows.values(numbers))
            numbers = [*compress(numbers, map(not_, found))]
        return numbers if self._items else ()

    def _test_members(self, values: Sequence[bytes | None]) -> Iterable[bool]:
        cells = dict(zip(self._sources, columns([*self._sources.values()], values), strict=True))

        def test(term: Term) -> Iterable[bool]:
            return term.test_cells(cells[term.source.member])

        in_item = [reduce(partial(map, and_), map(test, item)) for item in self._items]
        return reduce(partial(map, or_), in_item)

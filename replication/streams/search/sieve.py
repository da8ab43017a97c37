"""The evaluation of a query on a whole batch, cheapest test first."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial, reduce
from itertools import compress
from operator import and_, ne, not_, or_
from typing import Protocol, TypeAlias

from cute_logger.common.contains import Contains
from cute_logger.common.type_mismatch import TypeMismatch
from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.batches.codec import CODEC_KAFKA
from cute_logger.storage.batches.scanned_rows import ScannedRows, scan_kafka_rows, scan_rows
from cute_logger.storage.batches.text_finder import Find, TextFinder, literal_search
from cute_logger.storage.indexes.members import Cell, columns, is_member
from cute_logger.storage.indexes.values import Source

from .filter import Filter
from .mismatches import TypeCheck

Columns: TypeAlias = Mapping[str | None, Sequence[Cell]]
"""The cells of some rows, by the name of their JSON member."""


class Term(Protocol):
    source: Source
    is_negated: bool
    type_check: TypeCheck | None

    @property
    def cells(self) -> frozenset[Cell]: ...

    def test_cells(self, cells: Sequence[Cell]) -> Iterable[bool]: ...


class Sieve:
    """The tests of a query that need no whole record: bytes, times, key, JSON members, text."""

    def __init__(
        self,
        items: Sequence[Sequence[Term]],
        wanted: Filter,
        reported: Collection[TypeMismatch] | None = None,
    ) -> None:
        """`reported` has the page's type mismatches so far; None if it does not look for any."""
        self._reported = reported
        self._filter = wanted
        self._items = [[term for term in item if is_member(term.source)] for item in items]
        self._sources = {term.source.member: term.source for item in self._items for term in item}
        self._checks = {
            term: term.type_check
            for item in self._items
            for term in item
            if term.type_check is not None and reported is not None
        }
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

    def select(
        self, rows: ScannedRows, numbers: Sequence[int], check_types: Callable[[int], object]
    ) -> Sequence[int]:
        """Return those `numbers` whose rows may match.

        `check_types` gets the number of each row that may need a report of a type mismatch.
        """
        wanted = self._filter
        if wanted.times is not None:
            times, start, stop = rows.timestamps(numbers), wanted.times.start, wanted.times.stop
            numbers = [*compress(numbers, [start <= each < stop for each in times])]
        if wanted.key is not None:
            numbers = [each for each in numbers if rows.rows[each].key == wanted.key]
        if self._items and all(self._items):
            found = columns([*self._sources.values()], rows.values(numbers))
            cells = dict(zip(self._sources, found, strict=True))
            for number in self._mistyped_rows(rows, numbers, cells):
                check_types(number)
            numbers = [*compress(numbers, self._test_members(cells, {}))]
        return self._select_by_text(rows, numbers) if self._items else ()

    def _select_by_text(self, rows: ScannedRows, numbers: Sequence[int]) -> Sequence[int]:
        wanted = self._filter
        if wanted.contains is not None:
            numbers = [*compress(numbers, map(wanted.contains.matches, rows.values(numbers)))]
        for text in wanted.excludes:
            found = map(text.matches, rows.values(numbers))
            numbers = [*compress(numbers, map(not_, found))]
        return numbers

    def _test_members(
        self, cells: Columns, inverted: Mapping[Term, Collection[Cell]]
    ) -> Iterable[bool]:
        """Return each row's verdict; a term gives the opposite one for its `inverted` cells."""

        def test(term: Term) -> Iterable[bool]:
            column = cells[term.source.member]
            verdicts = term.test_cells(column)
            if opposite := inverted.get(term):
                return map(ne, verdicts, map(opposite.__contains__, column), strict=False)
            return verdicts

        in_item = [reduce(partial(map, and_), map(test, item)) for item in self._items]
        return reduce(partial(map, or_), in_item)

    def _mistyped_rows(
        self, rows: ScannedRows, numbers: Sequence[int], cells: Columns
    ) -> Iterator[int]:
        """Yield the rows whose verdict depends on a value's type, until that is reported."""
        reported = self._reported
        if reported is None or all(check.is_reported(reported) for check in self._checks.values()):
            return
        mistyped = {
            term: check.mismatches(cells[term.source.member])
            for term, check in self._checks.items()
        }
        if all(report in reported for found in mistyped.values() for report in found.values()):
            return
        differs = map(
            ne, self._test_members(cells, {}), self._test_members(cells, mistyped), strict=False
        )
        positions = {number: at for at, number in compress(enumerate(numbers), differs)}
        for number in self._select_by_text(rows, [*positions]):
            at = positions[number]
            reports = (found.get(cells[term.source.member][at]) for term, found in mistyped.items())
            if any(report is not None and report not in reported for report in reports):
                yield number

"""The evaluation of a filter's terms on many records at once."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from itertools import compress
from math import inf
from operator import and_, not_, or_
from typing import Final, NamedTuple

from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.batches.record import Row, StoredRecord
from cute_logger.storage.indexes.members import columns, is_member, to_cell
from cute_logger.storage.indexes.values import TEXT, Source, Value

_PIECE_BYTES: Final = 160 << 10
_SAMPLE: Final = 16
"""Number of values from which a sieve estimates how rare a required text is."""
_NEEDLE_BYTES_MAX: Final = 200
_BACKSLASH: Final = ord("\\")


class SieveTerm(NamedTuple):
    source: Source
    values: frozenset[Value]
    is_negated: bool


class Sieve:
    """The terms of a query that are on top-level JSON members. Immutable; threads share it."""

    def __init__(self, items: Sequence[Sequence[SieveTerm]]) -> None:
        terms = [term for item in items for term in item]
        self.is_exact = all(is_member(term.source) for term in terms)
        """True if `passing` returns only matches; else `Query.accepts` has to confirm them."""
        members = {each.source.member: each.source for each in terms if is_member(each.source)}
        self._sources = [*members.values()]
        column_of = {member: number for number, member in enumerate(members)}
        self._items = [
            [
                (column_of[term.source.member], {*map(to_cell, term.values)}, term.is_negated)
                for term in item
                if is_member(term.source)
            ]
            for item in items
        ]
        self._needles = [
            re.compile(re.escape(value.exact)).search
            for term in (terms if len(items) == 1 else ())
            if term.source.is_json and not term.is_negated and len(term.values) == 1
            for value in term.values
            if value.rank == TEXT and len(value.exact) <= _NEEDLE_BYTES_MAX
        ]
        """Searches for texts that every matching value contains, unless it has escape sequences.

        A pattern takes a third less time per call than `bytes.find`.
        """

    def candidate_positions(
        self, values: Sequence[bytes | None], slow_bytes: float = inf
    ) -> Sequence[int]:
        """Return the positions of those records' `values` that may match; see `columns`."""
        numbers: Sequence[int] = range(len(values))
        if (needle := self._rare_needle(values)) is not None:
            numbers = [
                number
                for number, value in enumerate(values)
                if value and (needle(value) or _BACKSLASH in value)
            ]
            values = [values[number] for number in numbers]
        if not (values and all(self._items)):
            return numbers
        cells = columns(self._sources, values, slow_bytes)
        in_any: Iterator[bool] | None = None
        for item in self._items:
            in_all: Iterator[bool] | None = None
            for column, wanted, is_negated in item:
                found: Iterator[bool] = map(wanted.__contains__, cells[column])
                in_all = _combine(and_, in_all, map(not_, found) if is_negated else found)
            in_any = _combine(or_, in_any, in_all or iter(()))
        return [*compress(numbers, in_any or ())]

    def records(
        self, batch: Batch, offsets: Sequence[int], rows: Sequence[Row], slow_bytes: float = inf
    ) -> list[StoredRecord]:
        """Return those of a batch's `rows`, which are at `offsets`, that may match."""
        passing = self.candidate_positions([row[1] for row in rows], slow_bytes)
        return [batch.stored(offsets[at] - batch.base_offset, rows[at]) for at in passing]

    def _rare_needle(self, values: Sequence[bytes | None]) -> Callable[[bytes], object] | None:
        """Return the search for a required text, if it costs less than it saves."""
        if not self._needles or len(values) < 2 * _SAMPLE:
            return None
        sample = [each or b"" for each in values[:: len(values) // _SAMPLE]]
        counts = {
            needle: len([each for each in sample if needle(each) or _BACKSLASH in each])
            for needle in self._needles
        }
        needle = min(counts, key=counts.__getitem__)
        return needle if 3 * counts[needle] <= len(sample) or not self.is_exact else None


def _combine(
    operator: Callable[[bool, bool], bool], first: Iterator[bool] | None, second: Iterator[bool]
) -> Iterator[bool]:
    return second if first is None else map(operator, first, second)


def split_into_steps(numbers: range, record_bytes: float) -> list[slice]:
    """Split a batch's records of this average size into steps of less than a millisecond."""
    step = max(1, int(_PIECE_BYTES / max(record_bytes, 200)))
    return [slice(first, min(first + step, numbers.stop)) for first in numbers[::step]]

"""A parsed query: its predicate on records, and the indexes and filters that can serve it."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from functools import cached_property
from operator import ne, not_
from typing import Final

from cute_logger.common.type_mismatch import TypeMismatch
from cute_logger.storage.batches.record import StoredRecord
from cute_logger.storage.indexes.leapfrog import Items
from cute_logger.storage.indexes.members import Cell, to_cell
from cute_logger.storage.indexes.values import TEXT, UNKNOWN, UNKNOWN_NEEDLE, Source, Value, encode

from ..indexes.filter_content import FilterContent
from ..indexes.tree_content import TreeContent
from .filter import NO_FILTER, Filter
from .mismatches import TypeCheck
from .parts import Reader, index_cached_records
from .sieve import Sieve

_NEEDLES_MAX: Final = 8
"""Most values of a term for which batches are byte-searched; with more, decoding is cheaper."""


class Term:
    """One query term: it matches records in which `source` has any of `values`.

    A negated term matches all other records, and has neither `tree` nor `filters`.
    """

    type_check: TypeCheck | None = None
    """None if the term cannot miss a value because of its type."""

    def __init__(
        self,
        source: Source,
        values: Iterable[Value],
        tree: TreeContent | None = None,
        filters: FilterContent | None = None,
        *,
        is_negated: bool = False,
    ) -> None:
        self.is_negated = is_negated
        self.source = source
        self.values = frozenset(values)
        self.tree = tree
        self.filters = filters
        self.points = sorted({encode(value) for value in self.values})
        """The values, encoded as in a secondary index."""
        self._needles = [source.needle(each.exact) for each in self.values if each.rank == TEXT]
        if is_negated or not len(self._needles) == len(self.values) <= _NEEDLES_MAX:
            self._needles = [b""]
        else:
            self._needles += source.escapes

    @cached_property
    def cells(self) -> frozenset[Cell]:
        """The values, as `columns` returns them."""
        return frozenset(map(to_cell, self.values))

    @property
    def can_use_index(self) -> bool:
        """True if the index entries of `points` lead to all matches."""
        return not self.is_negated

    def accepts(self, values: Collection[Value]) -> bool:
        """Return whether a record with these values of the source matches."""
        return self.values.isdisjoint(values) is self.is_negated

    def test_cells(self, cells: Sequence[Cell]) -> Iterable[bool]:
        """Return the result of `accepts` for each record, given its cell."""
        found = map(self.cells.__contains__, cells)
        return map(not_, found) if self.is_negated else found

    def mismatches(self, values: Collection[Value]) -> Collection[TypeMismatch]:
        """Return the reports of the values whose type decides the result of `accepts`."""
        if self.type_check is None or self.accepts(values) != self.is_negated:
            return ()
        return self.type_check.mismatches([*map(to_cell, values)]).values()

    def include_unknown(self) -> None:
        """Match the placeholders of undecodable records too."""
        self.values |= {UNKNOWN}
        self.points.append(encode(UNKNOWN))
        self._needles.append(UNKNOWN_NEEDLE)

    def may_be_in(self, body: bytes) -> bool:
        """Return False if a batch with this uncompressed body certainly has no match."""
        for needle in self._needles:  # noqa: SIM110  # a scan calls this for every batch
            if needle in body:
                return True
        return False


class Query:
    """A query: items joined by OR, each a list of terms joined by AND.

    An item without terms matches every record.
    """

    __slots__ = (
        "_has_conditions",
        "_items",
        "_mismatches",
        "_sieve",
        "checks",
        "filter",
        "plan_items",
        "values_seen",
    )

    def __init__(
        self, items: Sequence[Sequence[Term]], wanted: Filter = NO_FILTER, key: Term | None = None
    ) -> None:
        """Create the query. The `items` must include `wanted.where`; `key` finds `wanted.key`."""
        # Users write the common term first (a type before a tag); the rare one rules out more.
        self._items = [item[::-1] for item in items]
        self.plan_items = self._items if key is None else [[key, *each] for each in self._items]
        """The terms whose indexes a search may use."""
        self.filter = wanted
        self._has_conditions = wanted is not NO_FILTER and wanted != Filter(wanted.where)
        """True if the filter tests more than the items do."""
        self._sieve: Sieve | None = None
        self.values_seen = 0
        self.checks: dict[Term, TypeCheck] = {}
        """The terms that are still checked for values of another type."""
        self._mismatches: set[TypeMismatch] | None = None

    def report_mismatches(self, found: set[TypeMismatch]) -> None:
        """Add to `found` the terms that miss a value because of its type; call before a scan."""
        self._mismatches = found
        self.checks = {
            term: term.type_check
            for item in self._items
            for term in item
            if term.type_check is not None and not term.type_check.is_reported(found)
        }

    def add_mismatches(self, reports: Collection[TypeMismatch]) -> None:
        """Report mismatches, and stop checking their terms."""
        if reports and self._mismatches is not None:
            self._mismatches.update(reports)
            self.report_mismatches(self._mismatches)

    def twin_points(self, term: Term) -> list[bytes]:
        """Return the encoded values that a term misses for their type; none once it is reported."""
        check = self.checks.get(term)
        return [] if check is None else check.points

    @property
    def sources(self) -> Collection[Source]:
        """The distinct sources of the terms."""
        return {id(term.source): term.source for item in self._items for term in item}.values()

    def as_condition(self) -> Query:
        """Make the query also match undecodable records, as a condition must; return `self`."""
        for item in self._items:
            for term in item:
                term.include_unknown()
        return self

    @property
    def sieve(self) -> Sieve | None:
        """The batch form of `accepts`; None for terms without a filter, as in a condition."""
        if self._sieve is None and (self.filter != NO_FILTER or self._items == [[]]):
            self._sieve = Sieve(self._items, self.filter, self._mismatches)
        return self._sieve

    @property
    def items(self) -> Sequence[Sequence[Term]]:
        return self._items

    def accepts(self, record: StoredRecord) -> bool:
        """Return whether the record matches. This defines the result of every scan."""
        if self._has_conditions and not self.filter.accepts(record):
            return False
        found: dict[int, Collection[Value]] = {}
        is_match = False
        for item in self._items:
            for term in item:
                values = found.get(id(term.source))
                if values is None:
                    values = found[id(term.source)] = term.source.values(record)
                    self.values_seen += len(values)
                if not term.accepts(values):
                    break
            else:
                is_match = True
                break
        for term, check in self.checks.items():
            # A value of another type makes `!=` match, and any other term fail.
            values = found.get(id(term.source)) if term.is_negated == is_match else None
            if values and check.has_mismatch(values):
                self._check_types(record, found, is_match=is_match)
                break
        return is_match

    def _check_types(
        self, record: StoredRecord, known: dict[int, Collection[Value]], *, is_match: bool
    ) -> None:
        """Report the terms because of whose types the record is, or is not, a match."""
        for source in self.sources:
            if id(source) not in known:
                known[id(source)] = source.values(record)
        causes: set[TypeMismatch] = set()
        for item in self._items:
            verdicts = [term.accepts(known[id(term.source)]) for term in item]
            reports = [term.mismatches(known[id(term.source)]) for term in item]
            passes_untyped = all(map(ne, verdicts, map(bool, reports), strict=False))
            if passes_untyped and is_match:
                return
            if passes_untyped != all(verdicts):
                causes.update(*reports)
        self.add_mismatches(causes)

    def may_be_in(self, body: bytes) -> bool:
        """Return False if a batch with this uncompressed body certainly has no match."""
        for item in self._items:
            for term in item:
                if not term.may_be_in(body):
                    break
            else:
                return True
        return False

    def indexed_terms(self, reader: Reader, end: int) -> tuple[Items, int]:
        """Return the terms that btree indexes can evaluate, and the offset that they cover up to.

        These terms find a superset of the matches. The offset is 0 if an item has no such term. The
        indexes are first extended with the newest records below `end`.
        """
        used = {
            term.tree: None for item in self.plan_items for term in item if term.tree is not None
        }
        index_cached_records(used, reader, end)
        items = []
        for item in self.plan_items:
            trees = [(term.tree, term.points) for term in item if term.tree is not None]
            # One that is still being built would hold back those that are ready.
            trees = [each for each in trees if each[0].is_ready] or trees
            terms = [(view, points) for tree, points in trees if (view := tree.view()) is not None]
            if not terms:
                return [], 0
            items.append(terms)
        return items, min(view.end for terms in items for view, _ in terms)

    def indexed_twins(self, end: int) -> Items:
        """Return the look-up of the records below `end` that indexes skip for a value's type."""
        items = []
        for item in self.plan_items if self.checks else ():
            views = {
                term: view
                for term in item
                if term.tree is not None and (view := term.tree.view()) and view.end >= end
            }
            either_type = {term: term.points + self.twin_points(term) for term in views}
            for term in filter(self.twin_points, views):
                others = [
                    (views[other], either_type[other]) for other in views if other is not term
                ]
                items.append([(views[term], self.twin_points(term)), *others])
        return items

    def bloom_term(self) -> Term | None:
        """Return a term with Bloom filters that every match must satisfy, if there is one."""
        terms = self.plan_items[0] if len(self.plan_items) == 1 else ()
        return next((term for term in terms if term.filters is not None), None)

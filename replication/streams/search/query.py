"""A parsed query: its predicate on records, and the indexes and filters that can serve it."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Final

from cute_logger.common.contains import Contains
from cute_logger.storage.batches.record import StoredRecord
from cute_logger.storage.indexes.leapfrog import Items
from cute_logger.storage.indexes.values import TEXT, UNKNOWN, UNKNOWN_NEEDLE, Source, Value, encode

from ..indexes.filter_content import FilterContent
from ..indexes.tree_content import TreeContent
from .parts import Reader, index_cached_records, is_match
from .sieve import Sieve, SieveTerm

_NEEDLES_MAX: Final = 8
"""Most values of a term for which batches are byte-searched; with more, decoding is cheaper."""


class Term:
    """One query term: it matches records in which `source` has any of `values`.

    A negated term matches all other records, and has neither `tree` nor `filters`.
    """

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

    contains: Contains | None = None
    """Text that a matching record's value must contain; conditions never set it."""
    sieve: Sieve | None = None

    def __init__(self, items: Sequence[Sequence[Term]], times: range | None = None) -> None:
        """Create the query; `times` limits the records' timestamps (ms), unless it is None."""
        # Users write the common term first (a type before a tag); the rare one rules out more.
        self._items = [item[::-1] for item in items]
        self.times = times
        self.values_seen = 0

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

    def with_prefilter(self) -> Query:
        """Give the query a sieve, which makes scans faster but knows no conditions; return it."""
        items = [
            [SieveTerm(t.source, t.values, t.is_negated) for t in item] for item in self._items
        ]
        self.sieve = Sieve(items)
        return self

    def matching_records(self, records: Sequence[StoredRecord]) -> list[StoredRecord]:
        """Return the records that match a query without `times`. Raises Unreadable."""
        if (sieve := self.sieve) is not None:
            records = [
                records[number] for number in sieve.candidate_positions([r.value for r in records])
            ]
            if not sieve.is_exact:
                return [record for record in records if is_match(self, record)]
        return [r for r in records if self.contains is None or self.contains.matches(r.value)]

    @property
    def items(self) -> Sequence[Sequence[Term]]:
        return self._items

    def accepts(self, record: StoredRecord) -> bool:
        """Return whether the record matches."""
        if self.times is not None and record.timestamp not in self.times:
            return False
        if self.contains is not None and not self.contains.matches(record.value):
            return False
        found: dict[int, Collection[Value]] = {}
        for item in self._items:
            for term in item:
                values = found.get(id(term.source))
                if values is None:
                    values = found[id(term.source)] = term.source.values(record)
                    self.values_seen += len(values)
                if term.values.isdisjoint(values) is not term.is_negated:
                    break
            else:
                return True
        return False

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
        used = {term.tree: None for item in self._items for term in item if term.tree is not None}
        index_cached_records(used, reader, end)
        items = []
        for item in self._items:
            trees = [(term.tree, term.points) for term in item if term.tree is not None]
            # One that is still being built would hold back those that are ready.
            trees = [each for each in trees if each[0].is_ready] or trees
            terms = [(view, points) for tree, points in trees if (view := tree.view()) is not None]
            if not terms:
                return [], 0
            items.append(terms)
        return items, min(view.end for terms in items for view, _ in terms)

    def bloom_term(self) -> Term | None:
        """Return a term with Bloom filters that every match must satisfy, if there is one."""
        terms = self._items[0] if len(self._items) == 1 else ()
        return next((term for term in terms if term.filters is not None), None)

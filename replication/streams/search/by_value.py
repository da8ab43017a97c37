"""One page of a range or prefix search, ordered by value and then by offset.

Index hits are merged with a scan of the records that the index does not cover. That scan must be
complete; if it would be too long, the search raises NotReady. A record with several values in the
range is returned once, at the first of them.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Callable, Hashable
from functools import partial
from typing import Final

from cute_logger.storage.batches.record import StoredRecord
from cute_logger.storage.indexes.tree_entries import Hit, TreeResult, entry, split
from cute_logger.storage.indexes.value_tree import BadIndex
from cute_logger.storage.indexes.values import encode

from ...errors import NotReady
from ...state.stream import Stream
from ..indexes.tree_content import TreeContent
from .parts import MATCH_BYTES, Page, index_cached_records
from .scan import ON_LOOP_HITS, ROUNDS, SCAN_BYTES, VISITS_MAX, Scan, SearchContext
from .terms import Terms

TAIL_RECORDS_MAX: Final = 20_000
"""Maximum number of records by which the secondary index may lag."""
TAIL_WAIT_S: Final = 2.0
TAIL_CHECK_S: Final = 0.02


class _InRange:
    """The predicate of a range or prefix search: a record matches if any of its values does."""

    sieve = None

    def __init__(self, terms: Terms) -> None:
        self.firsts: dict[int, bytes] = {}
        """Each matching record's first match in search order, as an encoded value, by offset."""
        self.sources = (terms.source,)
        self.values_seen = 0
        self._terms = terms

    def accepts(self, record: StoredRecord) -> bool:
        """Return whether the record matches."""
        terms = self._terms
        values = terms.source.values(record)
        self.values_seen += len(values)
        choose = max if terms.is_descending else min
        if (first := choose(terms.matching_values(values), default=None)) is not None:
            self.firsts[record.offset] = encode(first)
        return first is not None

    def may_be_in(self, body: bytes) -> bool:
        """Return True: a byte search of a batch cannot rule out a range."""
        return True


class ValueSearch(Scan):
    """One page of a search in order of value."""

    def __init__(
        self,
        stream: Stream,
        terms: Terms,
        page: Page,
        shared: SearchContext,
        identity: Hashable,
        *,
        tree: TreeContent | None,
        hurry: Callable[[], None],
    ) -> None:
        wanted = _InRange(terms)
        super().__init__(stream, wanted, page, shared, identity)
        self._firsts = wanted.firsts
        self.left_bytes = 4 * SCAN_BYTES  # a scan that has begun must be completed
        self._terms = terms
        self._tree = tree
        self._hurry = hurry
        self.end = stream.next_offset
        """Offset from which records are left out."""
        self._hits: list[Hit] = []
        """The hits of the last round, which has found all of the page's records."""

    async def after(self, after: Hit | None) -> Hit | None:
        """Fill the page with the hits after `after`; return where to resume, None at the end."""
        await self._catch_up()
        # The last round skips the remaining elements of large arrays.
        for least in (*ROUNDS, VISITS_MAX):
            hits, stop = await self._next_hits(after, max(least, self.page.room + 1))
            self._hits = hits
            done = await self._add_hits(
                [hit.offset for hit in hits], [hash(hit.value) for hit in hits]
            )
            if done < len(hits):
                return hits[done - 1] if done else after
            after = stop
            if stop is None or self.page.records or self.left_bytes <= 3 * SCAN_BYTES:
                break
        return after

    def values(self) -> list[bytes]:
        """Return the encoded value at which each record of the filled page was found."""
        marks = self._verdicts
        found = {offset: value for value, offset in self._hits if marks.get(offset) == hash(value)}
        return [found[record.offset] for record in self.page.records]

    async def _next_hits(self, after: Hit | None, count: int) -> tuple[list[Hit], Hit | None]:
        """Return about `count` hits past `after`, and the last entry visited (None at the end)."""
        is_reverse = self._terms.is_descending
        low, high = self._terms.span()
        if after is not None and is_reverse:
            high = _entry_key(after)
        elif after is not None:
            low = entry(after.value, after.offset + 1)
        uncommitted, covered = self._uncommitted_entries(low, high)
        through, hits, stop = await self._look_up(low, high, count)
        newer: list[Hit] = []
        if through in covered:  # otherwise the tree has failed, or has advanced meanwhile
            newer = [hit for hit in map(split, uncommitted) if through <= hit.offset < self.end]
            through = covered.stop
        newer += await self._unindexed_hits(max(through, self.stream.log_start_offset), low, high)
        if not newer:
            return hits, stop
        hits = sorted(hits + newer, key=_entry_key, reverse=is_reverse)
        if stop is not None:
            end = _entry_key(stop)
            hits = [
                hit
                for hit in hits
                if (_entry_key(hit) >= end if is_reverse else _entry_key(hit) <= end)
            ]
        return hits, stop

    def _uncommitted_entries(self, low: bytes, high: bytes) -> tuple[list[bytes], range]:
        """Return the range's entries that are not in the tree yet, and the offsets they cover."""
        if self._tree is None:
            return [], range(0)
        index_cached_records([self._tree], self._reader, self.end)
        if (view := self._tree.view()) is None:
            return [], range(0)
        found: list[bytes] = []
        for _, entries in view.runs:
            found += entries[bisect_left(entries, low) : bisect_left(entries, high)]
        # Arrays may have far more entries than records, and then a scan is cheaper.
        return found, range(view.through, view.end) if len(found) <= VISITS_MAX else range(0)

    def _hit_mark(self, offset: int) -> int:
        return hash(self._firsts[offset])

    async def _look_up(self, low: bytes, high: bytes, count: int) -> TreeResult:
        """Look up `[low, high)` in the tree; if it is unusable, the result covers nothing."""
        opened = self._tree.tree if self._tree is not None else None
        if opened is None:
            return TreeResult(0, [], None)
        find = partial(
            opened.find,
            low,
            high,
            offsets=range(self.stream.log_start_offset, self.end),
            count_max=count,
            is_reverse=self._terms.is_descending,
        )
        found = self._may_run_on_loop(partial(find, visits_max=ON_LOOP_HITS, waits=False))
        if found and found.through and (found.stopped_at is None or len(found.hits) == count):
            return found
        try:
            found = await self._reader.run_in_turn(partial(find, visits_max=VISITS_MAX))
        except BadIndex:
            return TreeResult(0, [], None)
        return found if found.through else TreeResult(0, [], None)

    def _covered_offset(self) -> int:
        tree = self._tree
        return tree.through if tree is not None and tree.tree is not None else 0

    def _wake_indexer(self) -> None:
        if self._tree is not None:
            self._tree.is_hurried = True
            self._hurry()

    async def _catch_up(self) -> None:
        """Wait until the tree lags by `TAIL_RECORDS_MAX` at most. Raises NotReady."""
        waited_s = 0.0
        while (
            self.end - max(self._covered_offset(), self.stream.log_start_offset) > TAIL_RECORDS_MAX
        ):
            if self._tree is None or waited_s >= TAIL_WAIT_S:
                raise NotReady(
                    "the index is too far behind to return results ordered by value",
                    covered=self._covered_offset(),
                    high_watermark=self.end,
                )
            self._wake_indexer()
            await asyncio.sleep(TAIL_CHECK_S)
            waited_s += TAIL_CHECK_S

    async def _unindexed_hits(self, start: int, low: bytes, high: bytes) -> list[Hit]:
        """Return the hits among the records that the secondary index does not cover."""
        hits: list[Hit] = []
        offsets = range(start, self.end)
        while offsets:
            offsets = await self._step(offsets, found := Page(len(offsets), MATCH_BYTES))
            for record in found.records:
                value = self._firsts[record.offset]
                self._verdicts[record.offset] = hash(value)
                if low <= entry(value, record.offset) < high:
                    hits.append(Hit(value, record.offset))
            if offsets and self.left_bytes <= 0:
                self._wake_indexer()
                raise NotReady("the index is too far behind to return results ordered by value")
        return hits


def _entry_key(hit: Hit) -> bytes:
    return entry(*hit)

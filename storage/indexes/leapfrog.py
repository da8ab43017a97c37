"""Leapfrog join: finds the offsets that match a query from index entries alone.

A query is *items* joined by OR; an item is *terms* joined by AND; a term is one secondary index and
values joined by OR. The entries of one value are in order of offset, so an item's terms alternate:
each seeks the furthest offset that another has reached, until all are at the same one. The number
of seeks depends on the rarest term, however common the others are (Veldhuizen, "Leapfrog Triejoin",
ICDT 2014).

A *rank* is an offset, negated in a reverse search so that ranks always ascend.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from heapq import heapreplace
from itertools import islice
from operator import itemgetter
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from .tree_entries import OFFSET_SIZE, entry, keys_between, split
from .value_tree import BadIndex, ValueIndex

if TYPE_CHECKING:
    import lmdb

_UNUSABLE: Final = "index is closed or in use, or covers fewer offsets than before"


class Run(NamedTuple):
    """A chunk of index entries still in memory, for the records after the previous chunk's end."""

    end: int
    """Offset after the last record covered."""
    entries: Sequence[bytes]
    """The index entries, sorted."""


class TreeView(NamedTuple):
    """All entries of one secondary index at one moment."""

    tree: ValueIndex
    through: int
    """Offset below which the tree has the entries; `runs` continue from there."""
    runs: Sequence[Run]
    end: int
    """Offset below which every record is covered."""


Items: TypeAlias = Sequence[Sequence[tuple[TreeView, Sequence[bytes]]]]
"""A query as an OR of ANDs of (index, encoded values) terms. No AND group is empty."""


class MatchResult(NamedTuple):
    """The result of one look-up."""

    offsets: list[int]
    """The matching offsets, in search order."""
    rest: range
    """The offsets that were not searched."""


def find_matches(
    items: Items,
    offsets: range,
    *,
    count_max: int,
    seeks_max: int,
    is_reverse: bool = False,
    waits: bool = True,
) -> MatchResult:
    """Return the first matches among `offsets`, a range that every queried index must cover.

    Stops after `count_max` matches, or soon after `seeks_max` seeks. Blocks, unless all of
    `offsets` lies above the trees. Raises BadIndex; unless it `waits`, also if a tree is in use.
    """
    with ExitStack() as stack:
        search = _Search(stack, offsets, is_reverse, waits)
        if len(items) == len(items[0]) == len(items[0][0][1]) == 1:
            view, (value,) = items[0][0]
            ranks = list(islice(search.ranks(view, value, search.first), count_max))
            reach = ranks[-1] + 1 if len(ranks) == count_max else search.end
        else:
            terms = [[_Term(search, view, values) for view, values in item] for item in items]
            ranks, reach = _leapfrog(search, terms, count_max, seeks_max)
    if is_reverse:
        return MatchResult([-rank for rank in ranks], range(offsets.start, 1 - reach))
    return MatchResult(ranks, range(reach, offsets.stop))


def last_in_runs(view: TreeView, value: bytes, end: int) -> int | None:
    """Return the last offset below `end` that has `value` and is not in the tree yet, if any."""
    for run in reversed(view.runs):
        if count := bisect_left(run.entries, entry(value, end)):
            hit = split(run.entries[count - 1])
            if hit.value == value and hit.offset >= view.through:
                return hit.offset
    return None


def last_in_tree(view: TreeView, value: bytes, end: int, *, waits: bool = True) -> int:
    """Return the tree's last offset below `end` that has `value`; -1 if there is none.

    Blocks and raises as `find_matches` does.
    """
    high = entry(value, min(end, view.through))
    with view.tree.read_cursor(waits=waits) as (cursor, through):
        if cursor is None or through < view.through:
            raise BadIndex(_UNUSABLE)
        is_there = cursor.prev() if cursor.set_range(high) else cursor.last()
        key = bytes(cursor.key()) if is_there else b""
    if key >= high:
        raise BadIndex("index entries are out of order")
    return int.from_bytes(key[-OFFSET_SIZE:]) if key[:-OFFSET_SIZE] == value else -1


class _Search:
    """The state of one look-up: its range of ranks, and a cursor for each tree that it reads.

    A rank is an offset, negated in a reverse search so that ranks always ascend.
    """

    def __init__(self, stack: ExitStack, offsets: range, is_reverse: bool, waits: bool) -> None:
        self.first = 1 - offsets.stop if is_reverse else offsets.start
        self.end = self.first + len(offsets)
        self.seeks = 0
        self._stack = stack
        self._offsets = offsets
        self._is_reverse = is_reverse
        self._waits = waits
        self._cursors: dict[ValueIndex, lmdb.Cursor] = {}

    def seek(self, view: TreeView, value: bytes, first: int) -> int:
        """Return the lowest rank at or above `first` that has `value`, or `self.end` if none."""
        self.seeks += 1
        if self._is_reverse:
            return next(self.ranks(view, value, first), self.end)
        # The usual case, in a third of the time that the generators of `ranks` take.
        if first < view.through:
            cursor = self._cursor(view)
            key = cursor.key() if cursor.set_range(entry(value, first)) else b""
            offset = int.from_bytes(key[-OFFSET_SIZE:])
            if key[:-OFFSET_SIZE] == value and first <= offset < view.through:
                return min(offset, self.end)
            first = view.through
        low = entry(value, first)
        for end, entries in view.runs if first < self.end else ():
            at = bisect_left(entries, low) if end > first else len(entries)
            if at < len(entries) and entries[at][:-OFFSET_SIZE] == value:
                return min(int.from_bytes(entries[at][-OFFSET_SIZE:]), self.end)
        return self.end

    def ranks(self, view: TreeView, value: bytes, first: int) -> Iterator[int]:
        """Yield the ranks at or above `first` that have `value`, ascending.

        The iterator shares the tree's cursor, so the next call invalidates it.
        """
        start, end = self._offsets.start, self._offsets.stop
        start, end = (start, 1 - first) if self._is_reverse else (first, end)
        parts = (
            (self._tree_keys, start, min(end, view.through)),
            (self._run_keys, max(start, view.through), end),
        )
        sign = -1 if self._is_reverse else 1
        for keys, low, high in parts[::sign]:
            for key in keys(view, value, low, high) if low < high else ():
                rank = sign * int.from_bytes(key[-OFFSET_SIZE:])
                if first <= rank < self.end:  # else the page is corrupt
                    first = rank + 1
                    yield rank

    def _tree_keys(self, view: TreeView, value: bytes, start: int, end: int) -> Iterator[bytes]:
        low, high = entry(value, start), entry(value, end)
        return keys_between(self._cursor(view), low, high, self._is_reverse)

    def _cursor(self, view: TreeView) -> lmdb.Cursor:
        cursor = self._cursors.get(view.tree)
        if cursor is None:
            cursor, through = self._stack.enter_context(view.tree.read_cursor(waits=self._waits))
            if cursor is None or through < view.through:
                raise BadIndex(_UNUSABLE)
            self._cursors[view.tree] = cursor
        return cursor

    def _run_keys(self, view: TreeView, value: bytes, start: int, end: int) -> Iterator[bytes]:
        low, high, runs = entry(value, start), entry(value, end), view.runs
        first = bisect_right(runs, start, key=itemgetter(0))
        last = bisect_left(runs, end, key=itemgetter(0))
        step = -1 if self._is_reverse else 1
        for _, entries in runs[first : last + 1][::step]:
            for number in range(bisect_left(entries, low), bisect_left(entries, high))[::step]:
                yield entries[number]


class _Term:
    """A forward-only cursor over the index entries that match one query term."""

    def __init__(self, search: _Search, view: TreeView, values: Sequence[bytes]) -> None:
        self._search = search
        self._view = view
        self._heap = [(search.first - 1, value) for value in sorted(values)]
        """A min-heap of (current rank, value), with one item for each of the term's values."""

    def seek(self, first: int) -> int:
        """Return the lowest rank at or above `first` that matches the term, or the search's end."""
        heap, search = self._heap, self._search
        while heap[0][0] < first:
            value = heap[0][1]
            heapreplace(heap, (search.seek(self._view, value, first), value))
        return heap[0][0]


def _leapfrog(
    search: _Search, items: Sequence[Sequence[_Term]], count_max: int, seeks_max: int
) -> tuple[list[int], int]:
    """Return the first matching ranks, and the rank below which the search is complete."""
    found: list[int] = []
    heap = [(search.first, number) for number in range(len(items))]
    """A min-heap of (lowest rank that may still match, number of the AND group)."""
    reach = search.first
    while (reach := max(reach, heap[0][0])) < search.end:
        # Never stop before the first rank is decided: every call must make progress.
        if len(found) == count_max or (search.seeks >= seeks_max and reach > search.first):
            return found, reach
        number, furthest = heap[0][1], reach
        for term in items[number]:
            furthest = term.seek(furthest)
            if furthest == search.end:
                break
        if furthest == reach:
            found.append(reach)
            reach = furthest = reach + 1
        heapreplace(heap, (furthest, number))
    return found, search.end

"""The commits that belong to a partition as it is now. Every function blocks.

A location keeps the records of earlier generations too, and a year has thousands of commits. So
they are found by bisection, and read only when needed.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from ..catalog import BUNDLE_COMMITS, FORMAT, Catalog, Commit, HistoryError
from .prefetch import COMMITS_MAX, Prefetcher, has_succeeded

_CACHED_MAX = 32


class _Span(NamedTuple):
    """The commits of one generation, and their offsets that no later generation has replaced."""

    numbers: range
    offsets: range


class Chain:
    """The commits of one partition, of which `end_at` selects those that lead up to one."""

    def __init__(self, catalog: Catalog, prefetcher: Prefetcher) -> None:
        self._catalog, self._prefetcher = catalog, prefetcher
        self.head = catalog.head()
        self.last: Commit | None = None
        """The last selected commit."""
        self.predecessor: Commit | None = None
        """The commit before the first selected one."""
        self._ahead: dict[int, Future[Commit | None]] = {}
        self._spans: list[_Span] = []
        self._cached: dict[int, Commit | None] = {}
        self._recent = 1

    @property
    def end(self) -> int:
        return self._spans[-1].offsets.stop if self._spans else 0

    def newest(self, is_wanted: Callable[[Commit], bool]) -> Commit | None:
        """Return the newest wanted commit, of any generation."""
        for count, commit in enumerate(self._readable(self.head.number if self.head else 0, -1)):
            if is_wanted(commit):
                return commit
            self.fetch_ahead(commit.number, -1, min(count, COMMITS_MAX))
        return None

    def end_at(self, last: Commit | None) -> None:
        """Select the generation of `last`, and the earlier ones up to where it starts."""
        self.last, self._spans, end = last, [], last.end if last else 0
        while last and end:
            numbers = range(1, last.number + 1)
            first = self._count_before(numbers, partial(_is_from, last.generation))
            start = min(self._commit(first + 1).start, end)
            self._spans.insert(0, _Span(numbers[first:], range(start, end)))
            last, end = self._commit(first) if first else None, start
        self.predecessor = last

    def commit_at(self, offset: int) -> Commit:
        """Return the commit with an offset below `end`, cut off at the next generation."""
        span = next(each for each in self._spans if offset < each.offsets.stop)
        near = (n for n in (self._recent, self._recent + 1, self._recent - 1) if n in span.numbers)
        found = next((c for c in map(self._commit, near) if c.start <= offset < c.end), None)
        if found is None:
            at = self._count_before(span.numbers[:-1], lambda each: each.end > offset)
            found = self._commit(span.numbers[at])
        if not found.start <= offset < found.end:
            raise HistoryError(f"no commit of {self._catalog.name} covers offset {offset}")
        self._recent = found.number
        return replace(found, end=min(found.end, span.offsets.stop))

    def candidates(self, is_reached: Callable[[Commit], bool]) -> Iterator[Commit]:
        """Yield each generation's first commit that `is_reached`, as do all its later ones."""
        for numbers, offsets in self._spans:
            at = self._count_before(numbers, is_reached)
            if at < len(numbers) and (commit := self._commit(numbers[at])).start < offsets.stop:
                yield replace(commit, end=min(commit.end, offsets.stop))

    def last_index(self, number: int) -> int:
        """Return the Raft index of the last record that is known to be copied by a commit's end."""
        return next((each.last.index for each in self._readable(number, -1) if each.last), 0)

    def older_than(self, commit: Commit, ms: int) -> range:
        """Return the offsets around a commit that are known to have only records before a time."""
        if commit.newest is None or commit.newest.timestamp >= ms:
            return range(0)
        first = commit.newest.first
        span = next(each for each in self._spans if commit.number in each.numbers)

        def is_beyond(each: Commit) -> bool:
            return each.newest is None or each.newest.first != first or each.newest.timestamp >= ms

        later = range(commit.number + 1, span.numbers.stop)
        self._recent = commit.number + self._count_before(later, is_beyond)
        end = min(self._commit(self._recent).end, span.offsets.stop)
        return range(max(self._commit(first).start, span.offsets.start), end)

    def _count_before(self, numbers: range, is_reached: Callable[[Commit], bool]) -> int:
        """Return how many commits precede the first that `is_reached`, as do all later ones."""

        def key(number: int) -> bool:
            return is_reached(self._commit(number))

        # Most searches end at the start or near the end, and each step costs a round trip.
        if not numbers or key(numbers[0]):
            return 0
        high = len(numbers)
        for distance in (1, 4, 256):
            low = max(0, len(numbers) - distance)
            if not key(numbers[low]):
                return bisect_left(numbers, True, low + 1, high, key=key)
            high = low
        return bisect_left(numbers, True, 1, high, key=key)

    def fetch_ahead(self, number: int, step: int, count: int) -> None:
        """Request the `count` commits after or before one, in place of earlier such requests."""
        earlier, self._ahead = self._ahead, {}

        def request(each: int) -> None:
            if each in self._cached:
                self._cached[each] = self._cached.pop(each)  # now the last to be evicted
            elif self.head and 0 < each < self.head.number and each not in self._ahead:
                read = partial(_read, self._catalog, each)
                if future := earlier.get(each) or self._prefetcher.submit(read):
                    self._ahead[each] = future

        for each in range(number + step, number + step * (count + 1), step):
            request(_bundle_of(each))
            bundle = self._ahead.get(_bundle_of(each))
            if not self._bundled(each) and (bundle is None or bundle.done()):
                request(each)

    def arrived(self, number: int) -> Commit | None:
        """Return a commit if that takes no wait."""
        return self._at_hand(number) or self._bundled(number)

    def _at_hand(self, number: int) -> Commit | None:
        if (future := self._ahead.get(number)) and future.done() and has_succeeded(future):
            return future.result()
        return self.head if self.head and number == self.head.number else self._cached.get(number)

    def _bundled(self, number: int) -> Commit | None:
        bundle = self._at_hand(_bundle_of(number))
        return next((c for c in bundle.bundled if c.number == number), None) if bundle else None

    def _read(self, number: int) -> Commit | None:
        if future := self._ahead.get(number) or self._ahead.get(_bundle_of(number)):
            has_succeeded(future)
        return self.arrived(number) or _read(self._catalog, number)

    def _readable(self, number: int, step: int) -> Iterator[Commit]:
        while self.head and 0 < number <= self.head.number:
            if number not in self._cached:
                if len(self._cached) >= _CACHED_MAX:
                    del self._cached[next(iter(self._cached))]
                self._cached[number] = self._read(number)
            if commit := self._cached[number]:
                yield commit
            number += step

    def _commit(self, number: int) -> Commit:
        """Return a commit; for a lost or damaged one, one without a token and without files."""
        after = next(self._readable(number, 1))
        if after.number == number:
            return after
        before = next(self._readable(number, -1), None)
        # If it may have started a generation, any earlier record may have been replaced.
        start = before.end if before and before.generation == after.generation else 0
        return Commit(
            FORMAT,
            number,
            "",
            after.generation,
            after.stream_id,
            start,
            after.start,
            copied_at=after.copied_at,
        )


def _bundle_of(number: int) -> int:
    """Return the number of the commit that may have a copy of this one."""
    return number + -number % BUNDLE_COMMITS


def _is_from(generation: int, commit: Commit) -> bool:
    return commit.generation >= generation


def _read(catalog: Catalog, number: int) -> Commit | None:
    with suppress(HistoryError):
        return catalog.commit(number)
    return None

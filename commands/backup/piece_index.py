"""Binary searches in an archive's listing, which can have a million pieces."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from itertools import accumulate
from operator import attrgetter
from typing import NamedTuple


class PieceFile(NamedTuple):
    """A piece, as its file's name describes it."""

    first: int
    last: int
    complete_until: int
    name: str
    size: int


class _Run(NamedTuple):
    """Entries that the pieces cover without a gap."""

    first: int
    last: int
    complete_until: int
    """The latest time of any piece in this run or before it."""


class PieceIndex:
    """Finds pieces by Raft index. They must be sorted, and may overlap or leave gaps."""

    def __init__(self, pieces: list[PieceFile]) -> None:
        self.pieces = pieces
        self._reached = list(accumulate((piece.last for piece in pieces), max))
        """The highest Raft index up to each piece. Unlike the pieces' own ends, it ascends."""
        self._runs = list[_Run]()
        complete_until = 0
        for piece, reached in zip(pieces, self._reached, strict=True):
            first = piece.first
            if self._runs and first <= self._runs[-1].last + 1:
                first = self._runs.pop().first
            complete_until = max(complete_until, piece.complete_until)
            self._runs.append(_Run(first, reached, complete_until))

    def after(self, index: int) -> Iterator[PieceFile]:
        """Yield the pieces that have entries after Raft index `index`, up to the first gap."""
        last, _ = self.end_from(index)
        start = bisect_right(self._reached, index)
        for position in range(start, bisect_right(self._reached, last)):
            if self.pieces[position].last > index:
                yield self.pieces[position]

    def end_from(self, index: int) -> tuple[int, int]:
        """Return the Raft index up to which pieces continue `index`, and their latest time."""
        count = bisect_right(self._runs, index + 1, key=attrgetter("first"))
        if count == 0:
            return index, 0
        run = self._runs[count - 1]
        return max(index, run.last), run.complete_until

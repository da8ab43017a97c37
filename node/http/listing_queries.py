"""The parameters that narrow a listing."""

from __future__ import annotations

import heapq
from typing import Annotated, Final

from msgspec import Meta

from ...replication.model.patterns import Patterns, compile_patterns
from ..requests.names import checked_patterns
from ..requests.problems import invalid
from ..requests.queries import LevelQuery

ROWS_MAX: Final = 2_500


class ListingQuery(LevelQuery, frozen=True, kw_only=True):
    streams: str | None = None
    """List only these streams: names and patterns, separated by commas, as in `orders-*,stock`. A
    stream's name includes its partitions."""
    limit: Annotated[int, Meta(ge=1, le=ROWS_MAX)] | None = None
    """Maximum number of rows to return. The response then has their `total`."""
    contains: Annotated[str, Meta(max_length=1_000)] = ""
    """With `limit`: select only the rows whose names contain this text, ignoring case."""

    def checked_streams(self) -> Patterns | None:
        """Validate the filters, and return `streams`. Raises Problem `invalid_request`."""
        if self.contains and self.limit is None:
            raise invalid("limit", "required with contains")
        if self.streams is None:
            return None
        return compile_patterns(checked_patterns("streams", self.streams))

    @property
    def selection(self) -> tuple[object, ...]:
        """The parameters that the response depends on, apart from those of a subclass."""
        return self.streams, self.limit, self.contains


class TopRows[T]:
    """The `limit` rows of the highest rank that contain a text; earlier rows win a tie."""

    def __init__(self, limit: int, contains: str) -> None:
        self.total = 0
        """Number of rows that contain the text."""
        self._limit = limit
        self._contains = contains.lower()
        self._heap: list[tuple[int, int, T]] = []

    def add(self, row: T, names: str, rank: int = 0) -> None:
        if self._contains not in names.lower():
            return
        self.total += 1
        entry = rank, -self.total, row
        if len(self._heap) < self._limit:
            heapq.heappush(self._heap, entry)
        else:
            heapq.heappushpop(self._heap, entry)

    def rows(self) -> list[T]:
        """Return the rows in the order in which they were added."""
        return [row for _, _, row in sorted(self._heap, key=lambda entry: -entry[1])]

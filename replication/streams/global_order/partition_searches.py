"""The search of one partition of a topic, in steps, for `SearchMerge`."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple, TypeAlias

import msgspec

from cute_logger.storage.batches.record import StoredRecord
from cute_logger.storage.indexes.tree_entries import Hit

from ...state.stream import Stream
from ..search.by_value import ValueSearch
from ..search.parts import RECORD_BYTES, Budget, Page, Reader, remainder, size_of
from ..search.places import Places
from ..search.search import Search
from .positions import GlobalPosition, StreamOffset
from .record_positions import places_of

Point: TypeAlias = tuple[bytes, GlobalPosition]
"""A place between two records in the order of a search: an encoded value, and a global position.

The value is empty in a search by commit. A record's own point is the one that a search reaches
first: below it if the search ascends, and above it otherwise.
"""
BEGINNING: Final = GlobalPosition(0)
LOWEST: Final[Point] = b"", BEGINNING
HIGHEST: Final[Point] = b"\xff", BEGINNING
"""A point above all values."""


class Match(msgspec.Struct, frozen=True, gc=False):
    """A record that a search has found."""

    point: Point
    stream: Stream
    record: StoredRecord
    size: int

    @property
    def held_bytes(self) -> int:
        return self.size + RECORD_BYTES


class Step(NamedTuple):
    """The limits of one step. It makes some progress however small they are."""

    records_max: int
    bytes_max: int
    scan_bytes: int
    seconds: float
    held_bytes: int
    """Memory that the page holds apart from the step's records."""


class _StepPage(Page):
    """The records of one step, which share their budget with those of the earlier ones."""

    def __init__(self, step: Step, budget: Budget | None) -> None:
        self.places = Places()
        super().__init__(step.records_max, step.bytes_max, budget=budget, on_read=self.places.note)
        self._other_bytes = step.held_bytes

    @property
    def held_bytes(self) -> int:
        return self._other_bytes + super().held_bytes


class PartitionSearch(ABC):
    """One partition's part in a page: the matches that wait, and the point that it has reached."""

    def __init__(
        self, reader: Reader, stream: Stream, budget: Budget | None, *, is_down: bool
    ) -> None:
        self.stream = stream
        self.found: deque[Match] = deque()
        self.steps = 0
        self._reader = reader
        self._budget = budget
        self._is_down = is_down
        self._further = min if is_down else max
        self._reached: Point | None = HIGHEST if is_down else LOWEST
        """The point up to which the partition was searched; None at its end."""

    @property
    def head(self) -> Point:
        """The point of the next match, or one before it. The search must not be done."""
        point = self.found[0].point if self.found else self._reached
        assert point is not None
        return point

    @property
    def is_done(self) -> bool:
        return self._reached is None and not self.found

    @abstractmethod
    def resume(self, point: Point, spot: StreamOffset) -> None:
        """Begin at `point`, whose position is at `spot` in this partition."""

    @abstractmethod
    async def step(self, step: Step) -> int:
        """Search on, once `found` is empty; return the cost of the scan."""

    @abstractmethod
    def _continue_at(self, value: bytes, offset: int) -> None:
        """Let the next step begin at the place below the record with this value and offset."""

    def drop_found(self) -> int:
        """Go back to before the waiting matches; return the memory that this frees."""
        freed = sum([match.held_bytes for match in self.found])
        if self.found:
            first = self.found[0]
            self._reached = first.point
            self._continue_at(first.point[0], first.record.offset + self._is_down)
            self.found.clear()
        return freed

    async def _finish_step(
        self, page: _StepPage, values: Sequence[bytes], end: tuple[bytes, int, bool] | None
    ) -> None:
        """Take over a step's records, which have these `values`.

        `end` is the value and offset of a record next to which the step has ended, and whether that
        is above it; None at the end of the partition.
        """
        stream, reached, further = self.stream, self.head, self._further
        offsets = [record.offset for record in page.records] + ([end[1]] if end else [])
        positions = page.places.by_offset
        positions |= await places_of(self._reader, stream, set(offsets).difference(positions))

        def point_of(value: bytes, offset: int, is_above: bool) -> Point:
            if (known := positions.get(offset)) is None:  # trimmed, like all below it
                return value, BEGINNING
            return value, GlobalPosition(known.entry, known.number, stream.id, offset + is_above)

        # An offset that compaction has emptied has the position of a later record, hence `further`.
        for record, value in zip(page.records, values, strict=True):
            if record.offset in positions:
                reached = further(reached, point_of(value, record.offset, self._is_down))
                self.found.append(Match(reached, stream, record, size_of(record)))
        self._reached = None if end is None else further(reached, point_of(*end))
        self.steps += 1


class ByCommit(PartitionSearch):
    """A partition's part in a query, or in a search for one value."""

    def __init__(
        self,
        reader: Reader,
        stream: Stream,
        budget: Budget | None,
        *,
        is_down: bool,
        end: int,
        build: Callable[[Page], Search],
        find_start: Callable[[], Awaitable[int]] | None = None,
    ) -> None:
        """Search below the offset `end`; `find_start` returns one below which nothing matches."""
        super().__init__(reader, stream, budget, is_down=is_down)
        self._build = build
        self._find_start = find_start
        self._range = self._left = range(stream.log_start_offset, end)

    def resume(self, point: Point, spot: StreamOffset) -> None:
        self._continue_at(b"", spot.offset)
        nearest = GlobalPosition(spot.index_below + 1 if self._is_down else spot.index_above)
        self._reached = self._further(point, (b"", nearest)) if self._left else None

    def _continue_at(self, value: bytes, offset: int) -> None:
        self._left = remainder(self._range, offset, self._is_down)

    async def step(self, step: Step) -> int:
        if self._find_start is not None and not self.steps:
            start = await self._find_start()
            self._range = remainder(self._range, start, False)
            self._left = remainder(self._left, start, False)
        page = _StepPage(step, self._budget)
        search = self._build(page)
        search.left_bytes, search.seconds_max = step.scan_bytes, step.seconds
        fill = search.fill_descending if self._is_down else search.fill_ascending
        end = None
        if (at := await fill(self._left.start, self._left.stop)) is not None:
            self._continue_at(b"", at)
            end = b"", at - self._is_down, self._is_down
        await self._finish_step(page, [b""] * len(page.records), end)
        return step.scan_bytes - search.left_bytes


FillByValue: TypeAlias = Callable[[Page, Hit | None], Awaitable[tuple[ValueSearch, Hit | None]]]
"""`Searches.fill_by_value`, for one search."""


class ByValue(PartitionSearch):
    """A partition's part in a search of a range or prefix."""

    def __init__(
        self,
        reader: Reader,
        stream: Stream,
        budget: Budget | None,
        *,
        is_down: bool,
        fill: FillByValue,
    ) -> None:
        super().__init__(reader, stream, budget, is_down=is_down)
        self._fill = fill
        self._after: Hit | None = None

    def resume(self, point: Point, spot: StreamOffset) -> None:
        self._reached = point
        offset = spot.offset
        if self._is_down and offset <= self.stream.log_start_offset:
            offset = 0  # the entries of trimmed records have no point at which a page could end
        self._continue_at(point[0], offset)

    def _continue_at(self, value: bytes, offset: int) -> None:
        self._after = Hit(value, offset if self._is_down else offset - 1)

    async def step(self, step: Step) -> int:
        page = _StepPage(step, self._budget)
        search, self._after = await self._fill(page, self._after)
        end = None if self._after is None else (*self._after, not self._is_down)
        await self._finish_step(page, search.values(), end)
        return 0

"""One page of a search of a topic: the matches of its partitions, by value and then by commit.

Each partition is searched in steps that grow, and only while its next match may be the next of
all. So a page reads little more than its own records, and one for each partition that it reaches.
"""

from __future__ import annotations

import heapq
from collections.abc import Sequence
from typing import Final

from ...runtime import clock
from ...runtime.steps import next_step
from ..search.parts import MATCH_BYTES, Page
from ..search.scan import SCAN_BYTES
from ..search.search import PAGE_S
from .partition_searches import Match, PartitionSearch, Point, Step

HELD_BYTES_MAX: Final = 2 * MATCH_BYTES
"""Maximum memory of the matches that wait for their turn; further ones are found again later."""
FIRST_SCAN_BYTES: Final = 256 << 10
"""Most that a partition's first step scans: another one's matches may well fill the page."""
_SURPLUS: Final = 1.25
"""Size of a first step, in even shares of the page; most partitions then need no second."""
_STEPS_PER_PAUSE: Final = 16


class SearchMerge:
    """The merge for one page. It must not be used again."""

    def __init__(
        self, searches: Sequence[PartitionSearch], page: Page, start: Point, *, is_down: bool
    ) -> None:
        """Prepare the page that begins at `start`, where all `searches` must have been resumed."""
        self.matches: list[Match] = []
        """The page's records, with their partitions and points."""
        self._searches = searches
        self._page = page
        self._is_down = is_down
        self._start = start
        self._heap = [(each.head, at) for at, each in enumerate(searches) if not each.is_done]
        self._waiting_bytes = 0
        """Memory of the matches that were found, and are not on the page."""
        self._left_bytes = SCAN_BYTES
        self._deadline = clock.now() + PAGE_S
        self._steps = 0
        self._looked_ahead: set[PartitionSearch] = set()

    async def fill(self) -> Point | None:
        """Fill the page; return the point at which the next one begins, None if there is none."""
        heap, page, is_down = self._heap, self._page, self._is_down
        pop, replace = heapq.heappop, heapq.heapreplace
        if is_down:
            pop, replace = heapq.heappop_max, heapq.heapreplace_max
        (heapq.heapify_max if is_down else heapq.heapify)(heap)
        while heap:
            number = heap[0][1]
            search = self._searches[number]
            if search.found:
                match = search.found[0]
                if not page.take(match.record, match.size):
                    break
                self.matches.append(search.found.popleft())
                self._waiting_bytes -= match.held_bytes
            elif self._ends_before(search):
                break
            else:
                await self._step(search)
            if search.is_done:
                pop(heap)
            else:
                replace(heap, (search.head, number))
                if self._waiting_bytes > HELD_BYTES_MAX and heap[0][1] != number:
                    self._waiting_bytes -= search.drop_found()
        if page.budget is not None:
            page.budget.hold(page.held_bytes)
        return self._next_point(heap[0][0]) if heap else None

    def _ends_before(self, search: PartitionSearch) -> bool:
        """Return whether the page ends instead of taking a step of `search`, which is next."""
        is_spent = self._left_bytes <= 0 or clock.now() > self._deadline
        if self._page.is_full:  # it only remains to find out whether there is a next page
            has_looked = search in self._looked_ahead
            self._looked_ahead.add(search)
            return is_spent or has_looked or self._waiting_bytes > 0
        # At a partition that has had no step, the cursor would lose what the others have scanned.
        return is_spent and search.steps > 0 and search.head != self._start

    async def _step(self, search: PartitionSearch) -> None:
        page, count, steps = self._page, len(self._heap), min(search.steps, 16)
        share = min(1.0, _SURPLUS * 4**steps / count)
        scan_bytes = min(FIRST_SCAN_BYTES, SCAN_BYTES // (2 * count)) << max(0, steps - 1)
        step = Step(
            records_max=1 + int(share * page.room),
            bytes_max=1 + int(share * (page.bytes_max - page.size)),
            scan_bytes=min(scan_bytes, SCAN_BYTES // count) or 1,
            seconds=PAGE_S / count,
            held_bytes=page.held_bytes + self._waiting_bytes,
        )
        self._left_bytes -= await search.step(step)
        self._waiting_bytes += sum([match.held_bytes for match in search.found])
        self._steps += 1
        if self._steps % _STEPS_PER_PAUSE == 0:  # steps in memory never wait
            await next_step()

    def _next_point(self, head: Point) -> Point:
        """Return the cursor's point, given the first one at which a partition may have a match."""
        if not self.matches or self.matches[-1].point != head:
            return head
        value, position = head  # a partition that is still at the page's start
        return value, position._replace(offset=position.offset + (-1 if self._is_down else 1))

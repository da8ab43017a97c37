"""Monitoring of the groups on a pattern: their lag, and whether they have lost records."""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from itertools import takewhile
from time import thread_time
from typing import Final, NamedTuple

from ...common.partitions import is_global_order, order_patterns
from ..errors import NotReady
from ..model.patterns import compile_patterns
from ..runtime.steps import next_step
from ..state.positions import Position, PositionTable
from ..streams.global_order.order import GlobalOrder, LogGap, RecordsRemoved

REFRESH_CPU_S: Final = 0.1
"""CPU time after which a refresh leaves the remaining patterns to the next one."""
REFRESH_S: Final = 1.0
"""Timeout of a refresh, which reads a file after a trim in the middle of a segment."""
_BEGAN: Final = re.compile(r"[0-9]{19}")
"""The start of a commit's metadata: the Raft index at which the group began to read from 0."""


class _Measurement(NamedTuple):
    lag_max: int = 0
    with_gap: frozenset[str] = frozenset()
    last_index: int | None = None
    """Raft index of the newest matching record; None until it is measured."""


class PatternGroups:
    """The latest measurement of each pattern's groups.

    A pattern can cost a visit to every stream and every remembered deletion. So patterns are
    measured only on request, in turn, and for a bounded time.
    """

    def __init__(self, order: GlobalOrder, positions: PositionTable) -> None:
        self._order = order
        self._positions = positions
        self._measured: dict[str, _Measurement] = {}
        """Measurements by position name, such as `@orders-*`; the oldest first."""

    @property
    def lag_max(self) -> int:
        """Largest lag, in Raft entries."""
        return max((each.lag_max for each in self._measured.values()), default=0)

    @property
    def gap_count(self) -> int:
        return sum(len(each.with_gap) for each in self._measured.values())

    def has_gap(self, group: str, name: str) -> bool:
        return name in self._measured and group in self._measured[name].with_gap

    def may_lag(self, name: str, position: Position) -> bool:
        """Return False if the position had no record left to read at the last measurement."""
        last_index = self._measured.get(name, _Measurement()).last_index
        return last_index is None or (position.offset or 0) < last_index

    async def refresh(self, only: list[str] | None = None) -> None:
        """Measure the positions named in `only`, or else as many as the time allows."""
        names = dict.fromkeys(self._positions.patterns, _Measurement())
        known = {name: each for name, each in self._measured.items() if name in names}
        self._measured = {name: each for name, each in names.items() if name not in known} | known
        ends_at = thread_time() + REFRESH_CPU_S
        with suppress(TimeoutError):
            async with asyncio.timeout(REFRESH_S):
                for name in [*self._measured] if only is None else filter(is_global_order, only):
                    # To the end first, so that a pattern that times out does not block the others.
                    self._measured[name] = self._measured.pop(name, _Measurement())
                    with suppress(RecordsRemoved, NotReady):  # the previous measurement stays
                        measured = await self._measure(name)
                        self._measured[name] = measured
                    if thread_time() > ends_at:
                        break
                    await next_step()

    async def _measure(self, name: str) -> _Measurement:
        table, order, patterns = (
            self._positions,
            self._order,
            compile_patterns(order_patterns(name)),
        )
        await order.prepare(patterns)
        positions = {
            group: table.find(group, name) or Position() for group in table.groups_in(name)
        }
        lowest = min((each.offset or 0 for each in positions.values()), default=order.applied_index)
        last_index = order.last_index(patterns)
        gaps = await order.gaps(patterns, lowest, order.applied_index)
        lost = frozenset(group for group, at in positions.items() if _has_gap(at, gaps))
        return _Measurement(max(0, last_index - lowest), lost, last_index)


def _has_gap(position: Position, gaps: list[LogGap]) -> bool:
    """Return whether a consumer that resumes at `position` gets one of the sorted `gaps`.

    A group that reads from 0 has asked for the retained records: earlier removals do not count.
    """
    after, found = position.offset or 0, _BEGAN.match(position.metadata)
    began = int(found[0]) if found else 0
    unread = takewhile(lambda gap: gap.through > after, reversed(gaps))
    return bool(after or began) and any(gap.at > began for gap in unread)

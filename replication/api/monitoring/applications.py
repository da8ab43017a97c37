"""The API of this package: series for /metrics, notes for doctor, and waits for listings."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from typing import Final

from cute_logger.common.health.model import Finding

from ....common.partitions import is_global_order
from ...engine.engine import Engine
from ...model.types import GroupPosition
from ...runtime import clock
from ...runtime.steps import in_steps, next_step
from ..group_totals import GroupTotals
from ..groups import Groups
from ..jobs import Jobs
from ..reads import Reads
from ..writes import Writes
from .census import WAITING_MS, Census, stream_totals
from .figures import GroupFigures, GroupMeter
from .losses import GroupLosses
from .notes import coverage_note, loss_note, shortened, wait_note
from .pairs import Pair, has_position, whole_name
from .removals import RemovalWatcher
from .series_names import ExportedNames, choose_pairs, choose_streams
from .unread_partitions import Coverage
from .waiting_times import ReadBudget, WaitingTimes, WaitUnknown

RANKED_MIN: Final = 200
"""Length of the rankings, unless more names are exported. Notes are chosen from them."""
_UNCACHED_STEPS: Final = 5
_CACHED_S_PER_STEP: Final = 0.8
"""Time for which a census is reused, for each step beyond `_UNCACHED_STEPS` that it took."""
_NAMES_PER_STEP: Final = 25
"""Number of names that one step visits; each may have a thousand partitions."""


@dataclass(slots=True)
class NamedSeries:
    """The values of the series by name, for all tokens."""

    groups: dict[Pair, GroupFigures] = field(default_factory=dict)
    lost_records: dict[Pair, int] = field(default_factory=dict)
    streams: dict[str, tuple[int, int]] = field(default_factory=dict)
    """Each stream's appended records, and its size in bytes."""
    omitted: dict[str, int] = field(default_factory=dict)
    """Number of names without a series, for `groups` and for `streams`."""


class Applications:
    """Measures groups and streams on request; only losses are counted without one."""

    def __init__(self, writes: Writes, reads: Reads, groups: Groups, jobs: Jobs) -> None:
        self._writes = writes
        self._reads = reads
        self._groups = groups
        self._jobs = jobs
        self._measuring = asyncio.Lock()
        self._pairs = ExportedNames[Pair]()
        self._streams = ExportedNames[str]()

    def attach(self, engine: Engine) -> None:
        self._engine = engine
        self._census: Census | None = None
        self._census_valid_until = -math.inf
        self._waits = WaitingTimes(self._reads, engine)
        self._series_meter = self._new_meter()
        self._losses = GroupLosses(self._pairs)
        self._removals = RemovalWatcher(engine.machine, self._reads, self._writes, self._losses)
        engine.machine.before_removal = self._removals.before_removal
        engine.machine.groups.position_table.on_remove = self._losses.forget

    def _new_meter(self) -> GroupMeter:
        return GroupMeter(self._engine, self._waits, self._jobs, self._groups.on_patterns)

    def cancel(self) -> None:
        self._removals.cancel()

    def poll(self, *, has_other_leader: bool) -> None:
        """Log the pending losses; called every second."""
        self._losses.flush()
        if has_other_leader:  # if this node leads again, old values must not look like new ones
            self._losses.totals.clear()
            self._series_meter.figures = {}

    # ---- listings

    def new_coverage(self) -> Coverage:
        return Coverage(self._engine.machine)

    async def with_wait(self, position: GroupPosition, budget: ReadBudget) -> GroupPosition:
        """Return `position` with `wait_ms` and `has_lost_records`. Raises NotReady."""
        group, name = position.group, position.stream
        try:
            record = await self._waits.first_unprocessed(group, name, budget)
        except WaitUnknown:
            wait_ms = None
        else:
            wait_ms = 0 if record is None else record.wait_ms(self._engine.clocks.wall_ms())
        pair = Pair(group, whole_name(name))
        has_skipped = self._recently_lost(pair) > 0 and name in self._losses.recent[pair].partitions
        has_lost = has_skipped or self._series_meter.has_gap(group, name)
        return replace(position, wait_ms=wait_ms, has_lost_records=has_lost)

    def _recently_lost(self, pair: Pair) -> int:
        """Return the size of a recent loss; 0 on a pattern, where only the leader knows it."""
        loss = self._losses.recent.get(pair)
        return 0 if loss is None or is_global_order(pair.stream) else loss.records

    # ---- metrics

    async def scrape(self, names_max: int) -> tuple[GroupTotals, NamedSeries]:
        """Return the totals of all groups, and on the leader the series. Raises NotReady."""
        await self._groups.on_patterns.refresh()
        if not names_max or not self._writes.knows_all():
            return await self._groups.counter.totals(), NamedSeries()
        async with self._measuring:
            totals, census = await self._count(names_max)
            series = NamedSeries()
            await self._add_groups(series, census, names_max)
            await self._add_streams(series, census, names_max)
        return totals, series if self._writes.knows_all() else NamedSeries()

    async def _count(self, names_max: int) -> tuple[GroupTotals, Census]:
        """Return the totals and a census, from one pass or from the cache."""
        counter, previous = self._groups.counter, self._census
        if previous and previous.size >= names_max and clock.now() < self._census_valid_until:
            return await counter.totals(), previous
        census = Census(
            self._engine,
            self._groups.on_patterns,
            max(names_max, RANKED_MIN),
            self._losses.recent,
            previous.records if previous else {},
        )
        totals = await counter.totals(census)
        cached_s = _CACHED_S_PER_STEP * (counter.step_count - _UNCACHED_STEPS)
        self._census = census
        self._census_valid_until = clock.now() + cached_s
        return totals, census

    async def _add_groups(self, series: NamedSeries, census: Census, names_max: int) -> None:
        meter = self._series_meter
        existing = await self._existing(
            [*self._pairs, *census.active.top(), *census.inactive.top()]
        )
        now_ms = self._engine.clocks.wall_ms()
        choose_pairs(self._pairs, census, names_max, existing.__contains__, meter.figures, now_ms)
        await meter.refresh(self._pairs, census.coverage)
        series.groups = dict(meter.figures)
        series.lost_records = {pair: self._losses.totals[pair] for pair in series.groups}
        series.omitted["groups"] = max(0, census.pair_count - len(series.groups))

    async def _existing(self, pairs: Iterable[Pair]) -> set[Pair]:
        existing: set[Pair] = set()
        async for step in in_steps(dict.fromkeys(pairs), _NAMES_PER_STEP):
            existing.update(pair for pair in step if has_position(self._engine.machine, pair))
        return existing

    async def _add_streams(self, series: NamedSeries, census: Census, names_max: int) -> None:
        await next_step()
        streams = self._engine.machine.streams
        choose_streams(self._streams, census, names_max, streams.__contains__)
        async for step in in_steps(self._streams, _NAMES_PER_STEP):
            series.streams |= {
                name: stream_totals(streams, name) for name in step if name in streams
            }
        series.omitted["streams"] = max(0, len(census.records) - len(series.streams))

    # ---- notes

    async def notes(self, names_max: int, is_visible: Callable[[Pair], bool]) -> list[Finding]:
        """Return the notes on the visible groups, active ones first. Raises NotReady."""
        self._reads.check_synced()
        await self._groups.on_patterns.refresh()
        async with self._measuring:
            _, census = await self._count(names_max)
            ranked = [*census.active.top().items(), *census.inactive.top().items()]
            ranked.sort(key=lambda entry: entry[1] < WAITING_MS)  # the budget may not cover all
            pairs = dict.fromkeys(pair for pair, score in ranked if score and is_visible(pair))
            meter = self._new_meter()  # the previous request's figures can be days old
            await meter.refresh(pairs, census.coverage)
            figures = meter.figures
        notes = []
        for pair in filter(figures.__contains__, pairs):
            notes.append(loss_note(pair, figures[pair], self._recently_lost(pair)))
            notes.append(coverage_note(pair, figures[pair]))
            notes.append(wait_note(pair, figures[pair], is_leader=self._writes.knows_all()))
        return shortened([note for note in notes if note is not None])

"""The figures of chosen groups, with their partitions folded."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final

from ....common.partitions import is_global_order
from ...engine.engine import Engine
from ...runtime.steps import next_step
from ..jobs import Jobs
from ..pattern_groups import REFRESH_CPU_S, REFRESH_S, PatternGroups
from .extents import estimated_age_ms, retention_used
from .pairs import Pair, position_names
from .traces import Traces
from .unread_partitions import Coverage
from .waiting_times import ReadBudget, WaitingTimes, WaitUnknown

REFRESH_ROWS: Final = 10_000
"""Work, in positions, after which a refresh leaves the remaining pairs to the next one."""
_STEP_ROWS: Final = 250
_ITEMS_PER_ROW: Final = 10
"""Number of segments or members that cost about as much as a position."""
_JOBS_PER_ROW: Final = 100


@dataclass(slots=True)
class GroupFigures:
    wait_ms: int = 0
    due_at: int | None = None
    """Time from which `wait_ms` counts, ms since the epoch; None if no waiting record was read."""
    retention_used: float = 0.0
    is_wait_known: bool = True
    """False if the oldest waiting record could not be read for `wait_ms` and `retention_used`."""
    backlog: int | None = None
    """Lag plus taken jobs; None on a pattern."""
    members: int = 0
    has_gap: bool = False
    """True if the group would resume at records that were removed."""
    unread_partitions: list[str] = field(default_factory=list)
    """The partitions that the group leaves out; no other figure counts their records."""
    committed_at: int = 0
    active_at: int = 0
    """Time of the last known commit or member, ms since the Unix epoch; 0 if there is none."""
    idle_ms: int = 0
    traces: Traces = field(default_factory=Traces)
    first_unprocessed: tuple[str, int] | None = None
    """Partition and offset of the record that has waited longest."""


class GroupMeter:
    """Measures pairs in turn, within a budget. A pair that must wait keeps its previous figures."""

    def __init__(
        self, engine: Engine, waits: WaitingTimes, jobs: Jobs, on_patterns: PatternGroups
    ) -> None:
        self._machine = engine.machine
        self._clocks = engine.clocks
        self._waits = waits
        self._jobs = jobs
        self._on_patterns = on_patterns
        self.figures: dict[Pair, GroupFigures] = {}
        """The latest figures, in the order of the pairs' next turns."""
        self._rows = self._paused_at_rows = 0

    async def refresh(self, pairs: Collection[Pair], coverage: Coverage) -> None:
        """Measure `pairs` and forget all others; for one caller at a time. Raises NotReady."""
        self.figures = {pair: known for pair, known in self.figures.items() if pair in pairs}
        new = [pair for pair in pairs if pair not in self.figures]
        budget = ReadBudget(REFRESH_S, REFRESH_CPU_S)
        self._rows = self._paused_at_rows = 0
        for pair in [*new, *self.figures]:
            if self._rows >= REFRESH_ROWS:
                break
            could_read = not budget.is_spent
            figures = await self._measure(pair, budget)
            figures.unread_partitions = coverage.unread(*pair)
            previous = self.figures.get(pair)
            if could_read or figures.is_wait_known:
                self.figures.pop(pair, None)  # it has had its turn
            if not figures.is_wait_known and previous is not None and previous.is_wait_known:
                figures.wait_ms = max(figures.wait_ms, previous.wait_ms)
                figures.retention_used = max(figures.retention_used, previous.retention_used)
                figures.is_wait_known = True
            self._add_activity(figures, previous)
            self.figures[pair] = figures
        self._advance_waits()

    def _advance_waits(self) -> None:
        """Count on between a pair's turns: alerts know a stuck group by its evenly rising wait."""
        now_ms = self._clocks.wall_ms()
        for figures in self.figures.values():
            if figures.due_at is not None:
                figures.wait_ms = max(figures.wait_ms, now_ms - figures.due_at)

    def _add_activity(self, figures: GroupFigures, previous: GroupFigures | None) -> None:
        now_ms = self._clocks.wall_ms()
        if figures.members or (previous and figures.traces.shows_run_since(previous.traces)):
            figures.active_at = now_ms
        else:
            figures.active_at = max(figures.committed_at, previous.active_at if previous else 0)
        figures.idle_ms = max(0, now_ms - figures.active_at)

    async def _charge(self, rows: int) -> None:
        """Count work that is about to be done, and pause first if the step is full."""
        self._rows += rows
        if self._rows >= self._paused_at_rows + _STEP_ROWS:
            self._paused_at_rows = self._rows
            await next_step()

    async def _measure(self, pair: Pair, budget: ReadBudget) -> GroupFigures:
        figures = GroupFigures()
        members: set[str] = set()
        for name in self._oldest_first(pair):
            await self._charge(self._cost_of(pair.group, name))
            self._add_state(figures, members, pair.group, name)
            try:
                await self._add_wait(figures, pair.group, name, budget)
            except WaitUnknown:
                if figures.due_at is None:  # else an older partition has been read
                    figures.is_wait_known = False
        if (kafka := self._machine.group_metadata.by_group.get(pair.group)) is not None:
            await self._charge(len(kafka.members) // _ITEMS_PER_ROW)
            members.update(
                member.id for member in kafka.members.values() if member.subscribes_to(pair.stream)
            )
            if not kafka.members:
                figures.traces.empty_generation = kafka.generation
        figures.members = len(members)
        return figures

    def _oldest_first(self, pair: Pair) -> list[str]:
        """Return the pair's partitions by estimated wait, since the budget may not cover all."""
        log_ms = self._clocks.log_ms()

        def estimated_wait_ms(name: str) -> int:
            stream = self._machine.streams.get(name)
            position = self._machine.groups.find(pair.group, name)
            if stream is None or position is None:
                return 0
            offset = max(position.offset or 0, stream.log_start_offset)
            return estimated_age_ms(stream, offset, log_ms)

        names = position_names(self._machine, pair.stream)
        return sorted(names, key=estimated_wait_ms, reverse=True)

    def _cost_of(self, group: str, name: str) -> int:
        rows = 1
        if (stream := self._machine.streams.get(name)) is not None and stream.has_retention:
            rows += len(stream.segments) // _ITEMS_PER_ROW
        if (queue := self._machine.groups.jobs.find(group, name)) is not None:
            rows += len(queue.open) // _JOBS_PER_ROW
        return rows

    def _add_state(self, figures: GroupFigures, members: set[str], group: str, name: str) -> None:
        """Add the figures of one position that need no read."""
        groups = self._machine.groups
        position = groups.find(group, name)
        if position is None:
            return
        now = groups.now(self._clocks.log_ms())
        figures.committed_at = max(figures.committed_at, position.committed_at or 0)
        figures.traces.positions[name] = position
        figures.has_gap |= self.has_gap(group, name)
        if position.lease is not None and position.lease.expires_at > now:
            members.add(position.lease.member)
        if is_global_order(name):
            return
        stream = self._machine.streams[name]
        if (queue := groups.jobs.find(group, name)) is not None:
            backlog = queue.lag(stream.next_offset, now) + queue.counts(now).taken
            members.update(queue.busy_workers(now), self._jobs.polling_workers(group, name))
        else:
            start = stream.oldest_offset if position.offset is None else position.offset
            backlog = max(0, stream.next_offset - start)
        figures.backlog = (figures.backlog or 0) + backlog

    def has_gap(self, group: str, name: str) -> bool:
        """Return whether a position is before removed records; compaction does not count."""
        if is_global_order(name):
            return self._on_patterns.has_gap(group, name)
        position = self._machine.groups.find(group, name)
        if position is None or position.offset is None:
            return False
        return position.offset < self._machine.streams[name].log_start_offset

    async def _add_wait(
        self, figures: GroupFigures, group: str, name: str, budget: ReadBudget
    ) -> None:
        record = await self._waits.first_unprocessed(group, name, budget)
        if record is None or (stream := self._machine.streams.get(record.stream)) is None:
            return
        now_ms = self._clocks.wall_ms()
        if (wait_ms := record.wait_ms(now_ms)) >= figures.wait_ms:
            figures.wait_ms = wait_ms
            figures.due_at = record.due_at
            figures.first_unprocessed = record.stream, record.offset
        used = retention_used(stream, record.offset, now_ms - record.appended_at)
        figures.retention_used = max(figures.retention_used, used)

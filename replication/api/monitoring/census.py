"""The ranking of all groups and streams, made in the pass that counts the groups' totals.

It uses estimates, which cost no read. They choose the names to measure, and are never shown.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Set
from itertools import islice
from operator import itemgetter
from typing import Final

from ....common.partitions import is_global_order, topic_of
from ...engine.engine import Engine
from ...model.partitions import partitions_of
from ...state.positions import Position
from ...state.stream import Stream
from ..pattern_groups import PatternGroups
from .extents import estimated_age_ms
from .pairs import Pair, position_names, whole_name
from .unread_partitions import Coverage

ACTIVE_MS: Final = 86_400_000
"""Time for which a group counts as active after it committed, or was caught up."""
WAITING_MS: Final = 60_000
"""Waiting time from which a group competes for a series; a busy group always waits a little."""
UNREAD_SCORE: Final = WAITING_MS - 1
"""Lowest score of a group with unread partitions, which must not displace one that waits."""
_CHUNK: Final = 1_000
_ROWS_PER_COVERAGE: Final = 2
"""Cost of checking one group for unread partitions, in positions."""


class Ranking[K]:
    """The `size` keys with the highest scores; earlier keys win a tie."""

    def __init__(self, size: int) -> None:
        self.floor = -1
        """Score that a key must exceed to have a chance."""
        self._size = size
        self._scores: dict[K, int] = {}

    def add(self, key: K, score: int) -> None:
        if score > self._scores.get(key, self.floor):
            self._scores[key] = score
            if len(self._scores) >= 4 * self._size:
                self._scores = self.top()
                self.floor = min(self._scores.values())

    def top(self) -> dict[K, int]:
        """Return the keys with their scores, highest first."""
        return dict(sorted(self._scores.items(), key=itemgetter(1), reverse=True)[: self._size])


class Census:
    """One ranking. Its methods yield their work in rows, and the state may change at each yield."""

    def __init__(
        self,
        engine: Engine,
        on_patterns: PatternGroups,
        size: int,
        with_losses: Iterable[Pair],
        earlier_records: Mapping[str, int],
    ) -> None:
        self.size = size
        self.pair_count = 0
        self.active = Ranking[Pair](size)
        """The active pairs by estimated waiting time; a loss counts as `WAITING_MS` at least."""
        self.inactive = Ranking[Pair](size)
        self.largest = Ranking[str](size)
        self.growing = Ranking[str](size)
        """The streams by the records appended since the previous census."""
        self.records: dict[str, int] = {}
        """Number of records ever appended to each stream."""
        self.coverage = Coverage(engine.machine)
        self._earlier_records = earlier_records
        self._machine = engine.machine
        self._on_patterns = on_patterns
        self._log_ms = engine.clocks.log_ms()
        self._wall_ms = engine.clocks.wall_ms()
        self._lease_ms = engine.machine.groups.now(self._log_ms)
        self._visited: set[str] = set()
        """The streams of several partitions that are ranked already."""
        self._with_losses = defaultdict[str, set[str]](set)
        for group, stream in with_losses:
            self._with_losses[stream].add(group)

    def add_streams(self) -> Iterator[int]:
        streams = self._machine.streams
        for name in list(streams):
            if name == topic_of(name) and name in streams:
                records, size_bytes = stream_totals(streams, name)
                self.records[name] = records
                self.largest.add(name, size_bytes)
                if (appended := records - self._earlier_records.get(name, 0)) > 0:
                    self.growing.add(name, appended)
            yield 0
        self._earlier_records = {}

    def add_groups(self, position_name: str, workers: Mapping[str, Set[str]]) -> Iterator[int]:
        """Rank the groups of a pattern, or of all partitions of a stream.

        `workers` has the groups of workers by partition.
        """
        whole = whole_name(position_name)
        if whole in self._visited:
            return
        names = position_names(self._machine, whole)
        if len(names) > 1:
            self._visited.add(whole)
            yield from self.coverage.load(whole)
        groups: set[str] = set()
        for name in names:
            positions = self._machine.groups.position_table.copy_of(name)
            groups.update(positions)
            rows = iter(positions.items())
            while chunk := list(islice(rows, _CHUNK)):
                if is_global_order(name):
                    self._rank_on_pattern(name, chunk)
                elif (stream := self._machine.streams.get(name)) is not None:
                    yield from self._rank_in_stream(stream, whole, chunk, workers.get(name, set()))
                yield len(chunk)
        self.pair_count += len(groups)

    def _rank_in_stream(
        self, stream: Stream, whole: str, rows: list[tuple[str, Position]], workers: Set[str]
    ) -> Iterator[int]:
        start = stream.log_start_offset
        with_losses = self._with_losses.get(whole, ())
        is_topic = stream.name in self._visited  # the first of several partitions
        for group, position in rows:
            offset = start if position.offset is None else position.offset
            has_lost = offset < start or group in with_losses
            if group in workers and (queue := self._machine.groups.jobs.find(group, stream.name)):
                offset = queue.first_waiting(self._lease_ms, start)
                yield len(queue.open)
            wait_ms = estimated_age_ms(stream, max(offset, start), self._log_ms)
            self._rank(group, whole, position, wait_ms, has_lost=has_lost, is_topic=is_topic)
            if is_topic and (pattern_rows := self.coverage.pattern_rows(group)):
                yield pattern_rows
        if is_topic:
            yield _ROWS_PER_COVERAGE * len(rows)

    def _rank_on_pattern(self, name: str, rows: list[tuple[str, Position]]) -> None:
        with_losses = self._with_losses.get(name, ())
        for group, position in rows:
            wait_ms = 0
            if self._on_patterns.may_lag(name, position):
                wait_ms = max(1, self._wall_ms - (position.committed_at or 0))
            has_lost = self._on_patterns.has_gap(group, name) or group in with_losses
            self._rank(group, name, position, wait_ms, has_lost=has_lost)

    def _rank(
        self,
        group: str,
        whole: str,
        position: Position,
        wait_ms: int,
        *,
        has_lost: bool,
        is_topic: bool = False,
    ) -> None:
        # With a short retention, even an abandoned group never waits long.
        was_caught_up = 0 < wait_ms < ACTIVE_MS and not has_lost
        ranking = self.active if was_caught_up or self._is_used(group, position) else self.inactive
        score = max(wait_ms, WAITING_MS) if has_lost else wait_ms
        may_rise = is_topic and score < UNREAD_SCORE and ranking.floor < UNREAD_SCORE
        if may_rise and self.coverage.has_unread(group, whole):
            score = UNREAD_SCORE
        if score > ranking.floor:
            ranking.add(Pair(group, whole), score)

    def _is_used(self, group: str, position: Position) -> bool:
        if (position.committed_at or 0) > self._wall_ms - ACTIVE_MS:
            return True
        if position.lease is not None and position.lease.expires_at > self._lease_ms - ACTIVE_MS:
            return True
        return self._machine.group_metadata.has_members(group)


def stream_totals(streams: Mapping[str, Stream], whole: str) -> tuple[int, int]:
    """Return the records ever appended to a stream's partitions, and their size in bytes."""
    records = size_bytes = 0
    for name in partitions_of(streams, whole):
        records += streams[name].next_offset
        size_bytes += streams[name].size_bytes
    return records, size_bytes

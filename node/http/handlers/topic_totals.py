"""Listings with `totals=1`, in which a topic's first row stands for all its partitions."""

from __future__ import annotations

from dataclasses import astuple, replace
from typing import Final

import msgspec

from cute_logger.common.partitions import topic_of
from cute_logger.replication.api.monitoring.pairs import whole_name
from cute_logger.replication.model.open_jobs import JobCounts
from cute_logger.replication.model.types import GroupInfo, GroupPosition, StreamInfo
from cute_logger.replication.runtime.steps import in_steps

_POSITIONS_PER_STEP: Final = 1_000
_LAG_BITS: Final = 64


class TopicTotals(msgspec.Struct):
    """The figures of a topic's partitions together."""

    records: int = 0
    """Number of retained offsets, including those whose records compaction has removed."""
    appended: int = 0
    """Number of records ever appended: the sum of the high watermarks."""
    bytes: int = 0
    """Size on each node's disk."""
    last_timestamp: int | None = None
    """The latest `last_timestamp` of any partition."""

    def add(self, partition: StreamInfo) -> None:
        self.records += partition.high_watermark - partition.log_start_offset
        self.appended += partition.high_watermark
        self.bytes += partition.bytes
        self.last_timestamp = _largest(self.last_timestamp, partition.last_timestamp)


class PositionTotals(msgspec.Struct):
    """The figures of a group's positions in one topic together."""

    partitions: int = 0
    """Number of partitions in which the group has a position."""
    lag: int = 0
    """Sum of the lags."""
    committed_at: int | None = None
    """Timestamp of the latest commit, ms since the epoch."""
    jobs: JobCounts | None = None
    """Unfinished jobs by state; null if no workers share a partition."""
    holders: list[str] = []
    """Names of the members that hold an unexpired lease."""
    wait_ms: int | None = 0
    """With `waits=1`: the longest known wait; null if none is above 0 and one is unknown."""
    has_lost_records: bool = False
    """With `waits=1`: whether that is true of any position."""

    def add(self, position: GroupPosition) -> None:
        self.partitions += 1
        self.lag += position.lag
        self.committed_at = _largest(self.committed_at, position.committed_at)
        self.has_lost_records |= position.has_lost_records is True
        if position.jobs is not None:
            self.jobs = position.jobs if self.jobs is None else _sum(self.jobs, position.jobs)
        lease = position.lease
        if lease is not None and lease.expires_in_ms and lease.member not in self.holders:
            self.holders.append(lease.member)
        if not isinstance(position.wait_ms, int):
            self.wait_ms = self.wait_ms or None
        elif position.wait_ms:
            self.wait_ms = _largest(self.wait_ms, position.wait_ms)


def fold_streams(streams: list[StreamInfo], totals: dict[str, TopicTotals]) -> list[StreamInfo]:
    """Return the streams without each topic's later partitions, and add all to `totals`."""
    kept = []
    for info in streams:
        topic = topic_of(info.name)
        if topic not in totals:
            kept.append(info)
        if isinstance(info.partitions, list):
            totals.setdefault(topic, TopicTotals())
        if topic in totals:
            totals[topic].add(info)
    return kept


async def fold_group(info: GroupInfo, totals: dict[str, PositionTotals]) -> GroupInfo:
    """Return the group with one position in each topic. Sum in `totals` where it has several."""
    firsts: dict[str, GroupPosition] = {}
    async for step in in_steps(info.streams, _POSITIONS_PER_STEP):
        for position in step:
            key = totals_key(position)
            first = firsts.setdefault(key, position)
            if first is position:
                continue
            if key not in totals:
                totals[key] = PositionTotals()
                totals[key].add(first)
            totals[key].add(position)
    return replace(info, streams=[*firsts.values()])


def totals_key(position: GroupPosition) -> str:
    return f"{position.group}/{whole_name(position.stream)}"


def rank_by_wait(totals: dict[str, PositionTotals], position: GroupPosition) -> int:
    """Return a rank that orders rows by waiting time, and then by lag."""
    figures = totals.get(totals_key(position), position)
    wait_ms = figures.wait_ms if isinstance(figures.wait_ms, int) else 0
    return (wait_ms << _LAG_BITS) + figures.lag


def _largest(*values: int | None) -> int | None:
    return max((value for value in values if value is not None), default=None)


def _sum(one: JobCounts, other: JobCounts) -> JobCounts:
    return JobCounts(*map(sum, zip(astuple(one), astuple(other), strict=True)))

"""The calls that list jobs, and wait for them."""

from __future__ import annotations

import asyncio
import sys
from time import monotonic
from typing import Literal

from ...common.partitions import is_partition
from ..errors import PartitionRequired
from ..models.descriptions import StreamInfo
from ..models.groups import GroupPosition
from ..models.jobs import JobInfo, jobs_from
from ..models.streams import Page
from ..parameters.arguments import checked_count, checked_group, checked_stream
from ..protocol import wire
from ..transport.calls.retry import Backoff
from .dead_letters import DeadLetterCalls
from .groups import GroupCalls
from .topic import Topic, covers_topic

PAGE_JOBS = 1_000

_Bounds = GroupPosition | Page | StreamInfo


class JobCalls(GroupCalls, DeadLetterCalls):
    """The part of `AsyncClient` that inspects the jobs of workers."""

    async def jobs(
        self,
        stream: str,
        group: str,
        *,
        offset: int = 0,
        limit: int | None = None,
        consistency: str | None = None,
        after: int | None = None,
        timeout: float | None = None,
    ) -> list[JobInfo]:
        """Return the unfinished jobs of `group` from `offset` on, at most `limit` of them.

        These are jobs that are free, taken, delayed, or blocked by an earlier one with the same
        key. Records that no worker has reached yet are left out. Raises UnknownGroup,
        UnknownStream; PartitionRequired for a topic's name, since offsets belong to a partition.
        """
        names = ("groups", checked_group(group), "streams", checked_stream(stream), "jobs")
        path, attempts = wire.build_path("v1", *names), self._new_attempts(timeout)
        offset = checked_count("offset", offset)
        left = sys.maxsize if limit is None else checked_count("limit", limit, least=1)
        found: list[JobInfo] = []
        while left:
            count = min(left, PAGE_JOBS)
            query = {"offset": offset, "limit": count}
            call = self._description_call(path, consistency, after, query)
            page = await self._caller.call(call, attempts, jobs_from)
            found += page
            if len(page) < count:
                break
            offset, left = page[-1].offset + 1, left - count
            consistency, after = "local", self._caller.session.token
        return found

    async def wait_for_jobs(
        self,
        stream: str,
        group: str,
        *,
        partition: Literal["all"] | None = None,
        timeout: float | None = None,
    ) -> None:
        """Wait until `group` has done all jobs of `stream`, or made dead letters of them.

        That includes delayed jobs, and those that are added meanwhile. It also works for a group of
        consumers, and covers all partitions of a topic. Raises TimeoutError after `timeout`
        seconds, by default the client's; UnknownStream; and without `partition="all"`,
        PartitionRequired as `work` does.
        """
        topic = self._topic_for(stream, group, partition)
        deadline, backoff, rounds = self._new_attempts(timeout).deadline, Backoff(0.01, 0.5), 0

        async def find_backlog() -> str | None:
            left_s = max(deadline - monotonic(), 1.0)
            if topic is None:
                return await self._backlog_in(stream, group, left_s)
            if topic.is_plain:
                try:
                    return await self._backlog_in(stream, group, left_s)
                except PartitionRequired as refusal:
                    topic.note_refusal(refusal)
                if not rounds:  # otherwise the group's members may be about to find the partitions
                    await topic.check_offsets(left_s)
            return await _backlog_in_topic(topic, left_s)

        while backlog := await find_backlog():
            if (left_s := deadline - monotonic()) <= 0:
                raise TimeoutError(f"timed out waiting for group {group}: {backlog}")
            await asyncio.sleep(min(backoff.pause_s(rounds), left_s))
            rounds += 1

    async def _backlog_in(self, stream: str, group: str, timeout: float) -> str | None:
        at = await self._fetch_position(group, stream, "linearizable", timeout)
        bounds = at or await self.read_page(
            stream, -1, limit=1, consistency="linearizable", timeout=timeout
        )
        return _describe_backlog(stream, bounds)

    def _topic_for(
        self, stream: str, group: str, partition: str | None, min_index: int = 0
    ) -> Topic | None:
        """Return the topic that a call's arguments mean; None if they name one partition."""
        is_implied = not covers_topic(partition)
        name = checked_stream(stream)
        if is_implied and is_partition(name):
            return None
        return Topic(self, name, checked_group(group), min_index, is_implied=is_implied)


async def _backlog_in_topic(topic: Topic, timeout: float) -> str | None:
    bounds: dict[str, _Bounds] = {**await topic.positions("linearizable", timeout)}
    await topic.refresh(timeout)
    if not bounds.keys() >= set(topic.partitions):
        bounds = {**await topic.streams(timeout), **bounds}
    for name in topic.partitions:
        if name in bounds and (backlog := _describe_backlog(topic.name_of(name), bounds[name])):
            return backlog
    return None


def _describe_backlog(stream: str, bounds: _Bounds) -> str | None:
    """Describe the unfinished jobs of a group in `stream`; return None if there are none."""
    committed = bounds.offset if isinstance(bounds, GroupPosition) else None
    done_to = max(bounds.log_start_offset, committed or 0)
    if done_to >= bounds.high_watermark:
        return None
    return (
        f"in stream {stream} it has done the jobs below offset {done_to},"
        f" and the end is at {bounds.high_watermark}"
    )

"""The calls that list jobs, and wait for them."""

from __future__ import annotations

import asyncio
import sys
from time import monotonic
from typing import Literal

from ..arguments import checked_count, checked_group, checked_min_index, checked_stream
from ..models.groups import GroupPosition
from ..models.jobs import JobInfo, jobs_from
from ..models.streams import Page, StreamInfo
from ..protocol import wire
from ..transport.call import Call
from ..transport.freshness import Freshness
from ..transport.retry import Backoff
from .dead_letters import DeadLetterCalls
from .groups import GroupCalls
from .listings import list_streams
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
        after: int | None = None,
        timeout: float | None = None,
    ) -> list[JobInfo]:
        """Return the unfinished jobs of `group` from `offset` on, at most `limit` of them.

        These are jobs that are free, taken, delayed, or blocked by an earlier one with the same
        key. Records that no worker has reached yet are left out. Raises UnknownGroup,
        UnknownStream.
        """
        names = ("groups", checked_group(group), "streams", checked_stream(stream), "jobs")
        path, attempts = wire.build_path("v1", *names), self._new_attempts(timeout)
        offset = checked_count("offset", offset)
        left = sys.maxsize if limit is None else checked_count("limit", limit, least=1)
        found: list[JobInfo] = []
        while left:
            count = min(left, PAGE_JOBS)
            query = {"offset": offset, "limit": count}
            call = Call.read(path, query, Freshness(checked_min_index(after)))
            page = await self._caller.call(call, attempts, jobs_from)
            found += page
            if len(page) < count:
                break
            offset, left = page[-1].offset + 1, left - count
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
        consumers. With `partition="all"` it covers all partitions of a topic. Raises TimeoutError
        after `timeout` seconds, by default the client's; UnknownStream.
        """
        find_backlog = self._backlog_in_topic if covers_topic(partition) else self._backlog_in
        deadline, backoff, rounds = self._new_attempts(timeout).deadline, Backoff(0.01, 0.5), 0
        while backlog := await find_backlog(stream, group, max(deadline - monotonic(), 1.0)):
            if (left_s := deadline - monotonic()) <= 0:
                raise TimeoutError(f"timed out waiting for group {group}: {backlog}")
            await asyncio.sleep(min(backoff.pause_s(rounds), left_s))
            rounds += 1

    async def _backlog_in(self, stream: str, group: str, timeout: float) -> str | None:
        at = await self._fetch_position(group, stream, "linearizable", timeout)
        bounds = at or await self.read_page(stream, -1, limit=1, timeout=timeout)
        return _describe_backlog(stream, bounds)

    async def _backlog_in_topic(self, stream: str, group: str, timeout: float) -> str | None:
        topic = Topic(self, checked_stream(stream), checked_group(group))
        bounds: dict[str, _Bounds] = {**await topic.positions("linearizable", timeout)}
        await topic.refresh(timeout)
        if not bounds.keys() >= set(topic.partitions):
            call = Call.read(wire.build_path("v1", "streams"))
            listed = await list_streams(self._caller, call, stream, self._new_attempts(timeout))
            bounds = {**{info.name: info for info in listed}, **bounds}
        names = [name for name in topic.partitions if name in bounds]
        return next(filter(None, (_describe_backlog(name, bounds[name]) for name in names)), None)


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

"""The calls of a client that look after workers."""

from __future__ import annotations

import sys

from ..answers.jobs import JobInfo, jobs_from
from ..answers.streams import Receipt, receipt_from
from ..arguments import checked_count, checked_group, checked_stream
from ..protocol import wire
from ..transport.call import Call
from .base import Calls

PAGE_JOBS = 1_000


class JobCalls(Calls):
    """The part of `AsyncClient` that looks after workers."""

    async def jobs(
        self,
        stream: str,
        group: str,
        *,
        offset: int = 0,
        limit: int | None = None,
        timeout: float | None = None,
    ) -> list[JobInfo]:
        """Return the records from `offset` on that workers of `group` have not done, or the first
        `limit` of them.

        That is: taken, delayed, or behind another one of their key. Records further on that nobody
        has looked at yet are left out. Raises UnknownGroup, UnknownStream.
        """
        names = ("groups", checked_group(group), "streams", checked_stream(stream), "jobs")
        path, attempts = wire.path_of("v1", *names), self._attempts(timeout)
        offset = checked_count("offset", offset)
        left = sys.maxsize if limit is None else checked_count("limit", limit, least=1)
        found: list[JobInfo] = []
        while left:
            count = min(left, PAGE_JOBS)
            query = {**self._freshness(), "offset": offset, "limit": count}
            page = await self._caller.call(Call("GET", path, query=query), attempts, jobs_from)
            found += page
            if len(page) < count:
                break
            offset, left = page[-1].offset + 1, left - count
        return found

    async def resend(self, stream: str, offset: int, *, timeout: float | None = None) -> Receipt:
        """Send the dead letter at `offset` of `stream` again: append its record, with its key and
        its own headers, to the stream that it came from; return where it is there.

        The letter stays. The same again appends nothing, and returns the first receipt with
        `duplicate` set. Raises InvalidRequest if that record is no dead letter, UnknownStream,
        OffsetTrimmed, BeyondHighWatermark.
        """
        body = wire.json_body({"offset": checked_count("offset", offset)})
        path = wire.path_of("v1", "streams", checked_stream(stream), "resend")
        call = Call("POST", path, body=body, writes=True)
        return await self._caller.call(call, self._attempts(timeout), receipt_from)

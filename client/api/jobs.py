"""The calls that list jobs and resend dead letters."""

from __future__ import annotations

import sys

from ..arguments import checked_count, checked_group, checked_stream
from ..models.jobs import JobInfo, jobs_from
from ..models.streams import Receipt, receipt_from
from ..protocol import wire
from ..transport.call import Call
from .base import Calls

PAGE_JOBS = 1_000


class JobCalls(Calls):
    """The part of `AsyncClient` that inspects the jobs of workers."""

    async def jobs(
        self,
        stream: str,
        group: str,
        *,
        offset: int = 0,
        limit: int | None = None,
        timeout: float | None = None,
    ) -> list[JobInfo]:
        """Return the unfinished jobs of `group` from `offset` on, at most `limit` of them.

        These are jobs that are free, taken, delayed, or blocked by an earlier one with the same
        key. Records that no worker has reached yet are left out. Raises UnknownGroup,
        UnknownStream.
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
        """Append the dead letter at `offset` of `stream` to the stream that it came from, with its
        key and its original headers; return the receipt.

        The dead letter stays. A second call appends nothing, and returns the original receipt with
        `duplicate` set. Raises InvalidRequest if the record is not a dead letter, UnknownStream,
        OffsetTrimmed, BeyondHighWatermark.
        """
        body = wire.json_body({"offset": checked_count("offset", offset)})
        path = wire.path_of("v1", "streams", checked_stream(stream), "resend")
        call = Call("POST", path, body=body, writes=True)
        return await self._caller.call(call, self._attempts(timeout), receipt_from)

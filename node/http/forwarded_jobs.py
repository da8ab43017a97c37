"""The leader's responses to workers, on their way through a follower.

The follower learns their size only after the leader has assigned the jobs. If it has no room for
them, it leaves the body unread and gives them back, so that the refusal costs no attempt. For that
the leader names the jobs in a header: their lease, and each offset's distance from the one before.

A follower that is already short of room says so, and gets a small response. It also gives back the
jobs of a worker that has left.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from itertools import accumulate, pairwise
from typing import Final

import aiohttp
import msgspec
from aiohttp import web

from ..requests.budgets import SMALL_BYTES, ResponseBudget, capped
from ..requests.writes.jobs import BYTES_MAX
from .bodies import JSON, MSGPACK
from .leader_watch import NotConnected, ResponseLost
from .origin import continuation_header
from .request import Outgoing, Request

SHORT_OF_ROOM: Final = "Cute-Short-Of-Room"
"""Header with which a follower asks for a small response."""
_JOBS: Final = "Cute-Jobs"
_JOBS_WITH_REPORTS: Final = "Cute-Jobs-With-Reports"
"""Replaces `_JOBS` in a response that reports removed jobs, which no retry would. A follower reads
it even without room.
"""
_JOBS_CHARS_MAX: Final = 3_000
"""Length of those headers which a proxy before the leader still accepts."""
_RECONNECT_S: Final = 0.1
_NOT_RETURNED: Final = "the jobs could be neither delivered nor returned"


def jobs_header(lease: int, offsets: Sequence[int], *, has_reports: bool = False) -> dict[str, str]:
    """Return the header that lets a follower give back the jobs at the ascending `offsets`."""
    text = _jobs_text(lease, offsets)
    name = _JOBS_WITH_REPORTS if has_reports else _JOBS
    return {name: text} if len(text) <= _JOBS_CHARS_MAX else {}


def _jobs_text(lease: int, offsets: Sequence[int]) -> str:
    distances = [offset - before for before, offset in pairwise([0, *offsets])]
    return ",".join(map(str, [lease, *distances]))


class UnwantedJobs(Exception):
    """The follower has dropped a response of `size` bytes, with the jobs that `header` names."""

    def __init__(self, size: int, header: str) -> None:
        super().__init__(f"dropped jobs of {size} bytes")
        self.size = size
        self._header = header

    def return_request(self, request: Request) -> Outgoing:
        """Return the request that gives the jobs back, whatever is left of the token's quota."""
        lease, *distances = map(int, self._header.split(","))
        returned = {"lease": lease, "offsets": list(accumulate(distances))}
        headers = {"Content-Type": JSON, **continuation_header(request)}
        body = msgspec.json.encode({"returned": [returned]})
        return Outgoing("POST", request.rel_url.raw_path, headers, body)


class _Record(msgspec.Struct):
    offset: int


class _Job(msgspec.Struct):
    record: _Record


class _Jobs(msgspec.Struct):
    """The fields of the leader's response that name its jobs."""

    lease: int | None
    jobs: list[_Job]


def drop_jobs(response: web.Response) -> None:
    """Raise UnwantedJobs if the leader's response has any."""
    if response.status != 200 or not isinstance(body := response.body, bytes):
        return
    decode = msgspec.msgpack.decode if response.content_type == MSGPACK else msgspec.json.decode
    found = decode(body, type=_Jobs)
    if found.lease is not None:
        offsets = [job.record.offset for job in found.jobs]
        raise UnwantedJobs(len(body), _jobs_text(found.lease, offsets))


async def return_jobs(
    send: Callable[[], Awaitable[web.Response]], is_too_late: Callable[[], bool]
) -> None:
    """Send a `return_request`. Raises ResponseLost unless the leader has taken the jobs back.

    The unread body has closed its connection, and a busy leader may be slow to accept another.
    """
    while True:
        try:
            response = await send()
            break
        except NotConnected as error:
            if is_too_late():
                raise ResponseLost(_NOT_RETURNED) from error
        await asyncio.sleep(_RECONNECT_S)
    if response.status != 200:
        raise ResponseLost(_NOT_RETURNED)


class JobsReply:
    """The memory of one response to a worker. Its owner calls `release` before it is written."""

    def __init__(self, budget: ResponseBudget) -> None:
        self._budget = budget
        self._held_bytes = 0
        self.unread: UnwantedJobs | None = None
        """The jobs of a response that has begun, for as long as its body has not been read."""

    def request_headers(self) -> dict[str, str]:
        """Return the headers to add to the worker's request."""
        size = 2 * BYTES_MAX  # with the last record's excess, and that of JSON
        return {} if self._budget.may_send_before_waiters(size, size) else {SHORT_OF_ROOM: "1"}

    async def read(self, reply: aiohttp.ClientResponse) -> bytes:
        """Return the body. Raises UnwantedJobs, and aiohttp's errors.

        Without `Cute-Jobs`, its jobs cannot be returned, so it is read even beyond the budget.
        """
        size = capped(reply.content_length or 0)
        if named := reply.headers.get(_JOBS) or reply.headers.get(_JOBS_WITH_REPORTS):
            self.unread = UnwantedJobs(size, named)
        if size > SMALL_BYTES:
            if _JOBS in reply.headers and not self._budget.may_send_before_waiters(size, size):
                raise UnwantedJobs(size, reply.headers[_JOBS])
            self._budget.count_unsent(size)
            self._held_bytes = size
        # `reply.read` would keep the body for as long as anything refers to the response.
        body = await reply.content.read()
        self.unread = None
        return body

    def release(self) -> None:
        self._budget.count_unsent(-self._held_bytes)
        self._held_bytes = 0

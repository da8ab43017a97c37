"""Subscribers to the global order: each is pushed the pages that its long polls would get.

Each reads for itself, since filters, groups and rights differ. A subscription is meant for a reader
that has caught up: it ends where a page does not fit into a frame or into the response budget, and
the client continues over HTTP.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable, Sized
from functools import partial
from typing import Final

import msgspec
from msgspec import UNSET

from ...common.frames import RESPONSE_BYTES_MAX
from ...common.units import KiB
from ..requests.admission.time_slices import PAGE_US, CpuShare
from ..requests.context import Context
from ..requests.problems import Problem, invalid
from ..requests.queries import INTEGER_MAX
from ..requests.reads.log_forms import describe_page, encode_log_page
from ..requests.reads.log_pages import LogPage, Range
from ..requests.reads.log_query import LogQuery
from ..requests.reads.log_reads import read_with_gaps
from ..requests.reads.log_tombstones import check_tombstones_level
from . import codec
from .responses import log_page_payload
from .subscribers import PAGE_BYTES, Follow, Subscriber, pause_between_pages

_BODY_BYTES_MAX: Final = RESPONSE_BYTES_MAX - 64 * KiB
_UNSUPPORTED: Final = ("until", "timestamp", "cluster", "max_lag_ms")


def check_endless(query: LogQuery) -> None:
    """Raise Problem `invalid_request` unless the query continues a local read that has no end."""
    refused = [name for name in _UNSUPPORTED if getattr(query, name) is not UNSET]
    is_refused = {
        "order": query.order != "asc",
        "within": bool(query.within),
        "consistency": query.consistency not in (UNSET, "local"),
    }
    if refused := refused + [name for name, holds in is_refused.items() if holds]:
        raise invalid(refused[0], "not supported by FOLLOW_LOG; use GET /v1/log")
    if not query.after:
        raise invalid("after", "expected the `next` of a page from GET /v1/log")


class LogSubscriber(Subscriber):
    """One subscription to the global order, started by a FOLLOW_LOG frame."""

    def __init__(
        self,
        context: Context,
        follow: Follow,
        query: LogQuery,
        on_end: Callable[[Subscriber], None],
        subscribers: Sized,
    ) -> None:
        """`subscribers` are all those of the node."""
        size = min(query.max_bytes, PAGE_BYTES)
        self._query = msgspec.structs.replace(query, max_bytes=size, within="")
        self._subscribers = subscribers
        self._position = self._sent_position = query.after
        """The Raft index up to which it has read, and the `next` of the last page it has sent."""
        self._sent_state: Hashable = None
        """The other facts in that page, a change of which the client has to learn."""
        self._beat_s = min(codec.BEAT_S, query.wait_ms / 1000 or codec.BEAT_S)
        self._beat_at = 0.0
        super().__init__(context, follow, query.streams.replace(", ", ",").split(","), on_end)

    async def _begin(self) -> None:
        context, query, loop = self._context, self._query, asyncio.get_running_loop()
        await self._wait_until_applied(max(query.after, query.min_index))
        if query.tombstones:
            await check_tombstones_level(context)
        share = CpuShare()
        while True:
            await self._wait_for_room()
            await context.time_slices.take(share, PAGE_US)
            async with self._outlet.turn:
                await self._outlet.drain()
                has_more = await self._send_page(is_due=loop.time() >= self._beat_at)
            await pause_between_pages(0 if has_more else len(self._subscribers))
            if not has_more:
                order = context.live_replica().reads.order
                await order.wait(query.patterns, self._position, self._beat_at - loop.time())

    async def _send_page(self, *, is_due: bool) -> bool:
        """Read a page, and send it if it has news or `is_due`; return whether more follow."""
        wanted = Range(self._position, INTEGER_MAX)
        page, ids = await read_with_gaps(
            self._context, self.caller, self._query, wanted, as_bodies=True
        )
        try:
            state = page.streams, page.has_more, *ids.items()
            has_news = page.count or page.gaps or page.has_more or page.budget.mismatches
            if is_due or has_news or state != self._sent_state:
                payload = await self._encode(page, ids)
                page.budget.release()
                self.push(payload)
                self._sent_position, self._sent_state = page.next, state
                self._beat_at = asyncio.get_running_loop().time() + self._beat_s
        finally:
            page.budget.release()
        self._position = page.next
        return page.has_more

    async def _encode(self, page: LogPage, ids: dict[str, str]) -> bytes:
        """Return the payload of a PAGE. Raises Problem `batch_too_large`."""
        context = self._context
        if page.within is None:
            described = describe_page(context, page, ids, Range(self._sent_position, INTEGER_MAX))
            encode = partial(encode_log_page, described, page.pieces)
            body = await context.live_replica().reads.decoder.run(page.scanned_bytes // 4, encode)
            if len(body) <= _BODY_BYTES_MAX:
                return log_page_payload(context, described.lag_ms, body)
        raise Problem("batch_too_large", "the next entry exceeds a frame; read it with GET /v1/log")

"""The round trips that the readers of this process need for their pages, whatever the link."""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Record, TxAppend
from cute_logger.client.protocol import frames
from cute_logger.client.transport.caller import ClusterCaller
from cute_logger.client.transport.calls.call import Call
from cute_logger.client.transport.links.framed import FramedConnection, Subscription

BACKLOG_RECORDS = 20_000
BACKLOG_ROUND_TRIPS_MAX = 12
"""The backlog has 6 MiB, and a reader of one stream has 1 MiB in flight."""


async def append_backlog(log: AsyncClient, stream: str, value: bytes) -> None:
    """Append `BACKLOG_RECORDS` records of 300 bytes, in batches of 100."""
    batch = TxAppend(stream, [Record(value.ljust(300, b"."))] * 100)
    for _ in range(BACKLOG_RECORDS // 5000):
        await log.transact([batch] * 50)


def _is_idle(call: Call, page: Any) -> bool:
    """Return whether a long poll has ended without news; their number depends on the time."""
    if not call.wait_s:
        return False
    if call.path.endswith("/log"):
        return not page.records
    return call.query["offset"] == page.high_watermark


class RoundTrips:
    """Counters of the requests for pages, and of the pages that are pushed."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.by_stream = defaultdict[str, float](float)
        """Round trips for a stream, or for the global order under "log". A pushed page counts as
        its part of the bytes that its subscription may have in flight.
        """
        self.in_sequence = 0
        """Length of the longest chain of requests of which each began after the previous ended."""
        self._streams: dict[int, str] = {}
        self._credit = Counter[int]()
        self._windows = Counter[int]()
        """The largest credit that each subscription has had."""
        self._count_requests(monkeypatch)
        self._count_pushes(monkeypatch)

    def _count_requests(self, monkeypatch: pytest.MonkeyPatch) -> None:
        send = ClusterCaller.call

        async def counted(
            caller: ClusterCaller, call: Call, *arguments: Any, **options: Any
        ) -> Any:
            position = self.in_sequence + 1
            result = await send(caller, call, *arguments, **options)
            is_page = call.method == "GET" and call.path.endswith(("/records", "/log"))
            if is_page and not _is_idle(call, result):
                self.in_sequence = max(self.in_sequence, position)
                stream = getattr(result, "stream", "log")
                self.by_stream[stream] += 1
            return result

        monkeypatch.setattr(ClusterCaller, "call", counted)

    def _count_pushes(self, monkeypatch: pytest.MonkeyPatch) -> None:
        follow = FramedConnection.follow
        credit_frame = frames.credit_frame
        pop_page = Subscription._pop_page

        def grant(request_id: int, size: int) -> None:
            self._credit[request_id] += size
            self._windows[request_id] = max(self._windows[request_id], self._credit[request_id])

        def counted_follow(connection: Any, node: str, stream: str, *arguments: Any) -> Any:
            subscription = follow(connection, node, stream, *arguments)
            self._streams[subscription._request_id] = stream
            grant(subscription._request_id, subscription.credit_bytes)
            return subscription

        def counted_credit(request_id: int, size: int) -> bytes:
            grant(request_id, size)
            return credit_frame(request_id, size)

        def counted_page(subscription: Subscription) -> bytes:
            payload, request_id = pop_page(subscription), subscription._request_id
            self._credit[request_id] -= len(payload)
            part = min(1, len(payload) / self._windows[request_id])
            self.by_stream[self._streams[request_id]] += part
            return payload

        monkeypatch.setattr(FramedConnection, "follow", counted_follow)
        monkeypatch.setattr(frames, "credit_frame", counted_credit)
        monkeypatch.setattr(Subscription, "_pop_page", counted_page)

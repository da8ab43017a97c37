"""Feeds: streaming reads with the same query share one read and one encoding of each page.

    an open read, for itself ── has caught up ──> in the feed, with all that want the same
              ^                                              │
              └──── congested, over its quota, or anything unusual happened ────┘

A feed is one task. It handles only ordinary records and heartbeats: at a gap or an error it ends,
and each of its readers handles that on its own.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Hashable
from typing import Final, Protocol

from aiohttp.http import StreamWriter

from ...replication.errors import ReplicationError
from ..requests.admission.access import Caller
from ..requests.admission.time_slices import PAGE_US, CpuShare, bytes_cost_us
from ..requests.budgets import SMALL_BYTES
from ..requests.context import Context
from ..requests.problems import Problem
from ..requests.queries import INTEGER_MAX
from .shared_pages import SharedPages

_AT_A_TIME: Final = 32
"""Number of readers that a feed writes to in one time slice."""
_WRITE_US: Final = 30


class Source(Protocol):
    """The source of a feed's events. A position is an offset or a Raft index."""

    async def wait(self, position: int, timeout_s: float) -> None:
        """Wait until new events may be available after `position`, or until the timeout."""

    async def events(self, position: int, end: int) -> tuple[bytes, int] | None:
        """Return the next events before `end` and the position after them.

        Returns None at a gap, and for a page that is too large to share.
        """

    def heartbeat(self, position: int) -> bytes: ...


class FeedReader:
    """The state of one streaming read while a shared feed serves it."""

    def __init__(self, writer: StreamWriter, caller: Caller, position: int) -> None:
        self.writer = writer
        self.caller = caller
        self.position = position
        self.left: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def leave(self) -> None:
        if not self.left.done():
            self.left.set_result(None)


class Feeds:
    """The node's feeds: shared readers, each serving the streaming reads with the same query."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._feeds: dict[Hashable, _Feed] = {}
        self.pages = SharedPages(context)
        """The counterpart of the feeds for long polls and other paged reads."""

    async def follow(
        self, key: Hashable, source: Source, seat: FeedReader, heartbeat_s: float
    ) -> None:
        """Serve a reader from the shared feed for `key` until the reader must continue on its own.

        Returns immediately if the reader's position is behind the feed's.
        """
        feed = self._feeds.get(key)
        if feed is None or feed.has_ended:
            feed = self._feeds[key] = _Feed(self._context, source, seat.position, heartbeat_s)
        if seat.position < feed.position:
            return
        feed.join(seat)
        try:
            await seat.left
        finally:
            if feed.remove(seat):
                feed.stop()
                if self._feeds.get(key) is feed:
                    del self._feeds[key]


class _Feed:
    def __init__(self, context: Context, source: Source, position: int, heartbeat_s: float) -> None:
        self.position = position
        self._context = context
        self._source = source
        self._heartbeat_s = heartbeat_s
        self._share = CpuShare()
        self._seats: dict[FeedReader, None] = {}
        self._ahead: dict[int, list[FeedReader]] = {}
        """Readers that are ahead of the feed, by the position at which the feed starts serving
        them.
        """
        self._fed: list[FeedReader] = []
        self._task: asyncio.Task[None] | None = asyncio.get_running_loop().create_task(self._run())

    @property
    def has_ended(self) -> bool:
        return self._task is None or self._task.done()

    def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
        self._task = None  # its traceback would keep a page and a connection until the next GC

    def join(self, seat: FeedReader) -> None:
        self._seats[seat] = None
        self._ahead.setdefault(seat.position, []).append(seat)

    def remove(self, seat: FeedReader) -> bool:
        """Remove a reader from the feed; return whether it was the last one."""
        del self._seats[seat]
        return not self._seats

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        beat_at = loop.time() + self._heartbeat_s
        try:
            with contextlib.suppress(Problem, ReplicationError):
                while True:
                    await self._source.wait(self.position, max(0, beat_at - loop.time()))
                    await self._context.time_slices.take(self._share, PAGE_US)
                    events = await self._read_next_events()
                    if events is None:
                        return
                    if not events and loop.time() >= beat_at:
                        events = self._source.heartbeat(self.position)
                    if events:
                        self._context.time_slices.spend(bytes_cost_us(len(events)))
                        await self._send(events)
                        beat_at = loop.time() + self._heartbeat_s
                    del events  # the feed may be idle for long
                    await asyncio.sleep(0)
        finally:
            for seat in self._seats:
                seat.leave()

    async def _read_next_events(self) -> bytes | None:
        """Read the next events, and start serving the readers whose position the feed reaches.

        Returns empty bytes at the end of the log, and None if the feed has to end.
        """
        while True:
            start = self.position
            self._fed += self._ahead.pop(start, ())
            end = min(self._ahead, default=INTEGER_MAX)
            found = await self._source.events(start, end)
            if found is None:
                return None
            events, self.position = found
            self._fed += self._ahead.pop(start, ())
            for position in [each for each in self._ahead if each < self.position]:
                for seat in self._ahead.pop(position):  # they joined during the read
                    seat.leave()
            if events or self.position != end:
                return events
            await asyncio.sleep(0)

    async def _send(self, events: bytes) -> None:
        position = self.position
        self._fed = seats = [seat for seat in self._fed if not seat.left.done()]
        for at, seat in enumerate(seats, 1):
            if not seat.left.done():
                await self._write(seat, events, position)
            if not at % _AT_A_TIME:
                await self._context.time_slices.take(self._share, _AT_A_TIME * _WRITE_US)

    async def _write(self, seat: FeedReader, events: bytes, position: int) -> None:
        """Write events to one reader without blocking; a slow reader is dropped from the feed."""
        transport, size = seat.writer.transport, len(events)
        if transport is None or transport.get_write_buffer_size() or seat.caller.wait_s():
            seat.leave()
            return
        if size > SMALL_BYTES and not self._context.responses.may_send(size, size):
            seat.leave()
            return
        try:
            await seat.writer.write(events, drain=False)
        except ConnectionError:
            seat.leave()
            return
        seat.position = position
        seat.caller.charge(size)
        if seat.writer.protocol.writing_paused:
            seat.leave()

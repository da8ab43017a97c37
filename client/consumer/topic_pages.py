"""The records of all partitions of a topic, merged so that each partition gets its turn."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import aclosing
from time import monotonic
from typing import Any, Protocol

import msgspec
from msgspec.structs import replace

from ...common.units import MiB
from ..aio.concurrency import REQUESTS_MAX
from ..errors import Gap
from ..host.loggers import WarningLimit
from ..models.groups import Lease
from ..models.streams import Page
from ..read_budget import PageDecoder, ReadBudget
from ..record import Record
from ..tail.tail import Tail

ROUND_RECORDS_MAX = 500
"""Largest number of records in a round; a record that arrives meanwhile waits for the next one."""
ROUND_S = 0.02
"""Time that the program should need for a round."""
BUFFERED_BYTES_MAX = 32 * MiB
"""Memory of the decoded records of all partitions; see `ReadBudget`."""


class OpenTail(Protocol):
    def __call__(
        self,
        lease: Lease,
        *,
        waits: bool,
        page_records: int = ...,
        decoder: PageDecoder | None = ...,
    ) -> Tail:
        """Return a tail from the lease's offset on, whose requests wait for records or not."""


class _Buffer(msgspec.Struct):
    """The rest of a partition's current page."""

    partition: str
    records: deque[Record]
    drained: asyncio.Event = msgspec.field(default_factory=asyncio.Event)


class _Unwatched(msgspec.Struct):
    """A partition that is read only while it is known to have records."""

    tail: Tail
    offset: int
    """Offset below which all records were fetched."""
    end: int = 0
    """Largest high watermark seen."""


class TopicPages:
    """A reader and its decoded records for each partition; used on the event loop."""

    def __init__(self, open_tail: OpenTail, name_of: Callable[[str], str]) -> None:
        """`name_of` returns the name under which the program sees a partition."""
        self._open_tail = open_tail
        self._name_of = name_of
        self._retry_warnings = WarningLimit()
        self._readers: dict[str, asyncio.Task[None]] = {}
        self._unwatched: dict[str, _Unwatched] = {}
        self._buffers: deque[_Buffer] = deque()
        """The partitions that have records, the next to be served first."""
        self._budget = ReadBudget(BUFFERED_BYTES_MAX)
        self._changed = asyncio.Event()
        self._failure: BaseException | None = None
        self._round_records = 1
        self._round_at = 0.0

    def __contains__(self, partition: str) -> bool:
        return partition in self._readers or partition in self._unwatched

    @property
    def has_records(self) -> bool:
        """True if `wait` would return True at once."""
        return bool(self._buffers) and self._failure is None

    def add(self, lease: Lease, *, is_watched: bool) -> None:
        """Read a partition from the lease's offset on; if it is not watched, up to `set_end`."""
        tail = self._open_tail(lease, waits=is_watched, decoder=self._budget.add_partition())
        tail.retry_warnings = self._retry_warnings
        if is_watched:
            self._start_reader(lease.stream, self._follow(tail, lease.stream))
        else:
            self._unwatched[lease.stream] = _Unwatched(tail, lease.offset or 0)

    def set_end(self, partition: str, high_watermark: int) -> None:
        """Fetch the records below `high_watermark`, if the partition was added as unwatched."""
        if (state := self._unwatched.get(partition)) is None:
            return
        state.end = max(state.end, high_watermark)
        if state.offset < state.end and partition not in self._readers:
            self._start_reader(partition, self._catch_up(state, partition))

    async def wait(self, *, until_idle: bool) -> bool:
        """Wait for records; with `until_idle`, return False once no partition has a reader.

        Raises the error of a reader, which has no buffered records then.
        """
        while self._failure is None:
            if self._buffers or (until_idle and not self._readers):
                return bool(self._buffers)
            self._changed.clear()
            await self._changed.wait()
        raise self._failure

    def take_round(self) -> list[Record]:
        """Return an equal share of the next partitions' records, the fewer the slower the loop."""
        now = monotonic()
        growth = ROUND_S / max(now - self._round_at, ROUND_S / 2)
        size = max(1, min(int(self._round_records * growth), ROUND_RECORDS_MAX))
        share = max(1, size // min(len(self._buffers), REQUESTS_MAX))
        records: list[Record] = []
        while self._buffers and len(records) + share <= size:
            buffer = self._buffers.popleft()
            count = min(share, len(buffer.records))
            name = self._name_of(buffer.partition)
            records += [replace(buffer.records.popleft(), stream=name) for _ in range(count)]
            if buffer.records:
                self._buffers.append(buffer)
            else:
                buffer.drained.set()
        self._round_records, self._round_at = len(records), now
        return records

    def fail(self, error: BaseException) -> None:
        """Make `wait` raise `error`, unless it has an earlier one."""
        self._failure = self._failure or error
        self._changed.set()

    async def close(self) -> None:
        for buffer in self._buffers:
            buffer.records.clear()  # the traceback of its cancelled reader refers to it
        self._buffers.clear()
        self._unwatched.clear()  # a reader that has just ended must not start another
        readers = [*self._readers.values()]
        for reader in readers:
            reader.cancel()
        await asyncio.gather(*readers, return_exceptions=True)

    def _start_reader(self, partition: str, read: Coroutine[Any, Any, None]) -> None:
        def on_end(reader: asyncio.Task[None]) -> None:
            del self._readers[partition]
            self._changed.set()
            if reader.cancelled():
                return
            if (error := reader.exception()) is None:
                self.set_end(partition, 0)  # the end may have moved since the reader returned
            else:
                self.fail(with_partition(error, self._name_of(partition)))

        self._readers[partition] = asyncio.create_task(read)
        self._readers[partition].add_done_callback(on_end)

    async def _follow(self, tail: Tail, partition: str) -> None:
        async with aclosing(tail.pages()) as pages:
            async for page in pages:
                await self._offer(partition, page)

    async def _catch_up(self, state: _Unwatched, partition: str) -> None:
        async with aclosing(state.tail.pages(until_empty=True)) as pages:
            while state.offset < state.end:
                if (page := await anext(pages, None)) is None:
                    # The records were removed, or the node lags.
                    state.offset = state.end = state.tail.offset or 0
                    return
                state.offset = page.next_offset
                state.end = max(state.end, page.high_watermark)
                await self._offer(partition, page)

    async def _offer(self, partition: str, page: Page) -> None:
        """Queue a page's records, and wait until all are taken."""
        buffer = _Buffer(partition, deque(page.records))
        page.records.clear()  # the reader refers to the page until it has the next one
        self._buffers.append(buffer)
        self._changed.set()
        await buffer.drained.wait()


def with_partition(error: BaseException, partition: str) -> BaseException:
    """Name the partition in a Gap, whose offsets mean nothing without it."""
    if not isinstance(error, Gap):
        return error
    facts = {**error.facts, "stream": partition}
    return Gap(error.start, error.end, facts=facts, detail=f"{partition}: {error.detail}")

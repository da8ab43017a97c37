"""A consumer of the global order.

Its group's offset is the Raft index up to which all records are done. The commit's metadata has the
rest, each number with 19 digits, so that later metadata sorts higher:

    BEGAN                               as `LogPage.began`
    BEGAN/INDEX.NUMBER.STREAM.OFFSET    and the `within` after the last done record of an entry
"""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator, Callable
from time import monotonic
from typing import Any

from ..api.groups import GroupCalls
from ..consumer.consumer import Consumer, Progress
from ..models.groups import Lease
from ..models.log import LogPage
from ..record import Record
from .pages import LogPages

IDLE_COMMIT_S = 60.0
"""Interval of commits while idle; each commit is a Raft entry, and so extends the global order."""
_METADATA = re.compile(r"([0-9]{19})(?:/([0-9.]+))?")


class LogConsumer(Consumer):
    """A `Consumer` of many streams, in the order of their commits."""

    _page: LogPage
    """The page that the current record and the unread ones belong to."""

    def __init__(
        self,
        log: GroupCalls,
        begin: Callable[[Lease, int, str | None], LogPages],
        leave_node: Callable[[], None],
        group: str,
        position: str,
        member: str | None,
    ) -> None:
        """Consume under the name `position`. `begin` makes the reader from the lease, and from the
        `began` and `within` in its metadata."""

        def follow(lease: Lease) -> AsyncGenerator[LogPage, None]:
            noted = _METADATA.fullmatch(lease.metadata)
            reader = begin(lease, int(noted[1]), noted[2]) if noted else begin(lease, 0, None)
            return reader.for_ever(leave_node)

        super().__init__(log, follow, group, position, member)
        self._idle_since = monotonic()

    def _receive(self, page: Any) -> None:
        self._page = page
        super()._receive(page)
        if page.records:
            self._idle_since = monotonic()
        elif page.within is None and monotonic() - self._idle_since >= IDLE_COMMIT_S:
            self._idle_since = monotonic()
            self._done = self._whole(page.next)

    def _behind(self, record: Record) -> Progress:
        page, unread = self._page, self._unread
        assert record.index is not None
        assert record.offset is not None
        if not unread and page.within is None:
            return self._whole(page.next)
        if unread and unread[0].index != record.index:
            return self._whole(record.index)
        number, stream_id = page._batches[-len(unread) - 1]
        place = record.index, number, int(stream_id.rpartition("-")[2]), record.offset + 1
        within = ".".join([f"{each:019}" for each in place])
        return Progress(record.index - 1, f"{page.began:019}/{within}")

    def _whole(self, index: int) -> Progress:
        return Progress(index, f"{self._page.began:019}")

"""A consumer of all partitions of a topic, with the group's ordinary position in each.

Its `Progress` counts the records in the order of their delivery. A commit translates that count
into an offset for each partition.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator
from contextlib import suppress
from dataclasses import replace
from itertools import batched, islice
from operator import attrgetter
from typing import Any, NamedTuple, Self

from ..api.groups import GroupCalls
from ..errors import CuteError
from ..loggers import get_logger
from ..models.groups import GroupPosition, Lease, TxCommit
from ..partitions import no_partition_warning
from ..record import Record
from ..topic import Topic
from .consumer import LEAVING_S, Consumer, Progress, RecordPage
from .held_lease import POLL_S
from .topic_lease import TopicLease
from .topic_pages import OpenTail, TopicPages

_log = get_logger(__name__)

COMMITS_MAX = 100
"""Number of commits that a node accepts in one transaction, and so of partitions in a batch."""
UNWATCHED_PAGE_RECORDS = 500
"""Records in a page of an unwatched partition, of which there may be a thousand."""

_place_of = attrgetter("stream", "offset")


class _Round(NamedTuple):
    records: list[Record]


class TopicConsumer(Consumer):
    """A `Consumer` that takes records from the partitions in turn, and each partition in order."""

    _held: TopicLease

    def __init__(
        self,
        log: GroupCalls,
        topic: Topic,
        open_tail: OpenTail,
        member: str | None,
        *,
        starts_at_end: bool,
        until_empty: bool,
    ) -> None:
        super().__init__(log, lambda _: self._rounds(), topic.group, topic.name, member)
        self._held = TopicLease(log, topic, member)
        self._topic = topic
        self._open_tail = open_tail
        self._starts_at_end = starts_at_end
        self._until_empty = until_empty
        self._received = 0
        """Number of records that have been added to `_unread`."""
        self._uncommitted: deque[tuple[str, int]] = deque()
        """Partition and offset of the last of those, which are not known to be committed."""
        self._transaction: tuple[Progress, list[TxCommit]] | None = None
        """The commits of the last `transact`; its retry must have the same."""

    # ---- leases

    async def __aenter__(self) -> Self:
        with no_partition_warning():
            while (taken := await self._try_to_enter()) is not None:
                await self._held.wait_for_partition(taken, lambda: self.is_stopped)
        return self

    async def _try_to_enter(self) -> str | None:
        """Acquire all leases, or else none, and return a partition that another member holds.

        That member may itself be waiting for one of the other partitions.
        """
        self._uncommitted.clear()
        await super().__aenter__()
        try:
            await self._topic.refresh()
            await self._held.acquire_missing()
            if not (missing := self._held.missing):
                await self._choose_start()
                return None
        except BaseException as error:
            await self.__aexit__(type(error), error, error.__traceback__)
            raise
        await self.__aexit__(None, None, None)
        return missing[0]

    async def _choose_start(self) -> None:
        """Commit the end of each partition, if a group that is new to the topic starts there."""
        leases = self._held.leases
        if not self._starts_at_end or any(each.offset is not None for each in leases.values()):
            return
        positions = await self._topic.positions("linearizable")
        ends = {name: positions[name].high_watermark for name in leases if name in positions}
        for names in batched(ends, COMMITS_MAX):
            await self._log.transact(commits=[self._commit_of(name, ends[name]) for name in names])
        for name, end in ends.items():
            leases[name] = replace(leases[name], offset=end)

    async def __aexit__(self, *error: Any) -> None:
        with no_partition_warning():
            await super().__aexit__(*error)

    async def _commit_last(self) -> None:
        try:
            await super()._commit_last()
        except CuteError as failure:
            if not failure.retryable:  # one lease is lost; the others would outlive the first
                with suppress(CuteError):
                    await self._held.release_others(LEAVING_S)
            raise
        await self._held.release_others(LEAVING_S)

    # ---- reading

    async def _rounds(self) -> AsyncGenerator[RecordPage, None]:
        pages = TopicPages(self._open_tail)
        refreshing = asyncio.create_task(self._refresh_periodically(pages))
        try:
            while await self._wait_for_records(pages):
                yield _Round(pages.take_round())
        finally:
            refreshing.cancel()
            await asyncio.gather(refreshing, pages.close(), return_exceptions=True)

    async def _wait_for_records(self, pages: TopicPages) -> bool:
        """Return False if a consumer with `until_empty` is at the end of every partition."""
        while not await pages.wait(until_idle=self._until_empty):
            await self._refresh(pages)
            if await pages.wait(until_idle=True):
                break
            if not self._held.missing:
                return False
            await asyncio.sleep(self._topic.refresh_s)
        return True

    async def _refresh_periodically(self, pages: TopicPages) -> None:
        try:
            while True:
                await self._refresh(pages)
                await asyncio.sleep(self._topic.refresh_s)
        except Exception as error:
            pages.fail(error)

    async def _refresh(self, pages: TopicPages) -> None:
        """Begin to read added partitions, and the unwatched ones that have new records."""
        while True:
            try:
                await self._topic.refresh()
                await self._held.acquire_missing()
                with no_partition_warning():
                    return await self._start_readers(pages)
            except CuteError as failure:
                if not failure.retryable:
                    raise
                _log.warning(
                    "listing the partitions of %s failed, retrying: %s",
                    self._stream,
                    failure.detail,
                    extra={"error": failure.detail},
                )
            await asyncio.sleep(POLL_S)

    async def _start_readers(self, pages: TopicPages) -> None:
        watched = set() if self._until_empty else set(self._topic.watched)
        leases = self._held.leases.copy()
        positions = await self._topic.positions() if leases.keys() - watched else {}
        for name, lease in leases.items():
            position = positions.get(name)
            if name not in pages:
                pages.add(_pinned(lease, position), is_watched=name in watched)
            if position is not None:
                pages.set_end(name, position.high_watermark)

    def _receive(self, page: RecordPage) -> None:
        super()._receive(page)
        self._uncommitted.extend(map(_place_of, page.records))
        self._received += len(page.records)  # last: another thread must never count too many

    def _take_batch(self, size: int) -> list[Record]:
        partitions = set()
        for count, record in enumerate([*islice(self._unread, size)]):
            partitions.add(record.stream)
            if len(partitions) > COMMITS_MAX:
                return super()._take_batch(count)
        return super()._take_batch(size)

    # ---- commits

    def _progress_after(self, record: Record) -> Progress:
        return Progress(self._received - len(self._unread))

    def _uncommitted_count(self, done: Progress) -> int:
        return max(0, len(self._uncommitted) - (self._received - done.offset))

    def _commits_up_to(self, done: Progress) -> list[TxCommit]:
        last_offsets = dict(islice(self._uncommitted, self._uncommitted_count(done)))
        return [self._commit_of(name, offset + 1) for name, offset in last_offsets.items()]

    def _commit_of(self, partition: str, offset: int) -> TxCommit:
        lease = self._held.leases[partition]
        return TxCommit(self._group, partition, offset, lease, lease.stream_id)

    async def _transaction_commits(self, done: Progress) -> list[TxCommit]:
        if self._transaction is None or self._transaction[0] != done:
            if len(self._commits_up_to(done)) > COMMITS_MAX:
                with no_partition_warning():
                    await self._commit()  # the records before the current batch
            self._transaction = done, self._commits_up_to(done)
        return self._transaction[1]

    def _mark_committed(self, done: Progress) -> None:
        super()._mark_committed(done)
        for _ in range(self._uncommitted_count(done)):
            self._uncommitted.popleft()


def _pinned(lease: Lease, position: GroupPosition | None) -> Lease:
    """Fix a new group's start in an untrimmed partition: a trim before its first read is a gap."""
    is_untrimmed = position is not None and position.log_start_offset == 0
    return replace(lease, offset=0) if lease.offset is None and is_untrimmed else lease

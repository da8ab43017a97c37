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
from functools import partial
from itertools import islice
from operator import attrgetter
from typing import Any, NamedTuple

from ..api.groups import GroupCalls
from ..api.topic import Topic
from ..arguments import checked_count
from ..concurrency import for_each
from ..errors import CuteError, Gap
from ..loggers import get_logger
from ..models.groups import Lease, TxCommit
from ..partitions import no_partition_warning
from ..record import Record
from ..tail.tail import Tail
from .consumer import LEAVING_S, Consumer, Progress, RecordPage
from .held_lease import POLL_S, Standby
from .topic_lease import TopicLease
from .topic_pages import OpenTail, TopicPages, with_partition

_log = get_logger(__name__)

COMMITS_MAX = 100
"""Number of commits that a node accepts in one transaction, and so of partitions in a batch."""

_place_of = attrgetter("stream", "offset")


class _Round(NamedTuple):
    records: list[Record]


class _SkippedGap(NamedTuple):
    end: int
    records_before: int
    """Number of records, of all partitions, that must be committed before the gap's end is."""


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
        self._merged = TopicPages(self._open_partition)
        self._refreshing = asyncio.Lock()
        self._received = 0
        """Number of records that have been added to `_unread`."""
        self._taken = 0
        """Number of records that have left the partitions' buffers; some may be on their way."""
        self._skipped: dict[str, _SkippedGap] = {}
        """For each partition, the last skipped gap, until its end is committed."""
        self._uncommitted: deque[tuple[str, int]] = deque()
        """Partition and offset of the last of those, which are not known to be committed."""
        self._transaction: tuple[Progress, list[TxCommit]] | None = None
        """The commits of the last `transact`; its retry must have the same."""

    # ---- leases

    async def _enter(self, standby: Standby) -> None:
        with no_partition_warning():
            while (taken := await self._try_to_enter(standby)) is not None:
                await self._held.wait_for_partition(taken, standby)

    async def _try_to_enter(self, standby: Standby) -> str | None:
        """Acquire all leases, or else none, and return a partition that another member holds.

        That member may itself be waiting for one of the other partitions.
        """
        self._uncommitted.clear()
        self._skipped.clear()
        self._taken = self._received
        await super()._enter(standby)
        try:
            await self._topic.refresh()
            await self._held.acquire_missing()
            if not (missing := self._held.missing):
                is_new = all(lease.offset is None for lease in self._held.leases.values())
                if is_new and self._starts_at_end:
                    await self._commit_ends()
                return None
        except BaseException as error:
            await self.__aexit__(type(error), error, error.__traceback__)
            raise
        if (rival := self._held.rivals.get(missing[0])) is not None:
            standby.note_holder(missing[0], rival)
        await self.__aexit__(None, None, None)
        return missing[0]

    async def _commit_ends(self) -> None:
        positions = await self._topic.positions("linearizable")
        found = filter(None, map(positions.get, self._held.leases))
        await self._start_at({position.stream: position.high_watermark for position in found})

    async def _commit_starts(self, partitions: list[str]) -> None:
        """Commit the group's first offsets, without which its positions would end with the leases.

        A start above 0 needs a read, which reports the removed records, or finds them in history.
        """
        positions = await self._topic.positions("linearizable")
        found = [*filter(None, map(positions.get, partitions))]
        await self._start_at({each.stream: 0 for each in found if not each.log_start_offset})
        starts: dict[str, int] = {}
        retained_starts: dict[str, int] = {}

        async def confirm(partition: str) -> None:
            tail = self._open_tail(self._held.leases[partition], waits=False, page_records=1)
            try:
                page = await tail.confirm_start()
            except Gap as gap:
                raise with_partition(gap, partition) from None
            if not page.records:
                starts[partition] = page.next_offset
            elif tail.offset is not None:  # it has skipped a hole in history
                starts[partition] = tail.offset
            else:
                retained_starts[partition] = page.records[0].offset

        await for_each([each.stream for each in found if each.log_start_offset], confirm)
        await self._start_at(starts)
        # These readers find their beginning again: a trim before their first page is not a gap.
        await self._commit_offsets(retained_starts)

    async def _start_at(self, offsets: dict[str, int]) -> None:
        """Commit first offsets, and make the partitions' readers begin there."""
        leases = self._held.leases
        for part in _parts_of(offsets):
            await self._commit_offsets(part)
            for name, offset in part.items():
                leases[name] = replace(leases[name], offset=offset)

    async def _commit_offsets(self, offsets: dict[str, int]) -> None:
        for part in _parts_of(offsets):
            await self._log.transact(commits=[self._commit_of(*each) for each in part.items()])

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
        self._merged = TopicPages(self._open_partition)
        refreshing = asyncio.create_task(self._refresh_periodically())
        try:
            while await self._wait_for_records():
                yield self._take_round()
        finally:
            refreshing.cancel()
            await self._merged.close()
            await asyncio.gather(refreshing, return_exceptions=True)

    def _open_partition(self, lease: Lease, **options: Any) -> Tail:
        tail = self._open_tail(lease, **options)
        tail.on_skip = partial(self._note_skipped_gap, lease.stream)
        return tail

    def _note_skipped_gap(self, partition: str, end: int) -> None:
        self._skipped[partition] = _SkippedGap(end, self._taken)

    def _take_round(self) -> _Round:
        records = self._merged.take_round()
        self._taken += len(records)
        return _Round(records)

    async def _wait_for_records(self) -> bool:
        """Return False if a consumer with `until_empty` is at the end of every partition."""
        while not await self._merged.wait(until_idle=self._until_empty):
            await self._refresh()
            if await self._merged.wait(until_idle=True):
                break
            if not self._held.missing:
                return False
            await asyncio.sleep(self._topic.refresh_s)
        return True

    async def _refresh_periodically(self) -> None:
        try:
            while True:
                await self._refresh()
                await asyncio.sleep(self._topic.refresh_s)
        except Exception as error:
            self._merged.fail(error)

    async def _refresh(self) -> None:
        """Begin to read added partitions, and the unwatched ones that have new records."""
        while True:
            try:
                async with self._refreshing:
                    await self._topic.refresh()
                    await self._held.acquire_missing()
                    with no_partition_warning():
                        return await self._start_readers()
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

    async def _start_readers(self) -> None:
        leases = self._held.leases
        added = [name for name in leases if name not in self._merged]
        if without_offset := [name for name in added if leases[name].offset is None]:
            await self._commit_starts(without_offset)
        watched = [] if self._until_empty else self._topic.watched
        for name in added:
            self._merged.add(leases[name], is_watched=name in watched)
        if self._until_empty or self._topic.unwatched:
            for name, position in (await self._topic.positions()).items():
                self._merged.set_end(name, position.high_watermark)

    async def _wait_for_batch(self, size: int, timeout: float | None) -> None:
        """Take buffered records at once: a short timeout would allow only one round."""
        checked_count("size", size, least=1)
        if self._next_page is not None and self._next_page.done() and not self.is_stopped:
            self._finish_record()
            await self._fetch_page()  # its records come first
        while len(self._unread) < size and self._merged.has_records:
            self._receive(self._take_round())
        await super()._wait_for_batch(size, timeout)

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

    async def _commit(self, timeout: float | None = None) -> None:
        await super()._commit(timeout)
        if self._skipped:
            await self._commit_skipped_gaps(timeout)

    async def _commit_skipped_gaps(self, timeout: float | None) -> None:
        """Move past the gaps, since a partition may get no record whose commit would do so."""
        committed = self._received - len(self._uncommitted)
        gaps = {name: gap for name, gap in self._skipped.items() if gap.records_before <= committed}
        if self._transaction is not None and self._transaction[0].offset > committed:
            for commit in self._transaction[1]:
                gaps.pop(commit.stream, None)  # the node would refuse it as a step backwards

        async def send(partition: str) -> None:
            await self._send_commit(self._commit_of(partition, gaps[partition].end), timeout)
            if self._skipped.get(partition) == gaps[partition]:
                del self._skipped[partition]

        await for_each(gaps, send)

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


def _parts_of(offsets: dict[str, int]) -> list[dict[str, int]]:
    """Split offsets by partition into the parts that one transaction can commit."""
    items = [*offsets.items()]
    return [dict(items[at : at + COMMITS_MAX]) for at in range(0, len(items), COMMITS_MAX)]

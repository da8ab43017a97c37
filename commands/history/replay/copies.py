"""The copy that belongs to each stream. A name alone proves nothing: see `copying.py`."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from time import monotonic

from cute_logger.client.api.read_options import PAGE_RECORDS, ReadOptions
from cute_logger.client.errors import CuteError, OffsetTrimmed, Refused, Unavailable, UnknownStream
from cute_logger.client.models.log import LogGap
from cute_logger.client.models.streams import Page
from cute_logger.client.record import Record
from cute_logger.common.moments import ALL_TIMES
from cute_logger.common.partitions import split_partition, stored_name
from cute_logger.storage.errors import StorageError

from ...backup.location import BackupLocation, Folder, UnreachableLocation, UnreadableFile
from ..catalog import Catalog, Commit
from ..cluster import Cluster, has_tombstones
from .partition import Partition, Step
from .prefetch import Prefetcher
from .scratch import Scratch, remove_abandoned

FRESH_S = 60
"""Time after which a reader of a compacted stream looks for new commits."""
_STREAMS_AT_ONCE = 16
_IDLE_S = 600
"""Time after which the temporary files of a partition that is no longer read are removed."""
_OPTIONAL_S = 3.0
"""Time limit of a look at the location that only serves a warning."""
_UNLIKELY_S = 0.25
"""The same if nothing on the nodes suggests that a warning is due."""


@dataclass
class Copy:
    """A partition at the location that was matched with its stream."""

    partition: Partition
    log_start: int
    """The offset below which the stream is trimmed."""
    index: int
    """Raft index at which the stream had that log start offset."""
    used_at: float = 0


class Copies:
    """One client's matches of streams with their copies, and the resources for reading them."""

    def __init__(
        self, cluster: Cluster, location: BackupLocation, warn: Callable[[str, str], None]
    ) -> None:
        """`warn` takes a subject and a message, and logs once for each subject."""
        self._cluster, self._location, self.warn = cluster, location, warn
        self._prefetcher, self._scratch = Prefetcher(), Scratch()
        self._by_id: dict[str | None, Copy] = {}
        """The copies by stream id, the least recently used first."""
        self._has_cleaned_up = False
        self._unreachable_until = self._slow_until = 0.0

    def close(self) -> None:
        self._by_id.clear()
        self._prefetcher.close()
        self._scratch.remove()

    def known(self, stream_id: str | None) -> Copy | None:
        return self._by_id.get(stream_id)

    def drop_incomplete(self) -> None:
        """Forget the holes that were found, since the location may have been repaired."""
        self._by_id = {key: c for key, c in self._by_id.items() if not c.partition.has_holes}

    def drop_idle(self) -> None:
        before = monotonic() - _IDLE_S
        while self._by_id and self._by_id[first := next(iter(self._by_id))].used_at < before:
            del self._by_id[first]

    async def join(self, bounds: Page, *, refreshes: bool = False) -> Copy:
        """Return the copy that a trimmed stream continues; `bounds` is as from `Cluster.bounds`."""
        name, start, known = bounds.stream, bounds.log_start_offset, self.known(bounds.stream_id)
        partition = known.partition if known else None
        if partition is None or partition.end < start or refreshes:
            partition = await run(self._open, name, bounds.stream_id, partition)
            tokens = await self._cluster.noted_tokens(name)
            await run(partition.join_by_notes, tokens)
            if partition.end < start:
                oldest = await self._oldest_record(bounds)
                if oldest is None or not await run(partition.join_by_record, oldest):
                    await run(partition.join_by_notes, tokens)
                    partition.newest_uncopied = (
                        oldest.timestamp
                        if oldest
                        else (await self._cluster.stream(name)).last_timestamp
                    )
            await self._find_late_copies(partition, bounds)
        return self._use(Copy(partition, start, bounds.index))

    async def _find_late_copies(self, partition: Partition, bounds: Page | None) -> None:
        """Note where each late copy first lacks a record. `bounds` is None for a deleted stream."""
        if partition.last is None or partition.last.late_at is None:
            return
        for offset in await run(partition.late_offsets):
            is_retained = bounds is not None and offset >= bounds.log_start_offset
            if bounds and is_retained and await self._first_removed(bounds, offset) != offset:
                continue  # a restore has brought it back, or has ended before it
            partition.late_copies.append(await run(partition.late_copy_at, offset))

    async def _first_removed(self, bounds: Page, start: int) -> int | None:
        """Return the first offset from `start` on that compaction has removed from the nodes."""
        with suppress(OffsetTrimmed):  # the read reports that
            while start < bounds.high_watermark:
                rest = ReadOptions(start, PAGE_RECORDS, stream_id=bounds.stream_id)
                page = await self._cluster.partition_page(bounds.stream, rest)
                kept = {each.offset for each in page.records}
                for offset in range(start, page.next_offset):
                    if offset not in kept:
                        return offset
                start = page.next_offset
        return None

    async def of_gap(self, gap: LogGap) -> Copy | None:
        """Return the copy of a trimmed stream; None if the stream is gone, and it has none."""
        copy, name = self.known(gap.stream_id), gap.stream or ""
        if copy is None or copy.index < gap.at:
            try:
                copy = await self.join(await self._cluster.bounds(name, gap.stream_id))
            except UnknownStream:  # as by `delete.idle.ms`, once the trim had emptied it
                partition = await run(self._open, name, gap.stream_id, None)
                await run(partition.join_deleted, gap.through)
                if not partition.end:
                    return None
                await self._find_late_copies(partition, None)
                copy = Copy(partition, partition.end, gap.at)
            await run(copy.partition.former_records, copy.log_start, gap.at)
        return self._use(copy)

    async def of_erased(self, gap: LogGap) -> Partition:
        """Return the copy of a stream that was deleted with its records. It is never replayed."""
        partition = await run(self._open, gap.stream or "", gap.stream_id, None)
        await run(partition.join_erased)
        return partition

    async def of_compacted(self, name: str, stream_id: str | None, since: float) -> Copy | None:
        """Return the copy with the tombstones that compaction has dropped from a trimmed stream.

        Without them, keys whose values came from history would never be deleted. The copy is at
        least as new as the monotonic time `since`. Return None if the stream is not trimmed.
        """
        known = self.known(stream_id)
        if known and known.partition.checked_at > since:
            return self._use(known)
        bounds = await self._cluster.bounds(name, stream_id)
        if not bounds.log_start_offset:
            return None
        if monotonic() < self._unreachable_until:
            self.warn_of_tombstones(name, "the location has just failed")
            return known
        try:
            await run_briefly(self._catalog(name).marker, _OPTIONAL_S)
            copy = await self.join(bounds, refreshes=True)
            await self._find_overdue_copy(copy, bounds)
        except UnknownStream:
            raise
        except Refused as error:  # a read of retained records works without the location
            self.warn_of_tombstones(name, error.detail)
            self._unreachable_until = monotonic() + FRESH_S
            if known is None:
                return None
            copy = known
        copy.partition.checked_at = monotonic()
        return copy

    async def _find_overdue_copy(self, copy: Copy, bounds: Page) -> None:
        """Note where compaction may have dropped a tombstone that has yet to be copied."""
        last, start = copy.partition.last, max(copy.partition.proven_end, copy.log_start)
        if last is None or start >= bounds.high_watermark:
            return
        info = await self._cluster.stream(bounds.stream)
        if has_tombstones(info, bounds.stream_id, start):
            return
        is_proven = copy.partition.proven_end == last.end
        if is_proven and not await run(copy.partition.catalog.is_late, last, info.config):
            return
        if (offset := await self._first_removed(bounds, start)) is not None:
            copy.partition.late_copies.append(await run(copy.partition.late_copy_at, offset))

    def warn_of_tombstones(self, name: str, reason: str) -> None:
        self.warn(
            f"tombstones of {stored_name(name)}",
            f"deleted keys of {name} may reappear, since history may lack tombstones that"
            f" compaction has removed: {reason}",
        )

    async def predecessor(self, page: Page) -> Commit | None:
        """Return the last commit of an earlier stream of this name, which a replay leaves out."""

        def find(oldest: Record | None) -> Commit | None:
            partition = self._open(page.stream, page.stream_id, None)
            head = partition.join_newest()
            is_same = head is None or head.stream_id == page.stream_id
            if is_same or (oldest and partition.join_by_record(oldest)):
                return partition.predecessor
            return head

        if known := self.known(page.stream_id):
            return known.partition.predecessor
        if monotonic() >= self._unreachable_until and await self._may_have_predecessor(page):
            try:
                oldest = await self._oldest_record(page)
                return await run_briefly(lambda: find(oldest), _OPTIONAL_S)
            except CuteError as error:  # a stream without trims is read without the location
                self._unreachable_until = monotonic() + FRESH_S
                text = f"cannot tell if history has earlier generations of {page.stream}"
                self.warn("the location", f"{text}: {error.detail}")
        return None

    async def _may_have_predecessor(self, page: Page) -> bool:
        """Return whether a stream without trims is worth a wait for the location.

        Only the location knows the streams of other clusters, and only a folder responds at once.
        """
        with suppress(CuteError):
            if await self._cluster.is_recreated(page):
                return True
        if isinstance(self._location, Folder) and monotonic() >= self._slow_until:
            try:
                head = await run_briefly(self._catalog(page.stream).head, _UNLIKELY_S)
                return bool(head and (head.stream_id != page.stream_id or head.generation > 1))
            except CuteError:
                self._slow_until = monotonic() + FRESH_S
        return False

    async def _oldest_record(self, page: Page) -> Record | None:
        options = ReadOptions(limit=1, stream_id=page.stream_id)
        records = (await self._cluster.partition_page(page.stream, options)).records
        return records[0] if records else None

    def _catalog(self, name: str) -> Catalog:
        return Catalog(self._location, *split_partition(name))

    def _open(self, name: str, stream_id: str | None, known: Partition | None) -> Partition:
        if not self._has_cleaned_up:
            self._has_cleaned_up = True
            with suppress(OSError):
                remove_abandoned()
        return Partition(self._catalog(name), stream_id, known, self._prefetcher, self._scratch)

    def _use(self, copy: Copy) -> Copy:
        partition = copy.partition
        self._by_id.pop(partition.stream_id, None)
        self._by_id[partition.stream_id], copy.used_at = copy, monotonic()
        return copy


async def read(
    partition: Partition,
    offsets: range,
    times: range,
    *limits: int,
    is_down: bool = False,
    name: str | None = None,
) -> Step:
    """Do what `Partition.read` does, without the steps that only skip."""
    step = Step([], 0, offsets)
    while step.rest and not (step.records or step.hole):
        step = await run(partition.read, step.rest, times, *limits, is_down=is_down, name=name)
    return step


async def first_since(partition: Partition, end: int, since: int) -> Step:
    """Find the first record or hole at or after a time; the result's `rest` starts with it."""
    offsets, times = range(end), range(since, ALL_TIMES.stop)
    while offsets:
        step = await read(partition, offsets, times, name=partition.catalog.name)
        if found := [each for each in step.records if each.timestamp >= since]:
            return Step(found, 0, range(found[0].offset, end))
        if step.hole:
            return step._replace(rest=offsets)
        offsets = step.rest
    return Step([], 0, range(end, end))


async def in_parallel[K, T](work: Callable[[K], Awaitable[T]], items: Sequence[K]) -> list[T]:
    found: list[T] = []
    for at in range(0, len(items), _STREAMS_AT_ONCE):
        found += await asyncio.gather(*map(work, items[at : at + _STREAMS_AT_ONCE]))
    return found


async def run[**P, T](work: Callable[P, T], /, *args: P.args, **options: P.kwargs) -> T:
    """Run work at the location on a thread, and raise its errors as the client's."""
    return await _translate_errors(asyncio.to_thread(work, *args, **options))


async def run_briefly[T](work: Callable[[], T], limit_s: float) -> T:
    """Do what `run` does, but give up soon. The thread does not delay the end of the process."""
    result = Future[T]()
    result.set_running_or_notify_cancel()

    def resolve() -> None:
        try:
            result.set_result(work())
        except Exception as error:
            result.set_exception(error)

    threading.Thread(target=resolve, name="cute-replay", daemon=True).start()
    try:
        return await asyncio.wait_for(_translate_errors(asyncio.wrap_future(result)), limit_s)
    except TimeoutError:
        raise Unavailable(f"the location did not respond within {limit_s:g} s") from None


async def _translate_errors[T](work: Awaitable[T]) -> T:
    try:
        return await work
    except UnreachableLocation as error:
        raise Unavailable(str(error)) from error
    except (StorageError, OSError) as error:
        is_transient = isinstance(error, UnreadableFile) and error.is_transient
        kind = Unavailable if is_transient else Refused
        raise kind(f"cannot read the history: {error}") from error

"""The reader that loads a table, and keeps it equal to one that would be loaded now.

It reads the global order, and changes the table only to a state that the stream has had. That is
so at the stream's end. Elsewhere a value may be missing, which compaction has removed for a later
one; so a reader that writers outrun stops only beyond all that compaction has covered.

A long poll brings new records. Besides, a *check* every second asks for the stream's trims by a
linearizable read, and then reads at least that far. That bounds the table's age whichever node
responds, and shows what no page does: a trim behind the reader.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import count
from operator import attrgetter
from time import monotonic
from typing import Final

from ..common.partitions import is_partition, number_of, public_name
from ..common.trims import Trims
from .aio.iterators import mark_retrieved
from .api.reads import PAGE_BYTES
from .api.streams import StreamCalls
from .api.trims import PartitionStarts, known_trims
from .errors import ClientUnusable, CuteError, Gap, Refused, SessionLost, UnknownStream
from .global_order.calls import PAGE_RECORDS, POLL_MS
from .global_order.options import LogOptions
from .global_order.source import NodePages
from .host.loggers import OUTAGE_REPEAT_S, WarningLimit, get_logger
from .host.uptime import uptime_s
from .models.log import LogPage
from .models.streams import Receipt
from .older_nodes.tombstones import level_refusal, refuses_tombstones
from .older_nodes.trims import table_refusal
from .record import Record
from .table_contents import Contents
from .transport.calls.retry import Backoff, is_retryable

_log = get_logger(__name__)

CHECK_S: Final = 1.0
"""Time between two checks."""
_BACKOFF: Final = Backoff()
_TOMBSTONE: Final = Record(None)
_key_of = attrgetter("key")
_losses_of = attrgetter("partitions", "partitioners")


class Follower:
    """One table's position in its stream, and the task that advances it."""

    def __init__(self, client: StreamCalls, stream: str) -> None:
        self.client, self.stream = client, stream
        self.contents = Contents()
        self.failure: BaseException | None = ClientUnusable(
            f"the table of {stream} is not loaded: use it in a `with` block"
        )
        """The reason why the table cannot be read. While the task runs, a missing stream."""
        self.position = LogOptions(
            stream,
            limit=PAGE_RECORDS,
            max_bytes=PAGE_BYTES,
            is_endless=True,
            needs_tombstones=True,
        )
        """The read of the records that the table lacks."""
        self.is_running = False
        self.checked_at = 0.0
        """The `uptime_s` at which the latest successful check began."""
        self.checks_begun = self.checks_ended = 0
        """Numbers of checks; a load is one too. One ends if it succeeds, or finds no stream."""
        self.progress = asyncio.Event()
        """An event that is set and cleared whenever any of the above changes."""
        self._first = self.position
        self._trims: Trims
        self._partition_ids: set[str] = set()
        """The ids that are known to be of the loaded stream's partitions."""
        pages = NodePages(client._caller, client._timeout)
        self._read_page = pages.log_page_reader(replace(self._first, wait_ms=POLL_MS), None)
        self._check_due_at = 0.0
        self._wake = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._is_used = False
        self._missing_since = 0.0

    @property
    def is_stopped(self) -> bool:
        """True once the table's block has ended, unless it had failed before."""
        return self._task is not None and self._task.cancelled()

    @property
    def missing_s(self) -> float:
        """Time for which the stream has been missing, while the task runs."""
        return 0.0 if self.failure is None else monotonic() - self._missing_since

    async def start(self) -> None:
        """Load the table, and begin to follow. Raises what reads raise."""
        if self._is_used:
            raise ClientUnusable("a table can be entered only once: call table() again")
        self._is_used = True
        deadline = monotonic() + self.client._timeout
        for failures in count():
            try:
                await self._load()
                break
            except Refused as failure:
                if not _needs_load(failure) or monotonic() > deadline:
                    raise
            await self.client._caller.lifetime.sleep(_BACKOFF.pause_s(failures))
        self._task, self.is_running = asyncio.create_task(self._run()), True
        self._task.add_done_callback(self._on_end)

    async def stop(self) -> None:
        if self._task is not None and self._task.cancel():
            await asyncio.wait([self._task])

    def check_soon(self) -> None:
        self._check_due_at = 0.0
        self._wake.set()

    async def check_stream_of(self, receipt: Receipt, timeout: float | None) -> None:
        """Raise UnknownStream if an append that the table has passed went to a predecessor."""
        known = self._partition_ids
        if receipt.stream_id is None or receipt.stream_id in known:
            return
        name = public_name(receipt.stream)
        partition = await self.client.stream(name, consistency="linearizable", timeout=timeout)
        if partition.id != receipt.stream_id:
            raise UnknownStream(
                f"stream {self.stream} was replaced after this write, which may be lost",
                code="stream_replaced",
            )
        known.add(receipt.stream_id)

    def _on_end(self, task: asyncio.Task[None]) -> None:
        closed = ClientUnusable(f"the table of {self.stream} is closed")
        self.failure = closed if task.cancelled() else task.exception()
        self.contents, self.is_running = Contents(), False
        self._report_progress()

    def _report_progress(self) -> None:
        self.progress.set()
        self.progress.clear()

    async def _run(self) -> None:
        """Follow until a failure that neither a retry nor a load cures."""
        is_loaded, failures, warnings = True, 0, WarningLimit(OUTAGE_REPEAT_S)
        while True:
            checked_at = self.checked_at
            try:
                if not is_loaded:
                    await self._load()
                    is_loaded, checked_at = True, self.checked_at
                await self._follow()
            except CuteError as failure:
                if _needs_load(failure):
                    _log.info("the table of %s reloads: %s", self.stream, failure.detail)
                    is_loaded = False
                elif isinstance(failure, UnknownStream):
                    self._note_missing(failure)
                    is_loaded = False
                elif not is_retryable(failure):
                    raise
                elif warnings.take():
                    _log.warning(
                        "the table of %s is not updated, retrying: %s", self.stream, failure.detail
                    )
            failures = failures + 1 if self.checked_at == checked_at else 0
            await self.client._caller.lifetime.sleep(_BACKOFF.pause_s(failures))

    def _note_missing(self, failure: UnknownStream) -> None:
        if self.failure is None:
            self._missing_since = monotonic()
        self.failure, self.checks_ended = failure.with_traceback(None), self.checks_begun
        self._report_progress()

    async def _follow(self) -> None:
        poll: asyncio.Future[LogPage] | None = None
        try:
            while True:
                if poll is None:
                    poll = asyncio.ensure_future(
                        self._read(replace(self.position, wait_ms=POLL_MS))
                    )
                    poll.add_done_callback(self._on_polled)
                with suppress(TimeoutError):
                    async with asyncio.timeout(self._check_due_at - monotonic()):
                        await self._wake.wait()
                self._wake.clear()
                if poll.done():
                    polled, poll = poll, None
                    await self._take_polled(polled.result())
                    del polled  # a wait follows
                if monotonic() >= self._check_due_at:
                    await self._check()
        finally:
            if poll is not None:
                poll.cancel()

    def _on_polled(self, poll: asyncio.Future[LogPage]) -> None:
        mark_retrieved(poll)
        self._wake.set()

    async def _take_polled(self, page: LogPage) -> None:
        """Apply a poll's page and those after it, without what a check has read meanwhile."""
        known = self.position.after
        if page.next < known:
            return
        if page.after < known:
            records = [each for each in page.records if each.index > known]
            page = replace(page, records=records, gaps=[g for g in page.gaps if g.through > known])
        newest: dict[bytes, Record] = {}
        position = await self._read_on(page, self.position, self._trims, partial(_note, newest))
        self.contents.apply(newest)
        self.position = position
        self._report_progress()

    async def _check(self) -> None:
        began_at = self._begin_check()
        trims, position = await self._request_trims(self._trims.id), self.position
        newest: dict[bytes, Record] = {}
        if trims.index != position.after:
            page = await self._read(replace(position, min_index=trims.index))
            position = await self._read_on(page, position, trims, partial(_note, newest))
        if _losses_of(trims) != _losses_of(self._trims):
            newest = self._after_trim(trims) | newest
        self.contents.apply(newest)
        self._end_check(began_at, position, trims)

    def _after_trim(self, trims: Trims) -> dict[bytes, Record]:
        """Return tombstones for the keys whose record was removed. Raises Gap."""
        records = self.contents.records
        removed = dict.fromkeys(self._removed_keys(records, trims), _TOMBSTONE)
        if any(key not in removed for key in _keys_in_doubt(records, trims, PartitionStarts())):
            raise Gap(0, 0, detail="a key's partition has lost records that follow the key's last")
        return removed

    async def _load(self) -> None:
        began_at = self._begin_check()
        trims = await self._request_trims()
        page = await self._read(replace(self._first, min_index=trims.index))
        trims = await self._request_trims(trims.id)  # a trim before the first page is no gap
        records: dict[bytes, Record] = {}
        starts = PartitionStarts()

        def take(read: list[Record]) -> None:
            _note(records, read)
            for key in [each.key for each in read if each.value is None]:
                if key in records and records[key].value is None:
                    del records[key]
            if trims.partitioners:
                starts.note(read)

        position = await self._read_on(page, self._first, trims, take)
        for key in self._removed_keys(records, trims):
            del records[key]
        if doubtful := _keys_in_doubt(records, trims, starts):
            _log.warning(
                "the table of %s leaves out %d keys, such as %r: removed records may have replaced"
                " their values",
                self.stream,
                len(doubtful),
                doubtful[0],
            )
        for key in doubtful:
            del records[key]
        self.contents.replace(records)
        self._partition_ids = {trims.id}
        self.failure = None
        self._end_check(began_at, position, trims)

    def _begin_check(self) -> float:
        self.checks_begun += 1
        self._check_due_at = monotonic() + CHECK_S
        return uptime_s()

    def _end_check(self, began_at: float, position: LogOptions, trims: Trims) -> None:
        self.position, self._trims = position, trims
        self.checked_at, self.checks_ended = began_at, self.checks_begun
        self._report_progress()

    async def _request_trims(self, stream_id: str | None = None) -> Trims:
        """Raises UnknownStream, also if the stream is not that of `stream_id`."""
        trims = await known_trims(self.client, self.stream)
        if trims is None:  # older nodes
            raise table_refusal()
        if stream_id not in (None, trims.id):
            raise UnknownStream(f"stream {self.stream} was replaced", code="stream_replaced")
        return trims

    async def _read(self, position: LogOptions) -> LogPage:
        try:
            return await self._read_page(position.for_request())
        except Refused as refusal:
            if refuses_tombstones(refusal):
                raise level_refusal(str(position.streams)) from None
            raise

    async def _read_on(
        self,
        page: LogPage,
        position: LogOptions,
        trims: Trims,
        take: Callable[[list[Record]], None],
    ) -> LogOptions:
        """Take the records of `page` and of the next ones, up to a state that the stream has had
        and that is no older than `trims`. Return the position there. Raises Gap.
        """
        goal = trims.index
        while True:
            position = self._after(page, position)
            take(page.records)
            if position.after >= goal and position.within is None:
                if page.more:
                    goal = (await self._request_trims(trims.id)).compacted
                if position.after >= goal:
                    return position
            page = await self._read(replace(position, min_index=goal))

    def _after(self, page: LogPage, position: LogOptions) -> LogOptions:
        """Return the position after a page. Raises Gap."""
        following = position.next_options(page)
        for gap in page.gaps:
            detail = f"the table of {self.stream} has missed removed records ({gap.why})"
            raise Gap(page.after + 1, gap.through + 1, facts={"gaps": page.gaps}, detail=detail)
        return following

    def _removed_keys(self, records: dict[bytes, Record], trims: Trims) -> list[bytes]:
        if not (starts := _starts_of(trims)):
            return []
        if is_partition(self.stream):
            starts = {number_of(self.stream): starts[0]}
        names = {*map(attrgetter("stream"), records.values())}
        by_name = {name: starts.get(number_of(name), 0) for name in names}
        return [key for key, each in records.items() if each.offset < by_name[each.stream]]


def _note(newest: dict[bytes, Record], records: list[Record]) -> None:
    newest.update(zip(map(_key_of, records), records, strict=True))
    newest.pop(None, None)  # type: ignore[call-overload]  # the records without a key


def _needs_load(failure: CuteError) -> bool:
    return isinstance(failure, Gap | SessionLost) or failure.code == "stream_replaced"


def _starts_of(trims: Trims) -> dict[int, int]:
    """Return the log start offsets of the trimmed partitions, by number."""
    starts = (each.log_start_offset for each in trims.partitions)
    return {number: start for number, start in enumerate(starts) if start}


def _keys_in_doubt(
    records: dict[bytes, Record], trims: Trims, starts: PartitionStarts
) -> list[bytes]:
    if not trims.partitioners:
        return []
    through = max(each.through for each in trims.partitions)
    older = (each for each in records.values() if each.index <= through)
    return [each.key for each in older if any(starts.doubting_partitions(each, trims))]

"""The checks of a reader that continues at a page's cursor."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace

import msgspec

from ...common.partitions import is_bare, public_name
from ..api.read_options import ReadOptions
from ..api.reads import ReadCalls
from ..api.streams import StreamCalls
from ..api.tombstone_watch import TombstoneWatch
from ..errors import Gap, InvalidRequest, OffsetTrimmed, Refused
from ..models.cursors import Cursor, parse_cursor
from ..models.log import LogPage, stream_number
from ..models.streams import Page
from ..older_nodes.tombstones import refuses_tombstones
from .calls import LogCalls
from .options import LogOptions
from .source import NodePages


def checked_cursor(stream: str, text: str) -> Cursor:
    """Return the cursor in `start`, if a read of `stream` can continue at it. Raises ValueError."""
    cursor = parse_cursor("start", text)
    if cursor.kind == "descending":
        raise ValueError("start: expected the cursor of an ascending page, got a descending one's")
    if cursor.kind == "partition" and is_bare(stream):
        raise ValueError(f"start: expected a cursor of {stream}, got that of a single partition")
    if cursor.kind == "topic" and not is_bare(stream):
        raise ValueError(f"start: expected a cursor of {stream}, got that of a whole topic")
    return cursor


class TombstoneCheck:
    """The check that a reader of one partition has missed no tombstone that compaction removed."""

    def __init__(
        self,
        tombstones_from: Callable[[Page], Awaitable[int | None]],
        is_concerned: Callable[[], Awaitable[bool]],
        watch: TombstoneWatch,
    ) -> None:
        """`tombstones_from` returns that fact of the stream, as of a page or later. `is_concerned`
        returns whether the reader may have seen a value that a removed tombstone deleted.
        """
        self._tombstones_from = tombstones_from
        self._is_concerned = is_concerned
        self._watch = watch
        self._is_compacted: bool | None = None
        self._checked_below = 0

    async def __call__(self, start: int, page: Page) -> None:
        """Check a page that was read from offset `start`. Raises Gap."""
        watch, has_holes = self._watch, len(page.records) < page.next_offset - start
        if watch.is_strict:
            if self._is_compacted is None or (self._is_compacted and has_holes):
                await self._check(start, page)
        elif watch.marks and has_holes and self._is_compacted is not False:
            if watch.began is None or watch.began >= page.index:
                return  # nothing has been removed since the reader's first page
            try:
                await self._check(start, page)
            except Refused:  # only a program that uses the cursors may be troubled
                watch.mark()

    async def _check(self, start: int, page: Page) -> None:
        end = await self._tombstones_from(page)
        self._is_compacted = end is not None
        if end is None or end <= max(start, self._checked_below):
            return
        if await self._is_concerned():
            detail = (
                f"compaction has removed tombstones of {page.stream} before offset {end}, and the"
                f" reader is at {start}: it may still hold deleted keys"
            )
            facts = {"stream": page.stream, "why": "compacted"}
            self._watch.report(Gap(start, end, facts=facts, detail=detail))
        self._checked_below = end


class CursorCalls(LogCalls, StreamCalls, ReadCalls):
    """The part of `AsyncClient` that checks whether a cursor is still valid."""

    async def _in_this_cluster(
        self, stream: str, cursor: Cursor, timeout: float | None = None
    ) -> Cursor:
        """Return the cursor as the cluster would issue it, which may have been restored since.

        Raises SessionLost unless the cluster has everything up to the cursor.
        """
        if cursor.cluster == self._caller.session.cluster:
            return cursor
        empty = LogOptions(
            stream,
            cursor.index,
            until=0,
            within=cursor.within or None,
            cluster=cursor.cluster,
            cursor_term=cursor.term,
            began=cursor.began,
        )
        page = await self._node_page(empty, timeout)
        stream_id = f"{page.cluster}-{stream_number(cursor.stream_id)}"
        return msgspec.structs.replace(cursor, stream_id=stream_id, began=page.began)

    async def _node_page(self, options: LogOptions, timeout: float | None = None) -> LogPage:
        """Return a page without the records of history."""
        return await NodePages(self._caller, self._timeout).log_page(options, timeout)

    def _tombstone_check(
        self, stream: str, watch: TombstoneWatch, timeout: float | None
    ) -> TombstoneCheck:
        name = public_name(stream)
        described: tuple[int, int | None] | None = None  # a page's index, and the result for it

        async def tombstones_from(page: Page) -> int | None:
            nonlocal described
            reported = page._tombstones_from
            if reported or (reported == 0 and not watch.is_strict):  # older nodes report none
                return reported
            if described is None or described[0] != page.index:
                index = page.index
                info = await self.stream(name, consistency="local", after=index, timeout=timeout)
                described = index, info.tombstones_from if info.id == page.stream_id else None
            return described[1]

        async def is_concerned() -> bool:
            probe = LogOptions(name, 1, limit=1, max_bytes=1, began=watch.began or 0)
            try:
                page = await self._node_page(replace(probe, needs_tombstones=True), timeout)
            except InvalidRequest as refusal:
                if refuses_tombstones(refusal):
                    return watch.is_strict  # older nodes cannot tell
                raise
            return any(gap.why == "compacted" for gap in page.gaps)

        return TombstoneCheck(tombstones_from, is_concerned, watch)

    async def _has_lost(self, topic: str, cursor: Cursor, timeout: float | None) -> bool:
        """Return whether the first partition has lost a record or tombstone at the cursor's offset
        or later.
        """
        first = public_name(topic)
        empty = ReadOptions(cursor.offset, limit=1, until=0, stream_id=cursor.stream_id)
        watch = TombstoneWatch(cursor)
        watch.began = cursor.began
        try:
            page = await self._page(first, empty, timeout, is_exact=True)
            await self._tombstone_check(first, watch, timeout)(cursor.offset, page)
        except OffsetTrimmed:
            return True
        return False

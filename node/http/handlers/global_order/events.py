"""Streaming reads of the global order, as server-sent events or JSON lines.

    record      {stream, id, index, offset, timestamp, key, value, headers}
    gap         {stream, id, through, at, why}: records that were removed before they were sent
    heartbeat   {next}: at the beginning, and while there are no records
    error       a problem; the last event, as `stream_replaced` if a name means another stream now

A server-sent event's `id` is a Raft index up to which everything was sent. So only the last record
of an entry has one, and a client that lost its connection within an entry gets that entry again.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Hashable, Iterator
from contextlib import suppress
from typing import Final

import msgspec
from aiohttp import web

from cute_logger.common.units import KiB
from cute_logger.node.requests.admission.time_slices import PAGE_US
from cute_logger.node.requests.problems import Problem, invalid
from cute_logger.node.requests.reads.log_forms import LogGap, text_records
from cute_logger.node.requests.reads.log_pages import (
    LogPage,
    Range,
    readable_streams,
)
from cute_logger.node.requests.reads.log_query import LogQuery
from cute_logger.node.requests.reads.log_reads import named_ids, read_with_gaps
from cute_logger.replication.errors import stream_replaced
from cute_logger.replication.streams.global_order.order import RecordsRemoved
from cute_logger.replication.streams.global_order.positions import GlobalPosition

from ...request import Request
from ..events import (
    PAGE_RECORDS,
    StreamingRead,
    has_relative_time,
    resumed_from_time,
    serve_streaming_read,
)

_PAGE_BYTES: Final = 256 * KiB
_EVENT_ID: Final = re.compile(r"[0-9]{1,18}", re.ASCII)

_to_json = msgspec.json.Encoder().encode


class LogHeartbeat(msgspec.Struct, omit_defaults=True):
    """The cursor of an open read of the global order, sent at its start and while it is idle."""

    next: int
    """Raft index up to which every record was sent, did not match, or is gone."""
    no_leader: bool = False
    """Present if this node knows no leader, so that others may have newer records."""


def with_last_event_id(request: Request, query: LogQuery) -> LogQuery:
    """Return the query with `Last-Event-ID` as its `after`. Raises Problem `invalid_request`."""
    if query.order == "desc":
        raise invalid("order", "server-sent events support only order=asc")
    if query.group is not msgspec.UNSET or query.tombstones:
        name = "tombstones" if query.tombstones else "group"
        raise invalid(name, "server-sent events do not support it: read pages")
    given = request.headers.get("Last-Event-ID")
    if not given:
        return query
    if not _EVENT_ID.fullmatch(given):
        raise invalid("Last-Event-ID", "expected a Raft index")
    # A relative time such as -10m has advanced since the first request.
    return msgspec.structs.replace(query, after=int(given), timestamp=msgspec.UNSET)


async def with_resumed_time(request: Request, query: LogQuery) -> LogQuery:
    """Return the query with a `from_time` that keeps the records that a resumed read has missed."""
    if not request.headers.get("Last-Event-ID") or not has_relative_time(request, "from_time"):
        return query
    order, start = request.context.live_replica().reads.order, GlobalPosition(query.after + 1)
    while True:
        streams = await readable_streams(request.context, request.caller, query)
        with suppress(RecordsRemoved):
            merge = await order.merge(streams, start, order.applied_index, bytes_max=1)
            missed = await merge.take()
            from_time = resumed_from_time(request, missed.batch.timestamp if missed else None)
            return msgspec.structs.replace(query, from_time=from_time)
        await asyncio.sleep(0)


async def follow_log(
    request: Request, query: LogQuery, wanted: Range, media_type: str
) -> web.StreamResponse:
    """Respond with a stream of events; `wait_ms` is ignored. Raises as `serve_streaming_read`."""
    if request.headers.get("Last-Event-ID"):  # skipping ahead to `from_time` would hide gaps
        wanted = wanted._replace(after=query.after)
    return await serve_streaming_read(request, LogEvents(request, query, wanted, media_type))


def _as_event(kind: str, fields: object) -> bytes:
    return b"event: %b\ndata: %b\n\n" % (kind.encode(), _to_json(fields))


class LogEvents(StreamingRead):
    """A streaming read of the global order.

    Its position is the Raft index up to which all records have been sent.
    """

    def __init__(self, request: Request, query: LogQuery, wanted: Range, media_type: str) -> None:
        super().__init__(request, query, media_type, wanted.after, wanted.until)
        self._is_sse = media_type == "text/event-stream"
        if self._is_sse:
            self._encode = _as_event  # an error keeps the last id, which stays valid
        self._within = wanted.within
        self._query = msgspec.structs.replace(
            query, within="", limit=PAGE_RECORDS, max_bytes=min(query.max_bytes, _PAGE_BYTES)
        )
        self._began = 0 if query.after else self._context.live_replica().reads.order.applied_index
        """Removals at or before this Raft index are not reported as gaps.

        For a reader without a cursor this is the applied index at the start of the read, otherwise
        0.
        """
        self._reported: set[tuple[str | None, int]] = set()
        """Stream id and last Raft index of each upcoming gap that was already sent to the client.
        """
        self._pinned = named_ids(self._context, query)
        """The id with which this read first saw each exactly named stream."""
        self._pinned_at = 0
        """The applied index when `_pinned` last got another name."""

    @property
    def feed_key(self) -> Hashable:
        query, token = self._query, self.request.caller.token
        rights = None if token is None else (token.role, *token.streams)
        return self._encode, query.streams, query.filter, rights

    async def _send_next_page(self) -> bool:
        context = self._context
        if self._next_heartbeat_s and context.live_replica().reads.order.applied_index < self._end:
            await self.wait(self.position, self._next_heartbeat_s)
        await context.time_slices.take(self.request.slot.share, PAGE_US)
        query = msgspec.structs.replace(self._query, limit=min(self._records_left, PAGE_RECORDS))
        wanted = Range(self.position, self._end, self._within)
        try:
            page = await self._read_in_turn(lambda: self._read_pinned(query, wanted))
        except Problem as problem:
            if problem.code != "throttled":
                raise
        else:
            try:
                await self._send_gaps(page)
                await self._write_page(self._encode_records(page), page)
            finally:
                page.budget.release()
            self.position, self._within = page.next, page.within
            self._records_left -= page.count
            if page.within is not None:
                self._records_left = max(1, self._records_left)  # the entry is sent whole
            return not page.has_more
        await self._wait_for_budget()
        return False

    async def _read_pinned(self, query: LogQuery, wanted: Range) -> LogPage:
        """Read a page with its gaps. Raises StreamReplaced if a name has another id now."""
        page, ids = await read_with_gaps(self._context, self.request.caller, query, wanted)
        if not ids.items() <= self._pinned.items():
            for name, found in ids.items():
                if self._pinned.setdefault(name, found) != found:
                    page.budget.release()
                    raise stream_replaced(name, self._pinned[name], found)
            self._pinned_at = self._context.live_replica().reads.order.applied_index
        return page

    async def _send_gaps(self, page: LogPage) -> None:
        gaps = page.gaps
        reported, self._reported = self._reported, {(gap.id, gap.through) for gap in gaps}
        await self._write_all(
            self._encode_event("gap", LogGap(*gap))
            for gap in gaps
            if gap.at > self._began and (gap.id, gap.through) not in reported
        )

    def _encode_records(self, page: LogPage) -> Iterator[bytes]:
        indexes = [piece.entry for piece in page.pieces]
        indexes.append(-1 if page.within is None else page.within.entry)
        for piece, following in zip(page.pieces, indexes[1:], strict=True):
            for record in text_records(piece):
                ends_entry = not piece.records and following != record.index
                yield self._encode_event("record", record, record.index if ends_entry else None)

    def _encode_event(self, kind: str, fields: msgspec.Struct, index: int | None = None) -> bytes:
        if not self._is_sse:
            return b'{"event":"%b",%b\n' % (kind.encode(), _to_json(fields)[1:])
        event = _as_event(kind, fields)
        return event if index is None else b"id: %d\n%b" % (index, event)

    # ---- as the source of a feed

    def heartbeat(self, position: int) -> bytes:
        return self._encode_event(
            "heartbeat", LogHeartbeat(position, self._has_no_leader), position
        )

    async def wait(self, position: int, timeout_s: float) -> None:
        await self._context.live_replica().reads.order.wait(
            self._query.patterns, position, timeout_s
        )

    async def events(self, position: int, end: int) -> tuple[bytes, int] | None:
        context, caller, wanted = self._context, self.request.caller, Range(position, end)
        page, ids = await read_with_gaps(context, caller, self._query, wanted)
        try:
            # Each reader must see a new id for itself, also if this one has left and pinned it.
            has_new_ids = position < self._pinned_at or not ids.items() <= self._pinned.items()
            if page.within is not None or page.gaps or has_new_ids:
                return None
            events = await self._encode_page(self._encode_records(page), page)
        finally:
            page.budget.release()
        return None if events is None else (events, page.next)

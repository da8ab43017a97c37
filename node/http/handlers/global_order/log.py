"""The global order: the records of many streams, in the order in which they were committed."""

from __future__ import annotations

import asyncio
from functools import partial
from itertools import islice
from math import inf
from operator import itemgetter
from typing import Any

from aiohttp import web
from msgspec import UNSET

from cute_logger.common.type_mismatch import TypeMismatch
from cute_logger.node.requests.admission.time_slices import PAGE_US
from cute_logger.node.requests.names import PATTERNS_MAX
from cute_logger.node.requests.reads import log_pages
from cute_logger.node.requests.reads.cursor_validation import check_cursor_history
from cute_logger.node.requests.reads.freshness import (
    LEVEL_TIMEOUT_S,
    catch_up_before_refusing,
    check_lag,
    wait_for_index,
)
from cute_logger.node.requests.reads.log_forms import (
    LOG,
    describe_page,
    encode_log_page,
    packed_records,
    text_records,
)
from cute_logger.node.requests.reads.log_pages import (
    Range,
    readable_streams,
    resolve_range,
    with_end_time,
)
from cute_logger.node.requests.reads.log_query import LogQuery, parse_time_ms
from cute_logger.node.requests.reads.log_reads import LogRead, named_ids, read_with_gaps
from cute_logger.node.requests.reads.log_tombstones import check_tombstones_level
from cute_logger.replication.api.decoder import INLINE_WEIGHT, headers_weight
from cute_logger.replication.errors import NotReady
from cute_logger.replication.runtime.steps import in_steps
from cute_logger.replication.streams.global_order.order import appended_after

from ...bodies import JSON, MSGPACK
from ...request import Request, long_poll, public_name, wait_for_consistency
from ...responses import accepted_types, check_room, encoding_turn, send, send_records
from ...time_ranges import check_time_range, is_checked
from ..events import streaming_media_type
from ..records import SLICE_RECORDS
from .events import follow_log, with_last_event_id, with_resumed_time

_EMPTIED_MAX = 16
_STEP_STREAMS = 5_000


async def read_log(request: Request, query: LogQuery) -> web.StreamResponse:
    """Read many streams in the order in which their records were committed, or follow them.

    To continue, set `after` to this response's `next`, on any node. Pages end between Raft entries,
    so a transaction is never split. With `Accept: text/event-stream` or `application/x-ndjson` the
    response stays open, with the events `record`, `gap`, `heartbeat` and, as the last one, `error`.
    That is `stream_replaced` once a stream named without a wildcard is restored or recreated.
    """
    context, media_type = request.context, streaming_media_type(request)
    for name in sorted(query.patterns.names):  # patterns leave out what the token may not read
        request.caller.check("read", stream=name)
    if query.group is not UNSET:
        request.caller.check("read", group=query.group)
    if media_type is not None:
        query = with_last_event_id(request, query).for_subscription()
    shared = (
        None
        if query.cluster is UNSET
        else await check_cursor_history(context.live_replica(), query)
    )
    await _catch_up(request, query)
    await context.time_slices.take(request.slot.share, PAGE_US)
    if media_type is not None:
        query = await with_resumed_time(request, query)
    wanted = await resolve_range(context, request.caller, query)
    query = with_end_time(query)
    if query.order == "asc":
        await _check_time_range(request, query)
    if media_type is not None:
        return await follow_log(request, query, wanted, media_type)
    as_bodies = _prefers_bodies(request)
    page, ids = await _page_or_wait(request, query, wanted, as_bodies)
    try:
        if query.order == "desc" and not page.has_more and page.count < query.limit:
            await _check_time_range(request, query)
        described = describe_page(context, page, ids, wanted)
        described.shared_index = UNSET if shared is None else shared
        if not query.after:
            described.trimmed = await _trimmed_streams(request, query, wanted) or UNSET
            described.emptied = _emptied_streams(request, query, wanted) or UNSET
        check_lag(query, described.lag_ms)
        held_bytes = page.budget.held_bytes
        async with encoding_turn(request, held_bytes):
            if not as_bodies:
                with context.track_read_errors(query.streams):
                    described.records = await _convert_records(request, query, page)
                return await send_records(request, described, held_bytes)
            encode = partial(encode_log_page, described, page.pieces)
            body = await context.live_replica().reads.decoder.run(page.scanned_bytes // 4, encode)
            check_room(request, len(body), held_bytes)
            response = web.Response(body=body, content_type=LOG)
            send(request, response)
            return response
    finally:
        page.budget.release()


def requested_patterns(request: Request) -> list[str]:
    parameters = request.parameters or request.rel_url.query  # a refusal may precede the parsing
    return parameters.get("streams", "*").replace(", ", ",").split(",", PATTERNS_MAX)


async def _check_time_range(request: Request, query: LogQuery) -> None:
    """Refuse a range that starts at a time and lacks trimmed records; a cursor gets gaps."""
    since_ms = max(parse_time_ms("timestamp", query.timestamp or 0), int(query.from_time or 0))
    if not query.after and is_checked(request, since_ms, query.on_gap):
        selection = await readable_streams(request.context, request.caller, query)
        await check_time_range(request, await appended_after(selection, 0), since_ms, query.on_gap)


async def _trimmed_streams(request: Request, query: LogQuery, wanted: Range) -> dict[str, int]:
    """Return the log start offsets by name, from the latest `trimmed_until` down."""
    selection = await readable_streams(request.context, request.caller, query)
    reads = request.context.live_replica().reads
    found: list[tuple[float, str, int]] = []
    async for streams in in_steps(await appended_after(selection, 0), _STEP_STREAMS):
        for stream in streams:
            if stream.log_start_offset and stream.first_index <= wanted.until:
                until: float | None = reads.trimmed_until(stream)
                if until is None:
                    until = 0 if stream.has_retention else inf
                found.append((-until, public_name(request, stream.name), stream.log_start_offset))
    return {name: start for _, name, start in sorted(found, key=itemgetter(0))}


def _emptied_streams(request: Request, query: LogQuery, wanted: Range) -> list[str]:
    names = request.context.live_replica().reads.order.emptied(query.patterns, wanted.until)
    readable = (name for name in names if request.caller.may("read", stream=name))
    return [*dict.fromkeys(islice(readable, _EMPTIED_MAX))]


async def _catch_up(request: Request, query: LogQuery) -> None:
    """Wait until this node has applied the committed Raft indexes that the query refers to."""
    context = request.context
    await wait_for_consistency(request, query)
    reads, within = context.live_replica().reads, query.position_within
    seen = max(query.min_index, 0 if within is None else within.entry)
    if reads.order.applied_index < seen:
        with long_poll(request):
            await wait_for_index(context, seen)
    try:
        await readable_streams(context, request.caller, query)
    except NotReady:
        await catch_up_before_refusing(context)  # the feature level may have just been raised
    if query.tombstones:
        await check_tombstones_level(context)
    if reads.order.applied_index < (query.until_index or 0):
        # The range may end beyond the cluster's log, but not merely beyond this node's copy.
        await reads.barrier(timeout_s=LEVEL_TIMEOUT_S)


async def _page_or_wait(
    request: Request, query: LogQuery, wanted: Range, as_bodies: bool
) -> LogRead:
    """Read a page, waiting up to `wait_ms` for a record, a gap, or a change of the ids."""
    context, caller, loop = request.context, request.caller, asyncio.get_running_loop()
    deadline = loop.time() + query.wait_ms / 1000
    # A reader without a cursor reads what is retained: only removals while it waits are gaps.
    is_new = not query.after
    mismatches: set[TypeMismatch] = set()
    first_ids = named_ids(context, query) if query.wait_ms else None
    while True:
        page, ids = await read_with_gaps(
            context, caller, query, wanted, is_new=is_new, as_bodies=as_bodies
        )
        page.budget.mismatches |= mismatches
        mismatches = page.budget.mismatches
        left_s = deadline - loop.time()
        is_over = page.has_more or page.next >= wanted.until or left_s <= 0
        if page.count or page.gaps or is_over or named_ids(context, query) != first_ids:
            return LogRead(page, ids)
        page.budget.release()
        wanted, is_new = Range(page.next, wanted.until), False
        with long_poll(request):
            await context.live_replica().reads.order.wait(query.patterns, page.next, left_s)


async def _convert_records(request: Request, query: LogQuery, page: log_pages.LogPage) -> list[Any]:
    convert = packed_records if request.wants_msgpack else text_records
    is_down, decoder = query.order == "desc", request.context.live_replica().reads.decoder
    converted = (each for piece in page.pieces for each in convert(piece, is_down=is_down))
    if (weight := headers_weight(page.records)) > INLINE_WEIGHT:
        return await decoder.run(weight, partial(list, converted))
    records: list[Any] = [*islice(converted, SLICE_RECORDS)]
    while more := [*islice(converted, SLICE_RECORDS)]:
        records += more
        await asyncio.sleep(0)
    return records


def _prefers_bodies(request: Request) -> bool:
    weights = accepted_types(request.headers.get("Accept", ""))
    return 0 < weights.get(LOG, 0) >= max(weights.get(JSON, 0), weights.get(MSGPACK, 0))

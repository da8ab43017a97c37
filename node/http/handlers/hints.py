"""Hints for a filter that may be mistyped."""

from __future__ import annotations

import msgspec
from aiohttp import web
from msgspec import UNSET, UnsetType

from cute_logger.common.filter_hints import SAMPLE_BYTES, SAMPLE_RECORDS, filter_hints
from cute_logger.replication.state.stream import describe

from ...requests.queries import ReadQuery, StreamQuery, field_filter
from ...requests.reads.descending import read_page_descending
from ...requests.reads.freshness import stream_or_catch_up
from ..request import Request, wait_for_consistency
from ..responses import send_records


class HintQuery(StreamQuery, frozen=True, kw_only=True):
    where: str | UnsetType = UNSET
    """The filter by fields, as in a read."""
    level: str | None = None
    """The lowest level, as in a read."""
    contains: str | None = None
    """The text to search for, as in a read."""
    excludes: str | tuple[str, ...] | None = None
    """The texts to exclude, as in a read."""


class FilterHints(msgspec.Struct):
    """Advice for people; its wording may change."""

    always: list[str]
    """Hints to show even if records match, since they are probably the wrong ones."""
    if_empty: list[str]
    """Hints to show if no record matches."""


async def get_hints(request: Request, query: HintQuery) -> web.Response:
    """Get hints for a filter that may be mistyped, from its syntax and the newest records."""
    context, groups = request.context, field_filter(query.where, UNSET)
    await wait_for_consistency(request, query)
    info = await stream_or_catch_up(context, request.match_info["stream"], query.stream_id)
    if request.covers_topic:
        partitions = context.live_replica().topics.partitions(info.name)
        info = describe(max(partitions, key=lambda each: each.segments.last_index))
    newest = ReadQuery(order="desc", limit=SAMPLE_RECORDS, max_bytes=SAMPLE_BYTES)
    page = await read_page_descending(context, request.caller, info, newest)
    page.budget.release()
    sample = [(each.value, each.headers) for each in page.records]
    indexes = context.live_replica().reads.find(info.name).indexes
    hints = filter_hints(
        groups,
        query.level,
        query.contains,
        sample,
        is_shell=False,
        indexes=indexes,
        excludes=query.excludes,
    )
    body = FilterHints([h.text for h in hints if h.always], [h.text for h in hints if not h.always])
    return await send_records(request, body, 0)

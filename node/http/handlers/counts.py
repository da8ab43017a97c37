"""Counts of the records that match a filter, over time and by one field."""

from __future__ import annotations

import base64
import math
from decimal import Decimal
from functools import partial
from typing import Annotated, Any, Literal

import msgspec
from aiohttp import web
from msgspec import UNSET, Meta, UnsetType

from cute_logger.common.moments import END_MS
from cute_logger.common.type_mismatch import TypeMismatch, listed_mismatches
from cute_logger.common.units import parse_span_ms
from cute_logger.replication.api.decoder import RECORD_WEIGHT
from cute_logger.replication.api.indexes import SearchResult
from cute_logger.replication.streams.search.query_pages import QueryRequest
from cute_logger.replication.streams.search.tally import CountRequest
from cute_logger.storage.indexes.members import Cell
from cute_logger.storage.indexes.values import TEXT, TRUE, Value

from ...requests.problems import invalid
from ...requests.queries import Count, OnGap, check_field_name, parse_filter
from ...requests.reads.freshness import check_lag, stream_or_catch_up
from ...requests.reads.scan_budget import ScanBudget
from ..bodies import JSON
from ..request import Request, partitions_of, public_name
from ..responses import send
from .partition_pages import TopicQuery, find_page, position_of
from .search import ParsedTerm, check_partitions, parsed_terms, time_ms, wait_for_cursor


class CountQuery(TopicQuery, frozen=True, kw_only=True):
    where: str | UnsetType = UNSET
    """Count only records whose fields match this filter: `level=ERROR service!=mail ms>2000`."""
    level: str | UnsetType = UNSET
    """Count only records whose field `level` is this level, such as `warning`, or a higher one."""
    contains: str | UnsetType = UNSET
    """Count only records whose value contains this text, also where JSON has escaped it."""
    excludes: str | tuple[str, ...] | UnsetType = UNSET
    """Count only records that `contains` would not select for this text, or any of several."""
    ignore_case: Literal[0, 1] = 0
    """If 1, `contains` and `excludes` ignore case, by Unicode's case folding."""
    from_time: Count | str | UnsetType = UNSET
    """Count only records with this timestamp or a later one. In ms since the Unix epoch, or as
    text: `2026-01-31T12:00:00Z`, `-10m`."""
    to_time: Count | str | UnsetType = UNSET
    """Count only records with an earlier timestamp than this."""
    step: Annotated[int, Meta(ge=1, le=END_MS)] | str | UnsetType = UNSET
    """Count in buckets of this length, in ms or as text: `30s`, `1m`. They begin at multiples of
    it since the Unix epoch."""
    by: str | UnsetType = UNSET
    """Count each value of this field separately. It is named as in `where`, without quotes."""
    order: Literal["asc", "desc"] = "asc"
    """Order of the scan; with `desc` the first page counts the newest records."""
    cursor: str | UnsetType = UNSET
    """The `cursor` of the previous page; the other parameters stay the same."""
    on_gap: OnGap = "refuse"
    """With `skip`, a range of time that lacks trimmed records is served, instead of refused."""


class CountEntry(msgspec.Struct, gc=False):
    """The number of a page's records that are in one bucket and have one value."""

    time: int | UnsetType
    """Start of the bucket, in ms since the Unix epoch; missing without `step`."""
    value: str | int | float | bool | UnsetType | None
    """Value of the field `by`; missing for the records that lack it."""
    value_b64: str | UnsetType
    """The value in base64 instead, if it is a text that is not UTF-8."""
    count: int
    """Number of records."""


class CountPage(msgspec.Struct):
    """A page of partial counts."""

    stream: str
    id: str
    counts: list[CountEntry]
    """This page's share of the counts, in no order. Add up those with equal `time` and `value`."""
    cursor: str | None
    """The cursor of the next page, valid on any node; null at the end. An empty page may still
    have one."""
    log_start_offset: int
    high_watermark: int
    index: int
    term: int
    lag_ms: int
    partitions: list[str] | UnsetType
    """Names of the topic's partitions; missing if the request names a partition or a plain stream.
    """
    terms: list[list[ParsedTerm]] | UnsetType
    """The terms of `where`, in the groups that `or` separates."""
    type_mismatches: list[TypeMismatch] | UnsetType = UNSET
    """The terms that missed values because of their type; missing if there are none."""


async def count_records(request: Request, query: CountQuery) -> web.StreamResponse:
    """Count the records that match a filter, over time and by one field.

    Each page scans a part of one snapshot of the stream; the client adds the pages up. The
    response is always JSON.
    """
    name, context = request.match_info["stream"], request.context
    wanted, step_ms = parse_filter(query), _parse_step_ms(query.step)
    by = None if query.by is UNSET else check_field_name("by", query.by)
    number, cursor = position_of(request, query, query.cursor or None)
    await wait_for_cursor(request, query, cursor)
    info = await stream_or_catch_up(context, name, query.stream_id)
    asked = QueryRequest(
        [[]],
        from_ms=await time_ms(context, info, "from_time", query.from_time, 0),
        to_ms=await time_ms(context, info, "to_time", query.to_time, END_MS),
        is_descending=query.order == "desc",
        filter=wanted,
        count=CountRequest(step_ms, by),
    )
    if not query.cursor:
        await check_partitions(request, query, asked.from_ms, query.on_gap)
    replica = context.live_replica()
    budget = ScanBudget(context, request.caller, wanted, is_count=True)
    search = partial(replica.indexes.query, asked=asked, limit=0, bytes_max=0, budget=budget)
    try:
        result = await find_page(request, query, search, number, cursor)
        check_lag(query, result.lag_ms)
        page = CountPage(
            public_name(request, result.partition or name),
            result.id,
            [],
            result.cursor,
            result.log_start_offset,
            result.high_watermark,
            result.index,
            result.term,
            result.lag_ms,
            partitions_of(request),
            parsed_terms(request, result.partition or name, query.where),
            listed_mismatches(budget.mismatches),
        )
        weight = RECORD_WEIGHT // 4 * len(result.counts)
        body = await replica.reads.decoder.run(weight, partial(_encode_page, page, result, step_ms))
        budget.hold(max(budget.held_bytes, len(body)))
        response = web.Response(body=body, content_type=JSON)
        send(request, response)
    finally:
        budget.release()
    return response


def _parse_step_ms(step: int | str | UnsetType) -> int | None:
    if not isinstance(step, str):
        return None if step is UNSET else step
    try:
        return min(parse_span_ms(step), END_MS)
    except ValueError as error:
        raise invalid("step", str(error)) from error


def _encode_page(page: CountPage, result: SearchResult, step_ms: int | None) -> bytes:
    page.counts = [
        CountEntry(UNSET if step_ms is None else bucket * step_ms, *_value_fields(cell), count)
        for (bucket, cell), count in result.counts.items()
    ]
    return msgspec.json.encode(page)


def _value_fields(cell: Cell) -> tuple[Any, str | UnsetType]:
    """Return an entry's `value` and `value_b64`; a number that no parser accepts becomes text."""
    if isinstance(cell, Value):
        if cell.rank == TEXT:
            return UNSET, base64.b64encode(cell.exact).decode()
        return cell.rank == TRUE, UNSET
    if isinstance(cell, Decimal) or (isinstance(cell, float) and math.isinf(cell)):
        return str(cell), UNSET
    return cell, UNSET

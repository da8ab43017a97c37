"""Reads of the global order, used when a pattern is given instead of a stream name.

Numbers in `--from` and `--to` are Raft indexes here. Times select records by timestamp, in whatever
order they were appended.
"""

from __future__ import annotations

import sys
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing, suppress
from math import inf
from typing import TYPE_CHECKING, Any, Literal

import click

from cute_logger.client.errors import CuteError
from cute_logger.client.global_order.calls import PAGE_RECORDS, TIMED_PAGE_RECORDS
from cute_logger.client.global_order.pages import continuing, in_pieces
from cute_logger.client.models.log import LogPage
from cute_logger.client.parameters.arguments import checked_patterns
from cute_logger.client.record import Record
from cute_logger.common.partitions import EVERY_PARTITION, topic_of

from ...reading.pages import Found
from ...reading.position import Position

if TYPE_CHECKING:
    from cute_logger.client.async_client import AsyncClient

Pages = AsyncGenerator[LogPage]

LATER_RECORDS_TOLD = 500_000
"""Number of records, counted in whole pages, that a read goes on after the first one at or past
`--to` before a note on stderr explains why. Nodes skip those unless times are out of order.
"""


async def read_global_order(
    client: AsyncClient,
    streams: str,
    start: Position,
    stop: Position | None = None,
    *,
    last: int | None = None,
    count_max: int | None = None,
    is_reverse: bool = False,
    **options: Any,
) -> Found:
    """Yield the records of the global order in `[start, stop)`, or only the newest `last` of them.

    `options` are as in `read_log`.
    """
    await check_patterns(client, streams)
    if start.offset is not None and start.offset < 0:
        last = min(-start.offset, last or -start.offset)
    if last is not None:
        pages = _read_pages(client, streams, start, stop, last, order="desc", **options)
        newest, _ = await _first_records(pages, last)
        yield newest if is_reverse else newest[::-1]
        return
    order = "desc" if is_reverse else "asc"
    pages = _read_pages(
        client, streams, start, stop, count_max or PAGE_RECORDS, order=order, **options
    )
    async with aclosing(pages):
        async for page in pages:
            yield page.records


async def tail_global_order(
    client: AsyncClient,
    streams: str,
    start: Position,
    last: int | None,
    filters: Mapping[str, Any],
    on_gap: Literal["skip", "raise"],
) -> Found:
    """Yield the records of the global order from `start` on, or the newest `last` records, and then
    new records as they arrive.
    """
    await warn_of_unmatched_patterns(client, streams)
    options: dict[str, Any] = {**filters, **_range_options(start, None)}
    since, end, earlier = start.timestamp or -inf, 0, None
    if last is not None or (start.offset or 0) < 0:
        count = last or -(start.offset or 0)
        earlier = _newest_pages(client, streams, count, **filters)
        newest, end = await _first_records(earlier, count)
        yield newest[::-1]
        options = {**filters, "after": end}
    elif start.timestamp:
        end = (await client.read_log_page(streams, until=0)).index
    pages = in_pieces(client.tail_log_pages(streams, on_gap=on_gap, **options))
    if earlier is not None:
        continuing(earlier, pages)
    async with aclosing(pages):
        async for page in pages:
            # What arrives from now on is printed whatever its time.
            yield [
                each
                for each in page.records
                if (each.index or 0) > end or (each.timestamp or 0) >= since
            ]


async def index_before_last(client: AsyncClient, streams: str, count: int) -> int:
    """Return the Raft index to commit so that a group resumes at the last `count` records."""
    pages = _newest_pages(client, streams, count, consistency="linearizable")
    newest, end = await _first_records(pages, count)
    return (newest[-1].index or 1) - 1 if newest else end


def _range_options(start: Position, stop: Position | None) -> dict[str, Any]:
    options: dict[str, Any] = {
        "after": max(0, (start.offset or 0) - 1),
        "timestamp": start.timestamp,
    }
    if stop is not None and stop.offset is not None:
        if stop.offset < 0:
            raise click.UsageError("with a pattern, --to takes a Raft index or a time")
        options["until"] = max(0, stop.offset - 1)
    return options


async def _read_pages(
    client: AsyncClient,
    streams: str,
    start: Position,
    stop: Position | None,
    size: int,
    **options: Any,
) -> Pages:
    """Yield the records of `[start, stop)` in pages of about `size`."""
    since, until = start.timestamp or None, None if stop is None else stop.timestamp
    is_timed = (since, until) != (None, None)
    size = min(PAGE_RECORDS, max(size, TIMED_PAGE_RECORDS) if is_timed else size)
    options |= _range_options(start, stop)
    options |= {"from_time": since, "to_time": until}
    cut, later = inf, 0
    if until is not None:
        cut = (await client.read_log_page(streams, until=0, timestamp=until)).after + 1
    pages = in_pieces(client.read_log_pages(streams, page_records=size, **options))
    async with aclosing(pages):
        async for page in pages:
            yield page
            before, later = later, later + (size if page.next >= cut else 0)
            if before < LATER_RECORDS_TOLD <= later:
                _warn_of_long_search(int(cut))


def _warn_of_long_search(cut: int) -> None:
    sys.stdout.buffer.flush()
    click.echo(
        "cute: still searching later records, because producers may have set earlier timestamps. If"
        f" none did, `--to {cut}` returns the same records faster",
        err=True,
    )


def _newest_pages(client: AsyncClient, streams: str, count: int, **options: Any) -> Pages:
    """Return descending pages, in a size that suits a reader of the `count` newest records."""
    size = min(PAGE_RECORDS, count)
    return in_pieces(client.read_log_pages(streams, order="desc", page_records=size, **options))


async def _first_records(pages: Pages, count: int) -> tuple[list[Record], int]:
    """Return the first `count` records, and the last Raft index of the pages' range."""
    records: list[Record] = []
    end = 0
    async with aclosing(pages):
        while len(records) < count and (page := await anext(pages, None)):
            records += page.records
            end = max(end, page.until)
    return records[:count], end


async def check_patterns(client: AsyncClient, streams: str) -> None:
    """Like `warn_of_unmatched_patterns`, for a command that does not wait for new streams.

    Raises UnknownStream for `NAME@*` without that topic, and for a list of names of which none
    exists. A wildcard in a stream's name may match nothing, since idle streams can be deleted.
    """
    given = checked_patterns(streams).split(",")
    unmatched = await warn_of_unmatched_patterns(client, streams)
    missing = [each for each in unmatched if "*" not in topic_of(each)]
    for each in missing:
        is_required = each.endswith(EVERY_PARTITION) or missing == given
        # History can have the records of a deleted stream.
        if is_required and not (await client.read_log_page(each, limit=1)).records:
            await client.stream(
                each.removesuffix(EVERY_PARTITION)
            )  # raises, or says what the token lacks


async def warn_of_unmatched_patterns(client: AsyncClient, streams: str) -> list[str]:
    """Report on stderr each name or pattern that matches no stream, or the positions of files.

    Returns those that match no stream.
    """
    unmatched = []
    for each in checked_patterns(streams).split(","):
        if not (await client.read_log_page(each, until=0)).streams:
            click.echo(f"cute: no stream matches {each}", err=True)
            unmatched.append(each)
        elif each.endswith("*"):
            with suppress(CuteError, ValueError):
                if (await client.read_log_page(f"{each}.positions", until=0)).streams:
                    click.echo(f"cute: {each} includes the .positions of `cute ship`", err=True)
    return unmatched

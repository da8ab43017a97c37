"""Records of the one order, where a pattern stands in the place of a stream's name.

Numbers in `--from` and `--to` are Raft indexes here.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Any, Literal

import click

from ....client import AsyncClient, LogPage, Record
from ....client.order.calls import PAGE_RECORDS
from ....client.order.options import time_text
from ..positions import Position

Records = AsyncGenerator[tuple[None, list[Record]], None]
"""Records as `print_all` takes them; they name their streams themselves."""


def is_pattern(name: str) -> bool:
    return "*" in name or "," in name


async def read_order(
    client: AsyncClient,
    streams: str,
    start: Position,
    stop: Position | None = None,
    *,
    last: int | None = None,
    count_max: int | None = None,
    is_reverse: bool = False,
    **options: Any,
) -> Records:
    """Yield the records of `[start, stop)`, or the `last` of them; `options` as in `read_log`."""
    options |= _range(start, stop)
    if start.offset is not None and start.offset < 0:
        last = min(-start.offset, last or -start.offset)
    if last is not None:
        newest, _ = await _newest(client, streams, last, options)
        yield None, newest if is_reverse else newest[::-1]
        return
    size = max(1, min(PAGE_RECORDS, count_max or PAGE_RECORDS))
    order = "desc" if is_reverse else "asc"
    pages = client.read_log_pages(streams, order=order, page_records=size, **options)
    async with aclosing(pages):
        async for page in pages:
            _tell_of_none(streams, page)
            yield None, page.records


async def tail_order(
    client: AsyncClient,
    streams: str,
    start: Position,
    last: int | None,
    key: str | None,
    on_gap: Literal["skip", "raise"],
) -> Records:
    """Yield the records from `start` on, or the `last` ones, and then all that come."""
    options: dict[str, Any] = {"key": key} | _range(start, None)
    if last is not None or (start.offset or 0) < 0:
        newest, end = await _newest(client, streams, last or -(start.offset or 0), {"key": key})
        yield None, newest[::-1]
        options = {"key": key, "after": end}
    async with aclosing(client.tail_log_pages(streams, on_gap=on_gap, **options)) as pages:
        async for page in pages:
            for gap in page.gaps:
                lost = gap.stream or "deleted streams"
                click.echo(f"cute: records of {lost} up to index {gap.through} are gone", err=True)
            yield None, page.records


async def index_at(client: AsyncClient, streams: str, position: Position) -> int:
    """Return the Raft index behind which a group goes on at `position`; a number is that index."""
    if position.timestamp:
        page = await client.read_log_page(
            streams, timestamp=position.timestamp, limit=1, consistency="linearizable"
        )
        return page.after
    if (number := position.offset or 0) >= 0:
        return number
    newest, end = await _newest(client, streams, -number, {"consistency": "linearizable"})
    return (newest[-1].index or 1) - 1 if newest else end


def _range(start: Position, stop: Position | None) -> dict[str, Any]:
    options: dict[str, Any] = {
        "after": max(0, (start.offset or 0) - 1),
        "timestamp": start.timestamp,
    }
    if stop is not None and stop.offset is not None:
        if stop.offset < 0:
            raise click.UsageError("with a pattern, --to takes a Raft index or a time")
        options["until"] = max(0, stop.offset - 1)
    elif stop is not None and stop.timestamp is not None:
        options["until"] = time_text(stop.timestamp)
    return options


async def _newest(
    client: AsyncClient, streams: str, count: int, options: dict[str, Any]
) -> tuple[list[Record], int]:
    """Return the `count` newest records, the newest first, and the index that they are as of."""
    records: list[Record] = []
    end = 0
    size = min(count, PAGE_RECORDS)
    pages = client.read_log_pages(streams, order="desc", page_records=size, **options)
    async with aclosing(pages):
        while len(records) < count and (page := await anext(pages, None)):
            _tell_of_none(streams, page)
            records += page.records
            end = max(end, page.until)
    return records[:count], end


def _tell_of_none(streams: str, page: LogPage) -> None:
    if not page.streams:
        click.echo(f"cute: no stream matches {streams}", err=True)

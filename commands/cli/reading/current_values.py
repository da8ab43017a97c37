"""`--current`: only each key's newest record."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import ExitStack, aclosing
from typing import TYPE_CHECKING, Any

import click

from ....common.partitions import is_bare, topic_of
from ...reading.position import Position
from ..shared.connect import is_pattern
from .global_order import check_patterns

if TYPE_CHECKING:
    from ....client import AsyncClient, Record
    from ....client.tail.tail import OnGap
    from ...current.newest_records import NewestRecords
    from ...current.selection import Selection

current_option = click.option(
    "is_current",
    "--current",
    is_flag=True,
    help="Only the newest record of each key, without deleted keys.",
)


def check_current_options(
    start: Position, stop: Position | None, *, has_context: bool, append_time: bool
) -> None:
    """Raise UsageError for an option of `cute read` that does not apply to current records."""
    if has_context:
        raise click.UsageError("--current cannot be used with -A, -B or -C")
    if append_time:
        raise click.UsageError("--current cannot be used with --append-time")
    for option, position in ("--from", start), ("--to", stop):
        if position is not None and (position.offset or 0) < 0:
            raise click.UsageError(
                f"with --current, {option} takes a time or an offset from 0 on, got"
                f" {position.offset}; -n N gives the N keys that were written last"
            )


async def read_current(
    client: AsyncClient,
    stream: str,
    start: Position,
    stop: Position | None = None,
    *,
    has_history: bool,
    on_gap: OnGap,
    last: int | None = None,
    is_reverse: bool = False,
    **filters: Any,
) -> AsyncGenerator[list[Record]]:
    """Yield the current records that match, in the form that `print_all` takes."""
    from ....storage.errors import StorageError

    with_streams = await _check_stream(client, stream, has_history=has_history)
    selection = _selection(client, stream, start, stop or Position(), filters)
    await selection.check()
    try:
        with await _read_newest(client, stream, selection, on_gap, filters.get("key")) as newest:
            if count := newest.keyless_count:
                told = "1 record has" if count == 1 else f"{count} records have"
                click.echo(f"cute: {told} no key, and so no current value", err=True)
            for records in newest.batches(
                last=last, is_reverse=is_reverse, with_streams=with_streams
            ):
                yield records
                await asyncio.sleep(0)  # lets Ctrl-C end the command
    except StorageError as error:
        raise click.ClickException(str(error)) from error


async def _read_newest(
    client: AsyncClient, stream: str, selection: Selection, on_gap: OnGap, key: str | None
) -> NewestRecords:
    """Return the current records, and report the keys whose value is in doubt."""
    from ...current.doubts import Doubts
    from ...current.newest_records import NewestRecords
    from ...current.reading import CommitReader

    with ExitStack() as unless_returned:
        newest = unless_returned.enter_context(NewestRecords(selection.accepts))
        reader = CommitReader(client, stream, on_gap)
        async with aclosing(reader.batches(key)) as batches:
            async for records in batches:
                await selection.prepare(records)
                newest.add(records)
        doubts = Doubts(stream, reader.starts)
        if await doubts.look_up(client) and (count := newest.omit(doubts.concern)):
            if key is not None:  # the records of other keys may dispel the doubt
                return await _read_newest(client, stream, selection, on_gap, None)
            click.echo(f"cute: {doubts.summary(count)}", err=True)
        unless_returned.pop_all()
        return newest


async def _check_stream(client: AsyncClient, stream: str, *, has_history: bool) -> bool:
    """Return whether `stream` covers several partitions. Raises UnknownStream, UsageError."""
    if is_pattern(stream):
        if has_history:  # a deleted stream's keys would pass for those of its successor
            raise click.UsageError("--current with --history requires one stream, not a pattern")
        await check_patterns(client, stream)
        return True
    info = await client.stream(stream)
    if has_history:
        from ...history.replay.client import omit_earlier_topics

        await omit_earlier_topics(client, topic_of(stream))
    return bool(info.partitions) and is_bare(stream)


def _selection(
    client: AsyncClient, stream: str, start: Position, stop: Position, filters: dict[str, Any]
) -> Selection:
    from ...current.selection import UNBOUNDED, Selection

    def between(first: int | None, end: int | None) -> range:
        return range(first or UNBOUNDED.start, UNBOUNDED.stop if end is None else end)

    numbers = between(start.offset, stop.offset)
    return Selection(
        client,
        stream,
        filters,
        times=between(start.timestamp, stop.timestamp),
        offsets=UNBOUNDED if is_pattern(stream) else numbers,
        indexes=numbers if is_pattern(stream) else UNBOUNDED,
    )

"""`cute read` and `cute tail`: records to stdout."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import aclosing, contextmanager
from functools import partial
from math import inf
from typing import Any, Literal, NamedTuple, Protocol

import click
import msgspec
from click.core import ParameterSource

from ....client import AsyncClient, Page, Record
from ....client.aio.concurrency import for_each
from ....client.api.read_options import next_page_size, pages_of_size
from ....client.api.reads import PAGE_BYTES
from ....client.errors import BeyondHighWatermark, Gap, OffsetTrimmed, Refused
from ....client.internal import set_default_consistency, tail_partition
from ....client.partitions import first_partition
from ....client.protocol.wire import json_shape
from ....client.read_budget import PAGE_RECORDS_MAX, PageDecoder, ReadBudget
from ....client.tail.tail import OnGap
from ....common.moments import END_MS
from ....common.units import MiB
from ...platforms.console import on_interrupt
from ...reading.merge import merge_by_time
from ...reading.merge_budget import MergeBudget, largest_page
from ..shared.connect import (
    async_command,
    confirm_or_warn,
    connected_client,
    consistency_option,
    history_option,
    is_pattern,
    server_option,
    stream_argument,
    strict_option,
)
from ..shared.option_types import Position, PositionType, warn_per_partition
from ..shared.output import progress
from .added_partitions import Follower, follow_partitions
from .csv_output import CsvOptions, checked_csv_options, csv_options, printing_csv
from .current_values import check_current_options, current_option, read_current
from .filters import (
    Filters,
    build_filters,
    explain_no_match,
    filter_options,
    parse_terms,
    terms_argument,
    warn_of_scanned,
)
from .gaps import ReadPages, pages_skipping_gaps, skip_gaps_option
from .global_order import read_global_order, tail_global_order
from .line_format import as_lines
from .surrounding import ContextCounts, ContextReader, context_counts, surrounding_options

Format = Literal["value", "json", "line"]

TAIL_PAGES_MAX = 32
"""Pages that a filtered `tail` without `--from` searches for earlier records before it follows."""
TAIL_BYTES_MAX = 32 * MiB
"""Memory of the decoded records of all partitions in `tail`; see `ReadBudget`."""
_LOOKUPS_MAX = 8
"""Number of partitions whose ranges are looked up at once. Each may read a page for that."""
_LONG_SEARCH_BYTES = 128 * MiB
"""Bytes, counted in whole pages, that a read scans after the first record at or past `--to` before
a note on stderr explains why. Nodes skip those unless times are out of order.
"""


class RecordFormatter(Protocol):
    def __call__(self, records: Iterable[Record], stream: str | None = None) -> bytes:
        """Format records as output lines. `stream` names their partition if there are several."""


def _as_values(records: Iterable[Record], stream: str | None = None) -> bytes:
    return b"".join([(record.value or b"") + b"\n" for record in records])


def _as_json(records: Iterable[Record], stream: str | None = None) -> bytes:
    told = {} if stream is None else {"stream": stream}
    encode, add_spaces = msgspec.json.encode, msgspec.json.format  # the bytes of `json.dumps`
    lines = [add_spaces(encode(told | json_shape(record)), indent=0) for record in records]
    return b"\n".join([*lines, b""])


async def partitions_of(client: AsyncClient, stream: str) -> list[tuple[str, str | None]]:
    """Return a (stream name, output label) pair for each partition of `stream`.

    The label is the partition's name, or None if `stream` means only one partition.
    """
    names = (await client.stream(stream)).partitions
    if "@" in stream:
        return [(stream, None)]
    return [(name, name) for name in names] or [(stream, None)]


async def has_several_partitions(client: AsyncClient, stream: str) -> bool:
    """Return whether `stream` is a pattern or a whole topic."""
    return is_pattern(stream) or len(await partitions_of(client, stream)) > 1


FORMATS: dict[Format, RecordFormatter] = {
    "value": _as_values,
    "json": _as_json,
    "line": as_lines,
}

format_option = click.option(
    "form",
    "--format",
    type=click.Choice(["value", "json", "line"], case_sensitive=False),
    default="value",
    show_default=True,
    help="The value and a newline; one JSON object per line; or a log line for people.",
)
json_option = click.option("as_json", "--json", is_flag=True, help="The same as --format json.")
_key_option = click.option(
    "--key", help="Only records with this key; a negative offset counts only these."
)
_append_time_option = click.option(
    "--append-time",
    is_flag=True,
    help="Also the leader's time of each append. Implies --json, except with --format line.",
)


def _choose_format(stream: str, form: Format, *, as_json: bool, append_time: bool) -> Format:
    """Return the format that the options select. Raises UsageError."""
    if append_time and is_pattern(stream):
        raise click.UsageError("--append-time requires one stream, not a pattern")
    return "json" if as_json or (append_time and form == "value") else form


@click.command(
    epilog="Examples: cute read orders --from 2026-01-31T12:00:00Z --max 10        "
    "cute read logs level=ERROR service!=mail --from -1h --format line        "
    "cute read users country=PT --current --csv > users.csv"
)
@stream_argument
@terms_argument
@click.option(
    "start",
    "--from",
    "--since",
    type=PositionType(),
    help="Start at an offset (-10 for the last ten records) or a time (-10m, 09:00).",
)
@click.option("stop", "--to", "--until", type=PositionType(), help="End before an offset or time.")
@_key_option
@filter_options
@click.option("count_max", "--max", type=click.IntRange(min=0), help="At most this many records.")
@click.option("last", "-n", "--last", type=click.IntRange(min=1), help="Only the newest N records.")
@click.option(
    "is_reverse", "--reverse", "--desc", is_flag=True, help="Print the newest records first."
)
@current_option
@surrounding_options
@history_option
@strict_option
@skip_gaps_option
@consistency_option
@_append_time_option
@format_option
@json_option
@csv_options
@server_option
@async_command
async def read(
    stream: str,
    terms: tuple[str, ...],
    start: Position | None,
    stop: Position | None,
    key: str | None,
    level: str | None,
    is_text: bool,
    contains: str | None,
    excludes: tuple[str, ...] | None,
    ignore_case: bool,
    count_max: int | None,
    last: int | None,
    is_reverse: bool,
    is_current: bool,
    history: str | None,
    skip_gaps: bool,
    append_time: bool,
    form: Format,
    as_json: bool,
    as_csv: bool,
    fields: tuple[str, ...],
    is_raw: bool,
    server: str | None,
    **surrounding: Any,
) -> None:
    """Print the records of STREAM from oldest to newest, then exit.

    Terms such as level=ERROR,FATAL service!=mail 'ms>2000' filter by fields, as in `cute search`.

    With --reverse, from newest to oldest. Records of several partitions are merged by timestamp;
    offsets apply to each partition. A time in --from or --to selects records by timestamp,
    regardless of the order in which they were appended.

    A pattern such as 'orders-*' or orders,stock reads several streams in commit order. Numbers in
    --from and --to are then Raft indexes.

    With --current, filters, --from and --to select among the current records, so they never show
    a value that has been replaced. The records come in commit order.
    """
    start = start or Position()
    if last is not None and is_reverse:
        count_max, last = last if count_max is None else min(last, count_max), None
    groups = parse_terms(terms, is_text=is_text)
    filters = build_filters(groups, level, contains, excludes, ignore_case=ignore_case, key=key)
    csv = checked_csv_options(as_csv, fields, is_raw=is_raw, has_format=as_json or form != "value")
    form = _choose_format(stream, form, as_json=as_json, append_time=append_time)
    output = Output(form, count_max, context_counts(**surrounding), is_reverse, csv)
    if is_current:
        check_current_options(
            start, stop, has_context=output.around is not None, append_time=append_time
        )
    async with connected_client(server, history) as client:
        warn_of_scanned(groups)
        if is_current or is_pattern(stream):
            read_commits = (
                partial(read_current, has_history=history is not None)
                if is_current
                else partial(read_global_order, count_max=count_max)
            )
            some = read_commits(
                client,
                stream,
                start,
                stop,
                last=last,
                is_reverse=is_reverse,
                on_gap="skip" if skip_gaps else "raise",
                **filters,
            )
            if not await output.print(client, stream, some):
                await explain_no_match(client, stream, groups, filters)
            return
        end = stop or Position()
        names = await partitions_of(client, stream)
        warn_per_partition(len(names), start, stop)

        async def range_of(name: str) -> Range:
            part = await _resolve_range(client, name, start, end, filters)
            if len(names) > 1 and (is_reverse or last is not None):
                # A merge may read a range again, when its end has moved.
                first = await _absolute_offset(client, name, part.start)
                return part._replace(start=first)
            return part

        ranges = await _look_up_ranges(names, range_of)
        read: ReadPages = partial(client.read_pages, append_time=append_time, **filters)
        is_to_the_end = {end.timestamp, count_max, last} == {None} and not (is_reverse or filters)
        read = _in_time_range(client, read, start, end, is_bulk=is_to_the_end and history is None)
        read = partial(pages_skipping_gaps, read) if skip_gaps else read
        if last is not None:
            newest = await _newest_ranges(read, ranges, start.timestamp, last)
            found = _find_records(read, newest, None, count_max)
        else:
            found = _find_records(read, ranges, start.timestamp, count_max, is_reverse=is_reverse)
        try:
            has_printed = await output.print(client, stream, found)
        except Gap as gap:
            if len(names) > 1 and "trimmed_until" in gap.facts:
                # This raises the error of the partition that is trimmed up to the latest time.
                await client.read(stream, timestamp=start.timestamp, limit=1)
            raise
        if not has_printed:
            await explain_no_match(client, stream, groups, filters)


class Range(NamedTuple):
    stream: str
    start: int | None
    stop: int | None


Ranges = Mapping[str | None, Range]
"""Ranges to read by the partition's label, which is None for a stream without partitions."""
Found = AsyncGenerator[tuple[str | None, list[Record]]]


async def _look_up_ranges(
    names: list[tuple[str, str | None]], range_of: Callable[[str], Awaitable[Range]]
) -> dict[str | None, Range]:
    """Return the range of each partition by its label; `names` is from `partitions_of`."""
    found: dict[str, Range] = {}

    async def look_up(name: str) -> None:
        found[name] = await range_of(name)

    await for_each([name for name, _ in names], look_up, _LOOKUPS_MAX)
    return {label: found[name] for name, label in names}


def _in_time_range(
    client: AsyncClient, read: ReadPages, start: Position, end: Position, *, is_bulk: bool
) -> ReadPages:
    """Limit `read` to the times in `start` and `end`. `is_bulk` says that it wants all the rest."""
    if start.timestamp is not None and is_bulk:
        return partial(_read_pages_since, read, start.timestamp)
    read = partial(read, from_time=start.timestamp, to_time=end.timestamp)
    if end.timestamp is not None:
        read = partial(_warn_of_long_search, client, read, end.timestamp)
    return read


async def _read_pages_since(
    read: ReadPages, since: int, stream: str, start: int | None, stop: int | None, **options: Any
) -> AsyncGenerator[Page]:
    """Filter by time here while most records match, since stored batches are much faster.

    Otherwise the node takes over, and skips the older records.
    """
    async with aclosing(read(stream, start, stop, **options)) as pages:
        async for page in pages:
            stop = page.high_watermark if stop is None else min(stop, page.high_watermark)
            count = len(page.records)
            page.records[:] = [each for each in page.records if (each.timestamp or 0) >= since]
            has_few = 2 * len(page.records) < count
            yield page
            if has_few:
                break
        else:
            return
    options |= {"timestamp": None, "from_time": since}
    async with aclosing(read(stream, page.next_offset, stop, **options)) as pages:
        async for later in pages:
            if later.stream_id != page.stream_id:
                raise click.ClickException(f"stream {stream} was deleted and created again")
            yield later


async def _warn_of_long_search(
    client: AsyncClient, read: ReadPages, until: int, stream: str, *args: Any, **options: Any
) -> AsyncGenerator[Page]:
    """Yield the pages of `read`, with a note on stderr if many lie beyond the time `until`."""
    later, size = await client.offset_at(stream, until), 0
    async with aclosing(read(stream, *args, **options)) as pages:
        async for page in pages:
            asked = next_page_size.get()
            page_bytes = PAGE_BYTES if asked is None else asked.bytes
            yield page
            before, size = size, size + (page_bytes if page.next_offset > later else 0)
            if before < _LONG_SEARCH_BYTES <= size:
                click.echo(
                    f"{stream} is searched to its end, since producers can set timestamps in any"
                    f" order. If yours ascend, `--to {later}` is faster",
                    err=True,
                )


def _find_records(
    read: ReadPages,
    ranges: Ranges,
    timestamp: int | None,
    count_max: int | None,
    *,
    is_reverse: bool = False,
) -> Found:
    size = min(PAGE_RECORDS_MAX, count_max or PAGE_RECORDS_MAX)
    order = "desc" if is_reverse else "asc"
    read_partition = read if None in ranges else MergeBudget(read, count_max).pages
    partitions = {
        label: read_partition(*each, timestamp=timestamp, page_records=size, order=order)
        for label, each in ranges.items()
    }
    return merge_by_time(partitions, is_reverse=is_reverse)


async def _newest_ranges(
    read: ReadPages, ranges: Ranges, timestamp: int | None, count: int
) -> Ranges:
    """Return, per partition, the offset range that holds its part of the `count` newest records."""
    newest: dict[str | None, Range] = {}
    async with aclosing(_find_records(read, ranges, timestamp, count, is_reverse=True)) as found:
        while count > 0 and (part := await anext(found, None)):
            label, records = part[0], part[1][:count]
            if not records:
                continue  # a page may have none that match
            first, last = records[-1].offset or 0, records[0].offset or 0
            _, _, stop = newest.get(label, (None, None, last + 1))
            newest[label] = Range(ranges[label].stream, first, stop)
            count -= len(records)
    return newest


class Output(NamedTuple):
    """The way in which a command prints the records that it finds."""

    form: Format
    count_max: int | None
    around: ContextCounts | None
    is_reverse: bool
    csv: CsvOptions | None = None
    """If given, it replaces `form`."""

    async def print(self, client: AsyncClient, stream: str, found: Found) -> int:
        """Print the records, with those around them if wanted; return the number of matches."""
        if self.csv is None:
            return await self._print(FORMATS[self.form], client, stream, found)
        has_streams = await has_several_partitions(client, stream)
        async with printing_csv(self.csv, has_streams=has_streams) as add_rows:
            return await self._print(add_rows, client, stream, found)

    async def _print(
        self, render: RecordFormatter, client: AsyncClient, stream: str, found: Found
    ) -> int:
        if self.around is None:
            return await print_all(render, found, self.count_max)
        surroundings, count = ContextReader(client, stream, self.around), 0
        groups = surroundings.groups(found, self.count_max, is_reverse=self.is_reverse)
        async with aclosing(groups):
            async for label, records, is_apart in groups:
                count += 1
                if is_apart and self.form != "json" and self.csv is None:  # those have only records
                    sys.stdout.buffer.write(b"--\n")
                sys.stdout.buffer.write(render(records, label))
                sys.stdout.buffer.flush()
        return count


async def print_all(
    render: RecordFormatter, found: Found, left: int | None = None, *, title: str = "read"
) -> int:
    """Print the records, `left` of them at most, and return how many there were."""
    count, is_read = 0, sys.stdout.isatty()
    with progress(title, is_wanted=not is_read) as count_more:
        async with aclosing(found):
            while left != 0 and (part := await anext(found, None)):
                label, records = part
                records = records if left is None else records[:left]
                left = None if left is None else left - len(records)
                count += len(records)
                text = render(records, label)
                sys.stdout.buffer.write(text)
                if is_read or not records:  # a long search may follow what was found so far
                    sys.stdout.buffer.flush()
                count_more(len(records), len(text))
    sys.stdout.buffer.flush()
    return count


@click.command(epilog="Examples: cute tail orders -n 1        cute tail logs --level warning")
@stream_argument
@terms_argument
@click.option(
    "start",
    "--from",
    "--since",
    type=PositionType(),
    default="-10",
    show_default=True,
    help="First record: -10 for the last ten, or a time: -10m, 09:00.",
)
@click.option(
    "last",
    "-n",
    type=click.IntRange(min=1),
    help="Print the last N records; exit unless -f is given.",
)
@click.option("follows", "-f", "--follow", is_flag=True, help="Keep following after -n.")
@_key_option
@filter_options
@history_option
@strict_option
@skip_gaps_option
@_append_time_option
@format_option
@json_option
@server_option
@async_command
async def tail(
    stream: str,
    terms: tuple[str, ...],
    start: Position,
    last: int | None,
    follows: bool,
    key: str | None,
    level: str | None,
    is_text: bool,
    contains: str | None,
    excludes: tuple[str, ...] | None,
    ignore_case: bool,
    history: str | None,
    skip_gaps: bool,
    append_time: bool,
    form: Format,
    as_json: bool,
    server: str | None,
) -> None:
    """Print the records of STREAM as they arrive, until interrupted.

    It follows all partitions, including those that are added meanwhile.

    Terms such as level=ERROR service!=mail 'ms>2000' filter by fields, as in `cute search`.

    A pattern such as 'orders-*' follows several streams in commit order, including streams created
    later. A number in --from is then a Raft index.
    """
    render = FORMATS[_choose_format(stream, form, as_json=as_json, append_time=append_time)]
    groups = parse_terms(terms, is_text=is_text)
    filters = build_filters(groups, level, contains, excludes, ignore_case=ignore_case, key=key)
    on_gap: OnGap = "skip" if skip_gaps else "raise"
    since = None if last is not None else start.timestamp
    is_once = last is not None and not follows
    source = click.get_current_context().get_parameter_source("start")
    pages_max = TAIL_PAGES_MAX if source is ParameterSource.DEFAULT else inf

    budget = ReadBudget(TAIL_BYTES_MAX)
    has_grown = False

    async def follow(
        client: AsyncClient, label: str | None, part: Range, since: int | None
    ) -> None:
        part = part._replace(stream=first_partition(part.stream))  # it may get more partitions
        decoder = None if label is None else budget.add_partition()
        pages = _tail_pages(
            client, part, since, filters, on_gap, append_time=append_time, decoder=decoder
        )
        with _naming_partition(label):
            async with aclosing(pages):
                async for page in pages:
                    sys.stdout.buffer.write(
                        render(page.records, part.stream if has_grown else label)
                    )
                    sys.stdout.buffer.flush()
                    page.records.clear()  # the generators refer to it until they have the next

    def follow_added(client: AsyncClient, name: str) -> Follower:
        nonlocal has_grown
        has_grown = True
        return follow(client, name, Range(name, 0, None), None)

    task = asyncio.current_task()
    assert task is not None
    # An interrupt is the normal way to stop, so it is not a failure.
    on_interrupt(asyncio.get_running_loop(), task.cancel)
    try:
        async with connected_client(server, history) as client:
            if is_once:  # no later page would bring a record that the node lacks
                await confirm_or_warn(client)
            else:
                set_default_consistency(client, "local")
            warn_of_scanned(groups)
            if is_pattern(stream):
                found = tail_global_order(client, stream, start, last, filters, on_gap)
                await _print_arrivals(render, found, is_once=is_once)
                return
            names = await partitions_of(client, stream)
            first = start if last is None else Position(timestamp=END_MS)
            warn_per_partition(len(names), first)
            ranges = await _look_up_ranges(
                names, lambda name: _range_from(client, name, first, filters, pages_max)
            )
            if last is not None:
                whole = {label: Range(name, None, None) for name, label in names}
                read = partial(client.read_pages, append_time=append_time, **filters)
                newest = await _newest_ranges(read, whole, None, last)
                if is_once:
                    if not await print_all(render, _find_records(read, newest, None, None)):
                        await explain_no_match(client, stream, groups, filters)
                    return
                ranges |= newest
            try:
                await follow_partitions(
                    client,
                    stream,
                    [follow(client, *each, since) for each in ranges.items()],
                    partial(follow_added, client),
                )
            except BeyondHighWatermark as refusal:
                if len(names) == 1:
                    raise
                example = f"cute tail {names[1][0]} --from {start.offset}"
                raise click.ClickException(
                    f"{refusal}, and an offset belongs to one partition: {example}"
                ) from refusal
    except asyncio.CancelledError:
        return


async def _print_arrivals(render: RecordFormatter, found: Found, *, is_once: bool) -> None:
    async for _, records in found:
        sys.stdout.buffer.write(render(records))
        sys.stdout.buffer.flush()
        if is_once:
            break


@contextmanager
def _naming_partition(partition: str | None) -> Iterator[None]:
    """Add a topic's partition to the error for a gap, whose offsets mean nothing without it."""
    try:
        yield
    except OffsetTrimmed as error:
        if partition is None:
            raise
        raise OffsetTrimmed(f"partition {partition}: {error.detail}", facts=error.facts) from error


async def _tail_pages(
    client: AsyncClient,
    part: Range,
    since: int | None,
    filters: Filters,
    on_gap: OnGap,
    *,
    append_time: bool = False,
    decoder: PageDecoder | None = None,
) -> AsyncGenerator[Page]:
    """Yield the pages from the start of `part` on; `since` leaves out its older records.

    What arrives after `part` is yielded whatever its time. `decoder` is given for one of several
    partitions.
    """
    start, stop, stream_id = part.start, part.stop or 0, None
    if since is not None:
        # A read lets the node skip by time. The tail retries or reports whatever ends it early.
        try:
            pages = client.read_pages(
                part.stream,
                None,
                part.stop,
                from_time=since,
                append_time=append_time,
                **filters,
            )
            async with aclosing(pages):
                while (page := await _next_page_in_turn(pages, decoder)) is not None:
                    if stream_id is None and start is not None and start < page.log_start_offset:
                        break  # trimmed since `part` was resolved
                    start, stream_id = min(page.next_offset, stop), page.stream_id
                    yield page
        except Refused as refusal:
            if isinstance(refusal, Gap) and on_gap == "raise":
                raise
    follow = client.tail_pages if decoder is None else partial(tail_partition, client, decoder)
    pages = follow(
        part.stream, start, on_gap=on_gap, stream_id=stream_id, append_time=append_time, **filters
    )
    async with aclosing(pages):
        async for page in pages:
            if since is not None:
                page.records[:] = [
                    each
                    for each in page.records
                    if (each.offset or 0) >= stop or (each.timestamp or 0) >= since
                ]
            yield page


async def _next_page_in_turn(
    pages: AsyncGenerator[Page], decoder: PageDecoder | None
) -> Page | None:
    """Return the next page of a read; one of several partitions waits for its turn."""
    if decoder is None or decoder.budget is None:
        return await anext(pages, None)
    async with decoder.turn():
        with pages_of_size(largest_page(decoder.budget.busy_partitions)):
            return await anext(pages, None)


async def _range_from(
    client: AsyncClient, stream: str, start: Position, filters: Filters, pages_max: float
) -> Range:
    """Return the offset range that begins at `start`. If `start` is a time, the range ends at the
    current high watermark; otherwise it is unbounded.
    """
    if start.timestamp is None:
        first = await _resolve_offset(client, stream, start.offset, filters, pages_max=pages_max)
        return Range(stream, first, None)
    end = (await client.stream(stream)).high_watermark
    return Range(stream, await client.offset_at(stream, start.timestamp), end)


async def _resolve_range(
    client: AsyncClient,
    stream: str,
    start: Position,
    stop: Position,
    filters: Filters,
) -> Range:
    """Return the offset range to read. A bound that is given as a time is left as None."""
    first = await _resolve_offset(client, stream, start.offset, filters)
    end = await _resolve_offset(client, stream, stop.offset, filters)
    return Range(stream, first, await _absolute_offset(client, stream, end))


async def _absolute_offset(client: AsyncClient, stream: str, offset: int | None) -> int | None:
    """Return `offset`; a negative one is counted from the current end of the stream."""
    if offset is None or offset >= 0:
        return offset
    page = await client.read_page(stream, offset, limit=1)
    return page.records[0].offset if page.records else page.high_watermark


async def _resolve_offset(
    client: AsyncClient,
    stream: str,
    offset: int | None,
    filters: Filters,
    pages_max: float = inf,
) -> int | None:
    """Return `offset`; with filters, a negative one is resolved by counting matching records."""
    if not filters or offset is None or offset >= 0:
        return offset
    left, oldest = -offset, None
    pages = client.read_pages(stream, order="desc", page_records=min(left, 10_000), **filters)
    async with aclosing(pages):
        async for page in pages:
            if records := page.records[:left]:
                left, oldest = left - len(records), records[-1].offset
            elif oldest is None:
                oldest = page.high_watermark
            if not left:
                break
            if (pages_max := pages_max - 1) <= 0 and page.next_offset > page.log_start_offset:
                sought = (
                    "key" if "key" in filters else "text" if "contains" in filters else "filter"
                )
                click.echo(
                    f"{stream} was searched for the {sought} back to offset {page.next_offset};"
                    f" `--from {offset}` searches all of it",
                    err=True,
                )
                break
    return oldest

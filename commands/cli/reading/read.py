"""`cute read` and `cute tail`: records to stdout."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import aclosing, asynccontextmanager
from functools import partial
from math import inf
from typing import Any, Literal, NamedTuple, TypeAlias

import click
import msgspec
from click.core import ParameterSource

from ....client.async_client import AsyncClient
from ....client.internal import set_default_consistency
from ....client.protocol.wire import json_shape
from ....client.record import Record
from ....client.tail.tail import OnGap
from ...platforms.console import on_interrupt
from ...reading.follow import FollowPlan
from ...reading.pages import Found, StreamReplaced
from ...reading.plan import ReadPlan, is_topic
from ...reading.position import Position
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
from ..shared.option_types import PositionType
from ..shared.output import progress
from .csv_output import CsvOptions, checked_csv_options, csv_options, printing_csv
from .current_values import check_current_options, current_option, read_current
from .filters import (
    build_filters,
    explain_no_match,
    filter_options,
    parse_terms,
    terms_argument,
    warn_of_scanned,
)
from .gaps import page_reader, skip_gaps_option
from .global_order import read_global_order, tail_global_order
from .line_format import as_lines
from .surrounding import ContextCounts, ContextReader, context_counts, surrounding_options

Format = Literal["value", "json", "line"]

TAIL_PAGES_MAX = 32
"""Pages that a filtered `tail` without `--from` searches for earlier records before it follows."""

RecordFormatter: TypeAlias = Callable[[Iterable[Record]], bytes]
"""A function that formats records as output lines."""


def _as_values(records: Iterable[Record]) -> bytes:
    return b"".join([(record.value or b"") + b"\n" for record in records])


def _as_json(records: Iterable[Record]) -> bytes:
    encode, add_spaces = msgspec.json.encode, msgspec.json.format  # the bytes of `json.dumps`
    lines = [add_spaces(encode(json_shape(record)), indent=0) for record in records]
    return b"\n".join([*lines, b""])


async def has_several_partitions(client: AsyncClient, stream: str) -> bool:
    """Return whether `stream` is a pattern or a whole topic."""
    return is_pattern(stream) or await is_topic(client, stream)


FORMATS: dict[Format, RecordFormatter] = {
    "value": _as_values,
    "json": _as_json,
    "line": as_lines,
}


def _formatter(form: Format, stream: str) -> RecordFormatter:
    """Return the formatter for `stream`. Only in JSON does a topic name its partitions."""
    if form == "line":
        return partial(as_lines, shows_streams=is_pattern(stream))
    return FORMATS[form]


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

    With --reverse, from newest to oldest. A time in --from or --to selects records by timestamp,
    regardless of the order in which they were appended.

    A topic is read in commit order. There, 0 is its beginning and -10 its last ten records; a
    positive offset needs a partition, such as orders@0.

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
    async with connected_client(server, history) as client, _failing_if_replaced():
        is_whole = not is_pattern(stream) and await is_topic(client, stream, start, stop)
        warn_of_scanned(groups)
        if is_current or is_pattern(stream):
            read_commits = (
                partial(read_current, has_history=history is not None)
                if is_current
                else partial(read_global_order, count_max=count_max)
            )
            found = read_commits(
                client,
                stream,
                start,
                stop,
                last=last,
                is_reverse=is_reverse,
                on_gap="skip" if skip_gaps else "raise",
                **filters,
            )
        else:
            plan = ReadPlan(
                read=page_reader(client, is_topic=is_whole, skips_gaps=skip_gaps),
                is_topic=is_whole,
                filters=filters,
                on_note=print_read_note,
                start=start,
                stop=stop or Position(),
                count_max=count_max,
                last=last,
                is_reverse=is_reverse,
                append_time=append_time,
                has_history=history is not None,
            )
            found = await plan.records(client, stream)
        if not await output.print(client, stream, found):
            await explain_no_match(client, stream, groups, filters)


def print_read_note(text: str) -> None:
    click.echo(text, err=True)


@asynccontextmanager
async def _failing_if_replaced() -> AsyncIterator[None]:
    try:
        yield
    except StreamReplaced as error:
        raise click.ClickException(str(error)) from error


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
            render = _formatter(self.form, stream)
            return await self._print(render, client, stream, found)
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
            async for records, is_apart in groups:
                count += 1
                if is_apart and self.form != "json" and self.csv is None:  # those have only records
                    sys.stdout.buffer.write(b"--\n")
                sys.stdout.buffer.write(render(records))
                sys.stdout.buffer.flush()
        return count


async def print_all(
    render: RecordFormatter, found: Found, left: int | None = None, *, title: str = "read"
) -> int:
    """Print the records, `left` of them at most, and return how many there were."""
    count, is_read = 0, sys.stdout.isatty()
    with progress(title, is_wanted=not is_read) as count_more:
        async with aclosing(found):
            while left != 0 and (records := await anext(found, None)) is not None:
                records = records if left is None else records[:left]
                left = None if left is None else left - len(records)
                count += len(records)
                text = render(records)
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

    A topic's records come in commit order, also from partitions that are added meanwhile. There, 0
    is its beginning and -10 its last ten records; a positive offset needs a partition.

    Terms such as level=ERROR service!=mail 'ms>2000' filter by fields, as in `cute search`.

    A pattern such as 'orders-*' follows several streams in commit order, including streams created
    later. A number in --from is then a Raft index.
    """
    form = _choose_format(stream, form, as_json=as_json, append_time=append_time)
    render = _formatter(form, stream)
    groups = parse_terms(terms, is_text=is_text)
    filters = build_filters(groups, level, contains, excludes, ignore_case=ignore_case, key=key)
    on_gap: OnGap = "skip" if skip_gaps else "raise"
    is_once = last is not None and not follows
    source = click.get_current_context().get_parameter_source("start")
    pages_max = TAIL_PAGES_MAX if source is ParameterSource.DEFAULT else inf

    task = asyncio.current_task()
    assert task is not None
    # An interrupt is the normal way to stop, so it is not a failure.
    on_interrupt(asyncio.get_running_loop(), task.cancel)
    try:
        async with connected_client(server, history) as client, _failing_if_replaced():
            if is_once:  # no later page would bring a record that the node lacks
                await confirm_or_warn(client)
            else:
                set_default_consistency(client, "local")
            warn_of_scanned(groups)
            if is_pattern(stream):
                found = tail_global_order(client, stream, start, last, filters, on_gap)
                await _print_arrivals(render, found, is_once=is_once)
                return
            is_whole = await is_topic(client, stream, start if last is None else None)
            read = page_reader(client, is_topic=is_whole, skips_gaps=False)
            if is_once:
                plan = ReadPlan(
                    read, is_whole, filters, print_read_note, last=last, append_time=append_time
                )
                if not await print_all(render, await plan.records(client, stream)):
                    await explain_no_match(client, stream, groups, filters)
                return
            following = FollowPlan(
                read, is_whole, filters, print_read_note, on_gap, append_time, pages_max
            )
            await _print_arrivals(render, following.records(client, stream, start, last))
    except asyncio.CancelledError:
        return


async def _print_arrivals(render: RecordFormatter, found: Found, *, is_once: bool = False) -> None:
    async with aclosing(found):
        async for records in found:
            sys.stdout.buffer.write(render(records))
            sys.stdout.buffer.flush()
            records.clear()  # the generators refer to them until they have the next ones
            if is_once:
                break

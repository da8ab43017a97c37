"""`cute export`: a stream's records as lines of JSON for `cute import`, or as CSV."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import aclosing

import click
import msgspec

from cute_logger.client.async_client import AsyncClient
from cute_logger.client.record import Record
from cute_logger.client.tail.tail import OnGap
from cute_logger.common.partitions import stored_name

from ...reading.pages import Found
from ...reading.position import Position
from ..reading.csv_output import checked_csv_options, csv_options, printing_csv
from ..reading.current_values import current_option, read_current
from ..reading.gaps import page_reader, skip_gaps_option
from ..reading.global_order import read_global_order
from ..reading.read import FORMATS, has_several_partitions, print_all
from ..shared.connect import (
    async_command,
    connected_client,
    consistency_option,
    history_option,
    is_pattern,
    server_option,
    strict_option,
)
from ..shared.output import report_file


@click.command(
    "export",
    epilog="Examples: cute export orders > orders.jsonl        "
    "cute export orders | cute import copy --create        "
    "cute export users --current --csv --fields name,country > users.csv",
)
@click.argument("stream")
@current_option
@csv_options
@consistency_option
@history_option
@strict_option
@skip_gaps_option
@server_option
@async_command
async def export(
    stream: str,
    is_current: bool,
    as_csv: bool,
    fields: tuple[str, ...],
    is_raw: bool,
    history: str | None,
    skip_gaps: bool,
    server: str | None,
) -> None:
    """Print all records of STREAM as JSON Lines, the input format of `cute import`, or as CSV.

    Each line has the offset, key, value, headers and timestamp. A topic, or a pattern such as
    'orders-*', is printed in commit order, and each line also names its partition and Raft index.
    There, the first partition has the topic's own name.

    `cute read --json` and `cute read --csv` print the same formats for a range or a filter.
    """
    csv = checked_csv_options(as_csv, fields, is_raw=is_raw)
    on_gap: OnGap = "skip" if skip_gaps else "raise"
    has_history = history is not None
    async with connected_client(server, history) as client:
        has_streams = await has_several_partitions(client, stream)
        found: Found
        if is_current:
            found = read_current(client, stream, Position(), has_history=has_history, on_gap=on_gap)
        elif has_streams:
            if has_history and not is_pattern(stream):
                from ...history.replay.client import omit_earlier_topics

                await omit_earlier_topics(client, stream)
            found = read_global_order(client, stream, Position(), on_gap=on_gap)
        else:
            found = _read_partition(client, stream, skip_gaps=skip_gaps)
        if csv is None:
            render = _as_exported if has_streams else FORMATS["json"]
            count = await print_all(render, found, title="exported")
        else:
            async with printing_csv(csv, has_streams=has_streams) as add_rows:
                count = await print_all(add_rows, found, title="exported")
    report_file(count)


async def _read_partition(client: AsyncClient, stream: str, *, skip_gaps: bool) -> Found:
    read = page_reader(client, is_topic=False, skips_gaps=skip_gaps)
    async with aclosing(read(stream)) as pages:
        async for page in pages:
            yield page.records


def _as_exported(records: Iterable[Record]) -> bytes:
    """Format records of the global order with the stored names, as in every earlier export."""
    return FORMATS["json"](map(_with_stored_name, records))


def _with_stored_name(record: Record) -> Record:
    name = record.stream and stored_name(record.stream)
    return record if name == record.stream else msgspec.structs.replace(record, stream=name)

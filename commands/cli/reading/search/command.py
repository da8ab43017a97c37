"""`cute search` and `cute get`: records by value or by query, and the newest one of a key."""

from __future__ import annotations

import sys
from typing import Any

import click

from ....reading.position import Position
from ...shared.changes import advised_command, advising_partition
from ...shared.connect import (
    async_command,
    connected_client,
    consistency_option,
    server_option,
    stream_argument,
    strict_option,
)
from ...shared.key_options import all_partitions_option
from ...shared.option_types import PositionType
from ..filters import (
    build_filters,
    filter_options,
    terms_argument,
    warn_of_syntax,
)
from ..read import (
    FORMATS,
    Format,
    Output,
    format_option,
    json_option,
)
from ..surrounding import context_counts, surrounding_options
from .plan import FieldQuery, SearchOptions, plan_search
from .runner import SearchRunner


@click.command(
    epilog="Examples: cute search orders by-user --eq alice --desc --max 10        "
    "cute search logs level=ERROR,CRITICAL service=mail --from -10m"
)
@stream_argument
@click.argument("index", metavar="[INDEX|NAME=VALUE]", required=False)
@terms_argument
@click.option("--eq", help="Records with this value, in commit order.")
@click.option("--ge", help="Records with this value or a larger one, in value order.")
@click.option("--lt", help="Records with a smaller value, in value order.")
@click.option("--prefix", help="Records with this text prefix, in value order.")
@click.option(
    "start",
    "--from",
    "--since",
    type=PositionType(),
    metavar="TIME",
    help="Only records at or after a time: -10m, 09:00.",
)
@click.option(
    "stop",
    "--to",
    "--until",
    type=PositionType(),
    metavar="TIME",
    help="Only records older than a time.",
)
@click.option(
    "--after", metavar="OFFSET", type=click.IntRange(min=-1), help="Only after this offset."
)
@filter_options
@all_partitions_option
@click.option(
    "is_descending", "--desc", "--reverse", is_flag=True, help="Newest first, or largest first."
)
@click.option("count_max", "--max", type=click.IntRange(min=0), help="At most this many records.")
@surrounding_options
@strict_option
@consistency_option
@format_option
@json_option
@server_option
@async_command
async def search(
    stream: str,
    index: str | None,
    terms: tuple[str, ...],
    eq: str | None,
    ge: str | None,
    lt: str | None,
    prefix: str | None,
    start: Position | None,
    stop: Position | None,
    after: int | None,
    level: str | None,
    is_text: bool,
    contains: str | None,
    excludes: tuple[str, ...] | None,
    ignore_case: bool,
    is_descending: bool,
    count_max: int | None,
    form: Format,
    as_json: bool,
    server: str | None,
    **surrounding: Any,
) -> None:
    """Print the records of STREAM that match a search of INDEX, or a query.

    A query is a group of NAME=VALUE terms that must all match; `or` starts another group.
    NAME=A,B matches either value; NAME='"A,B"' matches the text including its comma. NAME!=A
    matches all other records, also those without the field. 'NAME>5' compares numbers, as do >=, <
    and <=; without the quotes, a shell takes it for a redirection.

    NAME is an index of the stream, else a member of the records' JSON values, which is scanned
    for. /request/status names a nested member, and header:type a header. A query that scans
    also takes a pattern such as 'logs-*' as STREAM; for one of indexes alone, use `cute read`.

    In a JSON value, the term 5 matches both the number and the text, as do true, false and null.
    For the text alone, write '"5"', or 5 with --text. With --text, quotes and commas are part of
    the text.

    On a topic, --after requires the name of a partition, such as orders@0.
    """
    output = Output(
        "json" if as_json else form, count_max, context_counts(**surrounding), is_descending
    )
    options = SearchOptions(
        words=() if index is None else (index, *terms),
        eq=eq,
        ge=ge,
        lt=lt,
        prefix=prefix,
        start=start,
        stop=stop,
        after=after,
        filters=build_filters(None, level, contains, excludes, ignore_case=ignore_case),
        is_text=is_text,
    )
    plan = plan_search(options)
    if isinstance(plan, FieldQuery):
        warn_of_syntax(plan.groups)
    async with connected_client(server) as client:
        with advising_partition(_after_advice):
            await SearchRunner(client, stream, options, output).run(plan)


def _after_advice(partition: str) -> str:
    return f"--from TIME covers all partitions; with --after, use `cute search {partition}`"


@click.command(epilog="Example: cute get users alice --as-of 1000")
@stream_argument
@click.argument("key")
@click.option(
    "--as-of",
    metavar="OFFSET",
    type=click.IntRange(min=0),
    help="The newest record at or below this offset.",
)
@consistency_option
@format_option
@json_option
@server_option
@async_command
async def get(
    stream: str,
    key: str,
    as_of: int | None,
    form: Format,
    as_json: bool,
    server: str | None,
) -> None:
    """Print the newest record of KEY in STREAM. Fails if there is none or it is a tombstone.

    On a topic, the newest is the last commit in any partition. --as-of requires the name of a
    partition, such as users@0.
    """

    def advice(partition: str) -> str:
        command = advised_command("get", [partition, key], ["--as-of", str(as_of)])
        return f"for the first partition: {command}"

    async with connected_client(server) as client:
        with advising_partition(advice):
            record = await client.get(stream, key, as_of=as_of)
    sys.stdout.buffer.write(FORMATS["json" if as_json else form]([record]))
    sys.stdout.buffer.flush()

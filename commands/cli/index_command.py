"""`cute index`: secondary indexes of a stream."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict
from typing import TYPE_CHECKING

import click

from ...client.api.indexes import IndexCalls
from ...client.api.streams import StreamCalls
from ...client.errors import UnknownIndex
from ...client.internal import require_latest_state
from ...client.partitions import silence_partition_warning
from .changes import advice_on_partitions
from .connect import async_command, json_option, responding_client, server_option, stream_argument
from .output import print_json, print_result, print_table

if TYPE_CHECKING:
    from ...client import IndexInfo


_all_partitions_option = click.option(
    "--all-partitions", is_flag=True, help="On all partitions of a topic, not only the first."
)


@click.group(epilog="Example: cute index create orders by-user value:/user")
def index() -> None:
    """Create, list and remove secondary indexes of a stream."""


@index.command(epilog="Example: cute index create orders by-user value:/user")
@stream_argument
@click.argument("name")
@click.argument("on", metavar="key|header:NAME|value:/POINTER")
@click.option(
    "--kind",
    type=click.Choice(["btree", "bloom"], case_sensitive=False),
    default="btree",
    show_default=True,
    help="btree: equality, ranges, prefixes; bloom: equality, small, skips segments.",
)
@click.option(
    "--replace", is_flag=True, help="Replace an index of this name if its definition differs."
)
@_all_partitions_option
@server_option
@json_option
@async_command
async def create(
    stream: str,
    name: str,
    on: str,
    kind: str,
    replace: bool,
    all_partitions: bool,
    server: str | None,
    as_json: bool,
) -> None:
    """Create the index NAME on STREAM.

    'header:tags[]' and 'value:/tags/*' index every element of a JSON array.
    """
    async with responding_client(_Calls, server) as client:
        names = await _partition_names(client, stream, all_partitions=all_partitions)
        with advice_on_partitions("to index every partition, add --all-partitions"):
            made = [
                await client.create_index(each, name, on, kind=kind, replace=replace)
                for each in names
            ]
    _print_indexes(made[:1], as_json=as_json)


@index.command(epilog="Example: cute index ls orders --json")
@stream_argument
@server_option
@json_option
@async_command
async def ls(stream: str, server: str | None, as_json: bool) -> None:
    """List the indexes of STREAM and their coverage on the node that is queried."""
    async with responding_client(IndexCalls, server) as client:
        with advice_on_partitions(f"each has its own indexes: cute index ls {stream}@1"):
            found = await client.indexes(stream)
    if as_json:
        print_json({"indexes": [asdict(each) for each in found]})
    else:
        _print_indexes(found, as_json=False)


@index.command(epilog="Example: cute index rm orders by-user")
@stream_argument
@click.argument("name")
@_all_partitions_option
@server_option
@json_option
@async_command
async def rm(
    stream: str, name: str, all_partitions: bool, server: str | None, as_json: bool
) -> None:
    """Remove the index NAME of STREAM."""
    async with responding_client(_Calls, server) as client:
        first, *others = await _partition_names(client, stream, all_partitions=all_partitions)
        for each in others:
            with suppress(UnknownIndex):
                await client.drop_index(each, name)
        with advice_on_partitions("to remove it from every partition, use --all-partitions"):
            await client.drop_index(first, name)
    print_result(
        {"stream": stream, "name": name, "deleted": True}, f"{name} deleted", as_json=as_json
    )


class _Calls(IndexCalls, StreamCalls):
    """The parts of the client that these commands need."""


async def _partition_names(client: _Calls, stream: str, *, all_partitions: bool) -> Sequence[str]:
    if not all_partitions:
        return [stream]
    silence_partition_warning(stream)
    await require_latest_state(client)  # a follower may not know the newest partitions yet
    return (await client.stream(stream)).partitions or [stream]


def _print_indexes(indexes: list[IndexInfo], *, as_json: bool) -> None:
    if as_json:
        print_json(asdict(indexes[0]))
        return
    rows = [(each.name, each.kind, each.on, each.state, f"{each.coverage:.4f}") for each in indexes]
    print_table(("NAME", "KIND", "ON", "STATE", "COVERAGE"), rows)

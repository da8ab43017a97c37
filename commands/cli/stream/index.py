"""`cute index`: secondary indexes of a stream."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING

import click

from ....client.api.indexes import IndexCalls
from ..shared.changes import print_note
from ..shared.connect import (
    async_command,
    describing_client,
    json_option,
    responding_client,
    server_option,
    stream_argument,
)
from ..shared.key_options import all_partitions_option
from ..shared.output import print_json, print_result, print_table

if TYPE_CHECKING:
    from ....client import IndexInfo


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
@all_partitions_option
@server_option
@json_option
@async_command
async def create(
    stream: str,
    name: str,
    on: str,
    kind: str,
    replace: bool,
    server: str | None,
    as_json: bool,
) -> None:
    """Create the index NAME on STREAM; on a topic, in all partitions.

    'header:tags[]' and 'value:/tags/*' index every element of a JSON array.
    """
    async with responding_client(IndexCalls, server) as client:
        made = await client.create_index(stream, name, on, kind=kind, replace=replace)
    _print_indexes([made], as_json=as_json)


@index.command(epilog="Example: cute index ls orders --json")
@stream_argument
@server_option
@json_option
@async_command
async def ls(stream: str, server: str | None, as_json: bool) -> None:
    """List the indexes of STREAM and their coverage on the node that is queried."""
    async with describing_client(IndexCalls, server) as client:
        found = await client.indexes(stream)
    if as_json:
        print_json({"indexes": [asdict(each) for each in found]})
    else:
        _print_indexes(found, as_json=False)


@index.command(epilog="Example: cute index rm orders by-user")
@stream_argument
@click.argument("name")
@all_partitions_option
@server_option
@json_option
@async_command
async def rm(stream: str, name: str, server: str | None, as_json: bool) -> None:
    """Remove the index NAME of STREAM; of a topic, from all partitions."""
    async with responding_client(IndexCalls, server) as client:
        await client.drop_index(stream, name)
    print_result(
        {"stream": stream, "name": name, "deleted": True}, f"{name} deleted", as_json=as_json
    )


def _print_indexes(indexes: list[IndexInfo], *, as_json: bool) -> None:
    if as_json:
        print_json(asdict(indexes[0]))
        return
    rows = [(each.name, each.kind, each.on, each.state, f"{each.coverage:.4f}") for each in indexes]
    print_table(("NAME", "KIND", "ON", "STATE", "COVERAGE"), rows)
    for each in indexes:
        if each.missing_in:
            print_note(f"{each.name} is missing in {', '.join(each.missing_in)}: create it again")

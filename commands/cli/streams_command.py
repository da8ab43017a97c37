"""`cute stream`: create, list, show, alter, trim, remove and digest streams."""

from __future__ import annotations

import sys
from dataclasses import asdict
from typing import TYPE_CHECKING

import click

from ...client.api.streams import StreamCalls
from ...client.errors import Forbidden, UnknownStream
from ...common.units import approx_duration, count_text
from ...replication.model.partitions import base_stream_name
from .connect import (
    async_command,
    complete_stream_names,
    json_option,
    responding_client,
    server_option,
)
from .deletions import delete_all
from .digest_command import digest
from .output import (
    Size,
    Span,
    Timestamp,
    can_prompt,
    print_fields,
    print_json,
    print_result,
    print_table,
)

if TYPE_CHECKING:
    from ...client import StreamInfo


@click.group(epilog="Example: cute stream create orders --config retention.ms=7d")
def stream() -> None:
    """Create, list, show, alter, trim, remove and digest streams."""


stream.add_command(digest)


@stream.command(epilog="Example: cute stream create orders --config retention.ms=7d")
@click.argument("name")
@click.option("settings", "--config", metavar="K=V", multiple=True, help="A setting; repeatable.")
@click.option(
    "--partitions",
    type=click.IntRange(min=1),
    help="Number of partitions, which Kafka clients divide among consumers. Default: 1.",
)
@server_option
@json_option
@async_command
async def create(
    name: str,
    settings: tuple[str, ...],
    partitions: int | None,
    server: str | None,
    as_json: bool,
) -> None:
    """Create the stream NAME.

    Also succeeds if the stream exists and has these settings, or was created with them.
    """
    config = dict(_parse_setting(text) for text in settings)
    async with responding_client(StreamCalls, server) as client:
        _print_stream(
            await client.create_stream(name, config, partitions=partitions), as_json=as_json
        )


@stream.command(epilog="Example: cute stream ls 'orders-*' --json")
@click.argument("pattern", required=False)
@server_option
@json_option
@async_command
async def ls(pattern: str | None, server: str | None, as_json: bool) -> None:
    """List all streams, or those that match PATTERN, such as 'orders-*,stock'."""
    async with responding_client(StreamCalls, server) as client:
        streams = await client.streams(pattern)
    if as_json:
        print_json({"streams": [asdict(info) for info in streams]})
        return
    rows = [
        (s.name, s.log_start_offset, s.high_watermark, Size(s.bytes), s.segments) for s in streams
    ]
    print_table(("NAME", "LOG START", "HIGH WATERMARK", "BYTES", "SEGMENTS"), rows)


@stream.command(epilog="Example: cute stream info orders")
@click.argument("name", shell_complete=complete_stream_names)
@server_option
@json_option
@async_command
async def info(name: str, server: str | None, as_json: bool) -> None:
    """Show the offsets, size and settings of the stream NAME.

    With several partitions, offsets and size are those of the first; text output adds totals.
    """
    async with responding_client(StreamCalls, server) as client:
        found = await client.stream(name)
        has_totals = found.partitions and not as_json
        totals = _totals(await _partitions(client, found)) if has_totals else None
        _print_stream(found, totals, as_json=as_json)


@stream.command(epilog="Example: cute stream alter orders --config retention.ms=7d")
@click.argument("name", shell_complete=complete_stream_names)
@click.option(
    "settings",
    "--config",
    metavar="K=V",
    multiple=True,
    required=True,
    help="A setting; repeatable.",
)
@server_option
@json_option
@async_command
async def alter(name: str, settings: tuple[str, ...], server: str | None, as_json: bool) -> None:
    """Change settings of the stream NAME; other settings keep their values."""
    config = dict(_parse_setting(text) for text in settings)
    async with responding_client(StreamCalls, server) as client:
        _print_stream(await client.alter_stream(name, config), as_json=as_json)


@stream.command(epilog="Example: cute stream trim orders --before 1000")
@click.argument("name", shell_complete=complete_stream_names)
@click.option(
    "--before",
    metavar="OFFSET",
    type=click.IntRange(min=0),
    required=True,
    help="Offset of the first record to keep.",
)
@server_option
@json_option
@async_command
async def trim(name: str, before: int, server: str | None, as_json: bool) -> None:
    """Permanently remove the records of the stream NAME below an offset.

    They become unreadable immediately. Their bytes stay on disk, and in new backups, until all
    records of their segment are trimmed or expired.
    """
    async with responding_client(StreamCalls, server) as client:
        start = await client.trim(name, before)
    print_result(
        {"name": name, "log_start_offset": start},
        f"{name} begins at offset {start}",
        as_json=as_json,
    )
    if start and not as_json:
        print(
            f"only whole segments are deleted: trimmed records that share a segment with offset "
            f"{start} stay on disk and in new backups until a trim or retention removes the rest",
            file=sys.stderr,
        )


@stream.command(epilog="Example: cute stream rm 'chat-2025-*' --dry-run")
@click.argument("name", shell_complete=complete_stream_names)
@click.option("is_sure", "--yes", "-y", is_flag=True, help="Skip the confirmation prompt.")
@click.option("is_dry", "--dry-run", is_flag=True, help="Only list what would be deleted.")
@server_option
@json_option
@async_command
async def rm(name: str, is_sure: bool, is_dry: bool, server: str | None, as_json: bool) -> int:
    """Delete the stream NAME with all its records.

    NAME can be a quoted pattern or a list, such as 'chat-*,stock'. The matching streams are listed
    first; without a terminal, deleting them requires --yes. Exit status 1 if any was kept.
    """
    async with responding_client(StreamCalls, server) as client:
        if is_dry or "*" in name or "," in name:
            return await _remove_all(client, name, is_sure=is_sure, is_dry=is_dry, as_json=as_json)
        if not is_sure and can_prompt():
            click.confirm(
                f"Permanently delete {await _describe_stream(client, name)}?", abort=True, err=True
            )
        await client.delete_stream(name)
    print_result({"name": name, "deleted": True}, f"{name} deleted", as_json=as_json)
    return 0


async def _remove_all(
    client: StreamCalls, pattern: str, *, is_sure: bool, is_dry: bool, as_json: bool
) -> int:
    """List the matching streams, ask, and delete those listed; return the exit status."""
    if "@" in pattern:
        raise click.UsageError(f"{pattern} names partitions: a stream is deleted with all of them")
    found: dict[str, list[StreamInfo]] = {}
    for each in await client.streams(pattern):
        if not each.name.startswith("_"):
            found.setdefault(base_stream_name(each.name), []).append(each)
    sizes = {
        name: _offset_count(partitions)
        for name, partitions in found.items()
        if not partitions[0].config.get("immutable")
    }
    lines = [
        f"{name}:"
        f" {count_text(sizes[name], 'record') if name in sizes else 'immutable, will be kept'}"
        for name in found
    ]
    if is_dry:
        summary = f"{count_text(len(sizes), 'stream')} would be deleted"
        print_result({"matched": [*found]}, "\n".join([*lines, summary]), as_json=as_json)
        return 0
    if found:
        print("\n".join(lines), file=sys.stderr)
    recreated = set[str]()
    if found and not is_sure:
        streams = count_text(len(sizes), "stream")
        if not can_prompt():
            raise click.UsageError(f"pass --yes to delete {streams}")
        records = count_text(sum(sizes.values()), "record")
        click.confirm(f"Permanently delete {streams} with {records}?", abort=True, err=True)
        # The answer may have taken long, and holds only for the streams that were listed.
        ids = {each.id for partitions in found.values() for each in partitions}
        current = await client.streams(pattern)
        recreated = {each.name for each in current if each.id not in ids} & {*found}
    for name in sorted(recreated):
        print(f"cute: {name} was not deleted: it was recreated after the listing", file=sys.stderr)
    names = [name for name in found if name not in recreated]
    done = await delete_all(
        client.delete_stream, names, missing_on=UnknownStream, kept_on=Forbidden
    )
    deleted, kept = [*done.deleted, *done.missing], [*done.kept, *recreated]
    result = {"deleted": sorted(deleted), "kept": sorted(kept)}
    print_result(result, f"{count_text(len(deleted), 'stream')} deleted", as_json=as_json)
    return 1 if kept else 0


async def _describe_stream(client: StreamCalls, name: str) -> str:
    """Describe the stream with its partition and record counts, for the confirmation prompt."""
    found = await _partitions(client, await client.stream(name))
    parts = f"{len(found)} partitions and " if len(found) > 1 else ""
    return f"{name} with {parts}{_offset_count(found):,} records"


async def _partitions(client: StreamCalls, first: StreamInfo) -> list[StreamInfo]:
    """Return the `StreamInfo` of each partition of a stream; `[first]` if it has only one."""
    return await client.streams(first.name) if first.partitions else [first]


def _offset_count(partitions: list[StreamInfo]) -> int:
    return sum(each.high_watermark - each.log_start_offset for each in partitions)


def _totals(partitions: list[StreamInfo]) -> dict[str, object]:
    return {
        "note": f"the figures above are those of the first of {len(partitions)} partitions",
        "total_offsets": _offset_count(partitions),
        "total_bytes": Size(sum(each.bytes for each in partitions)),
    }


def _print_stream(
    stream: StreamInfo, totals: dict[str, object] | None = None, *, as_json: bool
) -> None:
    facts = asdict(stream)
    if not stream.partitions:
        del facts["partitions"]
    if as_json:
        print_json(facts)
        return
    config = {name: _with_unit(name, value) for name, value in facts.pop("config").items()}
    facts["bytes"] = Size(stream.bytes)
    if stream.partitions:
        facts["partitions"] = " ".join(stream.partitions)
    if stream.last_timestamp is not None:
        facts["last_timestamp"] = Timestamp(stream.last_timestamp)
    print_fields(facts | (totals or {}) | config)


def _with_unit(name: str, value: object) -> object:
    """Wrap a numeric setting in `Span` or `Size`, according to its name, so that it prints with a
    unit. The value -1 (no limit) is left as it is.
    """
    if not isinstance(value, int) or value < 0:
        return value
    return (
        Span(value) if name.endswith(".ms") else Size(value) if name.endswith(".bytes") else value
    )


def _parse_setting(text: str) -> tuple[str, int | str | bool]:
    """Parse `k=v` into a name and a value; integers, true and false are converted."""
    name, equals, value = text.partition("=")
    if not equals or not name:
        raise click.UsageError(f"--config: expected K=V, got {text!r}")
    if value in ("true", "false"):
        return name, value == "true"
    if not (value.removeprefix("-").isdecimal() and value.isascii()):
        return name, value
    if name.endswith(".ms") and 0 < int(value) < 60_000:
        click.echo(f"{name}={value} is {approx_duration(int(value))}", err=True)
    return name, int(value)

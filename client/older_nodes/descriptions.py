"""Listings and descriptions from nodes of 0.17.0, which give a first partition its topic's name."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from operator import attrgetter
from typing import Any, NamedTuple

from ...common.partitions import is_bare, partition_name
from ..errors import Refused, UnknownStream
from ..models.descriptions import StreamInfo, TopicInfo, stream_info_from


class Reply(NamedTuple):
    """A description, in the form that its node has given."""

    info: StreamInfo
    is_older_form: bool


class Lookups(NamedTuple):
    """Reads that are at least as fresh as the reply."""

    listing: Callable[[str], Awaitable[list[StreamInfo]]]
    description: Callable[[str], Awaitable[StreamInfo]]


def reply_from(shape: Any) -> Reply:
    info = stream_info_from(shape)
    return Reply(info, "records" not in shape)


def with_public_names(listed: list[StreamInfo]) -> list[StreamInfo]:
    """Return a listing in which each topic's first row is called `NAME@0`."""
    if not any(each.partitions and is_bare(each.name) for each in listed):
        return listed
    rows = (replace(each, name=each.partitions[0]) if each.partitions else each for each in listed)
    return sorted(rows, key=attrgetter("name"))


async def in_current_form(info: StreamInfo, asked: str, lookups: Lookups) -> StreamInfo:
    """Convert the older form of the description of `asked`. Raises UnknownStream."""
    if is_bare(asked):
        return await _with_totals(info, lookups) if info.partitions else info
    if info.name != asked and await _may_be_topic(info.name, lookups):
        return replace(info, name=asked)
    return info


async def _may_be_topic(name: str, lookups: Lookups) -> bool:
    try:
        return bool(await lookups.listing(partition_name(name, 1)))
    except Refused as refusal:  # a gateway may admit only the routes of one stream
        if refusal.retryable:
            raise
        return True


async def _with_totals(first: StreamInfo, lookups: Lookups) -> TopicInfo:
    """Describe a topic without `trimmed_until`, which a listing lacks."""
    try:
        parts = await lookups.listing(first.name)
    except Refused as refusal:
        if refusal.retryable:
            raise
        parts = [await lookups.description(name) for name in reversed(first.partitions)]
    if all(each.id != first.id for each in parts):
        raise UnknownStream(f"stream {first.name} was deleted while it was described")
    times = [each.last_timestamp for each in parts if each.last_timestamp is not None]
    return TopicInfo(  # type: ignore[call-arg]  # mypy keeps the inherited offsets
        name=first.name,
        config=first.config,
        bytes=sum(each.bytes for each in parts),
        segments=sum(each.segments for each in parts),
        last_timestamp=max(times, default=None),
        id=first.id,
        partitions=next((each.partitions for each in parts if each.partitions), first.partitions),
        records=sum(each.records for each in parts),
    )

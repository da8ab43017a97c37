"""The descriptions of streams, in their two forms.

By default, a topic's first partition has its stored name, and stands for the topic. Clients of
0.17.0 need that. With `whole_topics=1`, a name in a response means what it means in a request.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import replace
from typing import Literal

import msgspec
from msgspec import UNSET, UnsetType

from cute_logger.common.whole_topics import WHOLE_TOPICS_HEADER
from cute_logger.replication.errors import UnknownStream
from cute_logger.replication.model.types import StreamConfig, StreamInfo
from cute_logger.replication.state.settings import with_segment_default

from ...stream_settings import whole_stream_config
from ..request import Request, partitions_of, public_name


class TopicInfo(msgspec.Struct):
    """A topic with the totals of its partitions. Only a partition has offsets."""

    id: str
    """Id of the topic, which is that of its first partition."""
    name: str
    config: StreamConfig
    records: int
    """Number of retained offsets, including those whose records compaction has removed."""
    bytes: int
    """Size on each node's disk."""
    segments: int
    """Number of segment files."""
    last_timestamp: int | None
    """The latest `last_timestamp` of any partition."""
    partitions: list[str]
    """Names of the partitions, from `NAME@0` on."""
    trimmed_until: int | UnsetType = UNSET
    """The latest `trimmed_until` of any partition. Missing if unknown."""


def wants_whole_topics(request: Request, parameter: Literal[0, 1]) -> bool:
    return bool(parameter) or request.headers.get(WHOLE_TOPICS_HEADER) == "1"


def description(
    request: Request, info: StreamInfo, whole_topics: Literal[0, 1]
) -> StreamInfo | TopicInfo:
    """Return the response for the name in the path, whose only or first partition is `info`."""
    info = replace(
        _with_removals(request, info),
        config=_shown_config(request, info),
        partitions=partitions_of(request),
    )
    if not wants_whole_topics(request, whole_topics):
        return info
    if info.partitions and request.target.is_bare:
        return _topic_info(request, info)
    return replace(info, name=public_name(request, info.name), records=_records(info))


def as_listed(request: Request, streams: list[StreamInfo], *, is_whole: bool) -> list[StreamInfo]:
    """Return the rows with their whole settings, and with the public names of `partitions`."""
    topics = request.context.live_replica().topics
    return [
        replace(
            info,
            config=_shown_config(request, info),
            partitions=info.partitions and topics.public_names(info.partitions),
            records=_records(info) if is_whole else UNSET,
        )
        for info in streams
    ]


async def by_public_names(
    request: Request, steps: AsyncIterator[list[StreamInfo]]
) -> AsyncIterator[list[StreamInfo]]:
    """Rename each topic's first row to `NAME@0`, and keep the rows sorted by name."""
    topics = request.context.live_replica().topics
    renamed: list[StreamInfo] = []  # descending: `a@0` waits for `a-b`, and so for `a-b@0`
    async for step in steps:
        rows = []
        for info in step:
            while renamed and renamed[-1].name < info.name:
                rows.append(renamed.pop())
            if info.partitions:
                renamed.append(replace(info, name=topics.public_names(info.partitions)[0]))
            else:
                rows.append(info)
        yield rows
    yield renamed[::-1]


def _topic_info(request: Request, first: StreamInfo) -> TopicInfo:
    """Raises UnknownStream if the topic has been replaced since `first` was described."""
    assert first.partitions
    reads = request.context.live_replica().reads
    reads.find(first.name, first.id)
    parts = [reads.stream(name) for name in reads.partitions(first.name)]
    times = [each.last_timestamp for each in parts if each.last_timestamp is not None]
    trims = [reads.trimmed_until(reads.find(each.name)) for each in parts if each.log_start_offset]
    known = [until for until in trims if until is not None]
    return TopicInfo(
        first.id,
        first.name,
        first.config,
        records=sum(map(_records, parts)),
        bytes=sum(each.bytes for each in parts),
        segments=sum(each.segments for each in parts),
        last_timestamp=max(times, default=None),
        partitions=first.partitions,
        trimmed_until=max(known) if known and known == trims else UNSET,
    )


def _records(info: StreamInfo) -> int:
    return info.high_watermark - info.log_start_offset


def _with_removals(request: Request, info: StreamInfo) -> StreamInfo:
    reads = request.context.live_replica().reads
    with suppress(UnknownStream):
        stream = reads.find(info.name, info.id)
        if (until := reads.trimmed_until(stream)) is not None:
            info = replace(info, trimmed_until=until)
        if (offset := reads.tombstones_from(stream)) is not None:
            info = replace(info, tombstones_from=offset)
    return info


def _shown_config(request: Request, info: StreamInfo) -> StreamConfig:
    level = request.context.live_replica().status.feature_level
    return with_segment_default(whole_stream_config(info.config), level)

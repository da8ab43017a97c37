"""The preview of new settings: the records that they would remove."""

from __future__ import annotations

import time
from functools import partial
from math import inf
from typing import Final

import msgspec
from aiohttp import web

from cute_logger.replication.errors import OffsetTrimmed
from cute_logger.replication.model.types import StreamInfo
from cute_logger.replication.replica import Replica
from cute_logger.replication.runtime.steps import in_steps
from cute_logger.replication.state.handlers.streams import partition_refusal
from cute_logger.replication.state.stream import describe

from ...removal_estimates import enables_compaction, estimate, lowered_limits
from ...requests.queries import StreamQuery
from ...stream_settings import Given, StreamConfigError, parse_stream_config
from ..request import Request, public_name
from ..responses import respond
from .streams import config_refusal

_PARTITIONS_PER_STEP: Final = 10


class PreviewBody(msgspec.Struct, forbid_unknown_fields=True):
    config: dict[str, Given]
    """The settings to change, as in `PATCH`."""


class PartitionRemoval(msgspec.Struct):
    stream: str
    """The partition's name."""
    before: int
    """Offset below which records may be removed."""
    is_upper_bound: bool
    """False if later records may be removed too, because records differ in size."""


class Preview(msgspec.Struct):
    """An estimate; segments are removed whole, so some of these records may stay longer."""

    removals: list[PartitionRemoval]
    """The estimate for each partition."""
    enables_compaction: bool
    """True if the settings turn compaction on. Then `removals` cover all records."""
    lowered_limits: list[str]
    """The retention settings that would be lowered, or put into effect."""


async def preview_settings(request: Request, query: StreamQuery, body: PreviewBody) -> web.Response:
    """Estimate which records new settings would remove, and change nothing."""
    try:
        changes = parse_stream_config(body.config)
    except StreamConfigError as error:
        raise config_refusal(error) from error
    if not request.target.reaches_topic:
        raise partition_refusal(str(request.target))
    replica, now_ms = request.context.live_replica(), time.time() * 1000
    partitions = [*map(describe, replica.topics.partitions(request.match_info["stream"]))]
    removals = []
    async for step in in_steps(partitions, _PARTITIONS_PER_STEP):
        for info in step:
            found = await estimate(info, changes, partial(_append_time, replica, info), now_ms)
            removals.append(PartitionRemoval(public_name(request, info.name), *found))
    config = partitions[0].config
    limits = [*lowered_limits(config, changes)]
    return respond(request, Preview(removals, enables_compaction(config, changes), limits))


async def _append_time(replica: Replica, info: StreamInfo, offset: int) -> float:
    try:
        found = await replica.reads.read(info.name, offset, bytes_max=1, stream_id=info.id)
    except OffsetTrimmed:
        return 0
    return found.batches[0].timestamp if found.batches else inf

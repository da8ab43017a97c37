"""The parameter `tombstones`: gaps for the tombstones that compaction removed ahead of a reader.

A reader has missed a tombstone if that lay after its position, and if it may have seen a value
that the tombstone deleted. A gap's `through` tells the first, and its `at` the second: a reader
that began at that Raft index or later has seen no such value. That is true only of a node that has
made its files follow the compaction, so the others let the reader wait.
"""

from __future__ import annotations

import asyncio
from typing import Final

from cute_logger.replication import levels
from cute_logger.replication.errors import NotReady
from cute_logger.replication.state.stream import Stream
from cute_logger.replication.streams.global_order.order import LogGap, appended_after

from ..admission.access import Caller
from ..context import Context
from ..problems import invalid
from .freshness import catch_up_before_refusing
from .log_pages import Range, readable_streams
from .log_query import LogQuery

_WAIT_S: Final = 2.0
"""Time for which a read waits for this node's compaction, before the client tries another node."""
_POLL_S: Final = 0.01


async def check_tombstones_level(context: Context) -> None:
    """Raise Problem `invalid_request` if the cluster does not record removed tombstones yet."""
    if context.live_replica().status.feature_level < levels.ONE_LOG:
        await catch_up_before_refusing(context)  # the level may have just been raised
    if (level := context.live_replica().status.feature_level) < levels.ONE_LOG:
        detail = f"needs feature level {levels.ONE_LOG}, and the cluster is at level {level}"
        raise invalid("tombstones", detail)


async def wait_for_compaction(
    context: Context, caller: Caller, query: LogQuery, wanted: Range
) -> int:
    """Wait until `wanted` has no record here that a finished compaction pass has removed.

    Returns the applied index at which that held. Raises NotReady.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + _WAIT_S
    while True:
        selection = await readable_streams(context, caller, query)
        order = context.live_replica().reads.order
        behind = order.behind_compaction(selection, wanted.after)
        if behind is None:
            return order.applied_index
        if loop.time() >= deadline:
            raise NotReady(f"this node has not finished the compaction of stream {behind.name}")
        await asyncio.sleep(_POLL_S)


async def was_compacted_between(
    context: Context, caller: Caller, query: LogQuery, after: int, until: int
) -> bool:
    """Return whether a pass over one of the streams ended in the Raft entries `(after, until]`."""
    return after < until and any(
        after < index <= until
        for stream in await _streams_after(context, caller, query, 0)
        for index in stream.cleaning_indexes.values()
    )


async def tombstone_gaps(
    context: Context, caller: Caller, query: LogQuery, wanted: Range, began: int
) -> list[LogGap]:
    """Return a gap for each stream that has lost a tombstone after the start of `wanted`.

    Those whose values were removed by the Raft index `began` are left out.
    """
    public_name = context.live_replica().topics.public_name
    return [
        LogGap(public_name(stream.name), stream.identity, lost.entry, lost.cleaned_at, "compacted")
        for stream in await _streams_after(context, caller, query, wanted.after)
        if (lost := stream.lost_tombstone) and lost.entry > wanted.after and lost.cleaned_at > began
    ]


async def _streams_after(
    context: Context, caller: Caller, query: LogQuery, after: int
) -> list[Stream]:
    return await appended_after(await readable_streams(context, caller, query), after)

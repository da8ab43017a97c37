"""ListOffsets, OffsetForLeaderEpoch and DeleteRecords."""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

from cute_logger.replication.api.reads import Reads
from cute_logger.replication.errors import ReplicationError
from cute_logger.replication.model.types import StreamInfo
from cute_logger.replication.runtime.steps import next_step
from cute_logger.replication.state.settings import has_delete_policy
from cute_logger.replication.state.tokens import Role

from ...requests.writes.late_writes import check_on_leader
from ...requests.writes.trims import trim
from ..calls import Call
from ..listings import Listing
from ..protocol.errors import POLICY_VIOLATION, Refusal, to_refusal
from ..protocol.fields import Values
from ..shared_writes import Target, write_together

LATEST: Final = -1
EARLIEST: Final = -2
MAX_TIMESTAMP: Final = -3
_EPOCHS_SINCE: Final = 4
"""First version of ListOffsets with leader epochs.

Followers serve the older versions, because some of their clients never look for the leader.
"""
_PARTITIONS_PER_STEP: Final = 250
_TIMEOUT_S: Final = 5.0
_FOLLOWER_S: Final = 0.5
"""Time for a follower to catch up, after which the client is better off at the leader."""


async def list_offsets(call: Call) -> Values | Listing:
    refused = await catch_up_error(call, on_follower=call.version < _EPOCHS_SINCE)
    if refused is not None and call.quirks.repeats_list_offsets:
        call.broker.check_leading()  # closes the connection
    if _is_listing(call.fields["topics"]):
        return Listing({"topics": _topic_responses(call, "read", _offset_of, refused)})
    return {"topics": await for_each_partition(call, "read", _offset_of, refused)}


def _is_listing(topics: list[Values]) -> bool:
    """Return whether a request is long, and has no search by time, which would hold the queue."""
    times = [partition["timestamp"] for topic in topics for partition in topic["partitions"]]
    return len(times) > _PARTITIONS_PER_STEP and set(times) <= {LATEST, EARLIEST}


async def end_of_epoch(call: Call) -> Values:
    """Handle OffsetForLeaderEpoch, which lets consumers detect log truncation."""

    async def end_of(call: Call, stream: str, partition: Values) -> Values:
        replica = call.broker.context.live_replica()
        found = replica.reads.find(stream)
        offsets = range(found.log_start_offset, found.next_offset)
        end = found.epochs.end_of(partition["leader_epoch"], replica.status.term, offsets)
        return {} if end is None else {"leader_epoch": end[0], "offset": end[1]}

    return {"topics": await for_each_partition(call, "read", end_of, await catch_up_error(call))}


async def delete_records(call: Call) -> Values:
    return {"topics": await change_each_partition(call, _trim)}


async def change_each_partition(
    call: Call, change: Callable[[Call, str, Values], Awaitable[Values]]
) -> list[Values]:
    """Like `for_each_partition`, for administrative writes, which share their fsyncs."""
    topics = call.fields["topics"]

    async def write(item: tuple[str, Values]) -> Values:
        return await _partition_response(call, "admin", change, *item)

    def target_of(item: tuple[str, Values]) -> Target:
        topic, partition = item
        return Target((topic, partition["index"]))

    items = ((topic["name"], partition) for topic in topics for partition in topic["partitions"])
    responses = iter(await write_together(items, write, target_of))
    return [
        {"name": topic["name"], "partitions": [next(responses) for _ in topic["partitions"]]}
        for topic in topics
    ]


async def for_each_partition(
    call: Call,
    role: Role,
    handle: Callable[[Call, str, Values], Awaitable[Values]],
    refused: Exception | None = None,
) -> list[Values]:
    """Return the response of `handle`, or an error code, for each partition that the request names.

    With `refused`, all partitions get that error.
    """
    return [topic async for topic in _topic_responses(call, role, handle, refused)]


async def _topic_responses(
    call: Call,
    role: Role,
    handle: Callable[[Call, str, Values], Awaitable[Values]],
    refused: Exception | None,
) -> AsyncIterator[Values]:
    numbers = itertools.count(1)
    for topic in call.fields["topics"]:
        name = topic["name"]
        responses = []
        for partition in topic["partitions"]:
            if next(numbers) % _PARTITIONS_PER_STEP == 0:
                await next_step()
            if refused is None:
                responses.append(await _partition_response(call, role, handle, name, partition))
            else:
                responses.append({"index": partition["index"], "error": to_refusal(refused).number})
        yield {"name": name, "partitions": responses}


async def _partition_response(
    call: Call,
    role: Role,
    handle: Callable[[Call, str, Values], Awaitable[Values]],
    topic: str,
    partition: Values,
) -> Values:
    entry = {"index": partition["index"]}
    try:
        stream = call.broker.topics.stream_of(topic, partition["index"])
        call.check(role, stream=stream)
        return entry | await handle(call, stream, partition)
    except Exception as error:
        return entry | {"error": to_refusal(error).number}


async def catch_up_error(call: Call, *, on_follower: bool = False) -> Exception | None:
    """Wait until this node has applied all acknowledged writes; return the error if that fails."""
    try:
        replica = call.broker.context.live_replica()
        if not on_follower or replica.status.leader_id is None:
            call.broker.check_leading()
        await replica.reads.barrier(timeout_s=_TIMEOUT_S if call.broker.is_leading else _FOLLOWER_S)
    except ReplicationError as error:
        return error
    return None


async def _offset_of(call: Call, stream: str, partition: Values) -> Values:
    replica, wanted = call.broker.context.live_replica(), partition["timestamp"]
    info = replica.reads.stream(stream)
    if wanted in (LATEST, EARLIEST):
        offset = info.high_watermark if wanted == LATEST else info.log_start_offset
        return {"offset": offset, "leader_epoch": _epoch_at(call, stream, offset)}
    if wanted == MAX_TIMESTAMP:
        wanted = await _max_timestamp(replica.reads, info)
    if wanted < 0:
        return {}
    offset = await replica.reads.find_timestamp(stream, wanted)
    time = await _timestamp_at(replica.reads, stream, offset)
    if time is None:
        return {}
    return {"offset": offset, "timestamp": time, "leader_epoch": _epoch_at(call, stream, offset)}


def _epoch_at(call: Call, stream: str, offset: int) -> int:
    """Return the leader epoch in which `offset` was written; the current one for the end.

    Returns -1 if that was too many terms ago, or before a restore. Clients compare positions by
    epoch first, so after a later epoch they would take no record for progress.
    """
    found = call.broker.context.live_replica().reads.find(stream)
    if offset >= found.next_offset:
        return call.broker.topics.leader_epoch(stream)
    terms = [each.term for each in found.epochs.terms if each.offset <= offset]
    epoch = found.epochs.of(terms[-1]) if terms else -1
    return -1 if found.epochs.is_former(epoch) else epoch


async def _max_timestamp(reads: Reads, info: StreamInfo) -> int:
    """Return the largest record timestamp in the stream; -1 if the stream is empty.

    Clients set timestamps in any order, so this is an exponential search.
    """
    newest = await _timestamp_at(reads, info.name, await reads.tail_offset(info.name, 1))
    if newest is None:
        return -1
    step = 1
    while step:
        offset = await reads.find_timestamp(info.name, newest + step)
        later = None
        if offset < info.high_watermark:
            later = await _timestamp_at(reads, info.name, offset)
        newest, step = (newest, step // 2) if later is None else (later, step * 2)
    return newest


async def _timestamp_at(reads: Reads, stream: str, offset: int) -> int | None:
    """Return the timestamp of the record at `offset`; None if there is none."""
    record = await reads.record_at(stream, offset)
    return None if record is None else record.timestamp


async def _trim(call: Call, stream: str, partition: Values) -> Values:
    """Remove a partition's records below the requested offset; -1 means the high watermark."""
    check_on_leader(call.write, stream)
    replica, before = call.broker.context.live_replica(), partition["offset"]
    if not has_delete_policy(replica.reads.find(stream).config):
        detail = f"{stream} has cleanup.policy=compact, so a trim would remove current values"
        raise Refusal(POLICY_VIOLATION, detail)
    if before == LATEST:
        before = replica.reads.stream(stream).high_watermark
    start = await trim(replica, stream, before, timeout_s=call.timeout_s)
    return {"log_start_offset": start}

"""OffsetCommit. The offsets of one request, and of consecutive requests, share their fsyncs."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import Final

from cute_logger.common.partitions import split_partition, stored_partition
from cute_logger.replication.errors import ReplicationError, StreamReplaced
from cute_logger.replication.model.group_metadata import Committer
from cute_logger.replication.runtime.steps import next_step

from ...requests.problems import Problem
from ...requests.writes.late_writes import check_on_leader
from ..calls import Call, Outcome
from ..job_queues import check_queue_kept
from ..protocol.errors import (
    FENCED_LEADER_EPOCH,
    NONE,
    OFFSET_OUT_OF_RANGE,
    TOPIC_AUTHORIZATION_FAILED,
    UNKNOWN_LEADER_EPOCH,
    group_refusal_of,
)
from ..protocol.fields import Values
from .positions import build_commit

_OFFSETS_PER_STEP: Final = 250
_OFFSET_US: Final = 25
"""Estimated CPU time in µs for each offset after a request's first."""


async def offset_commit(call: Call) -> Outcome:
    """Queue the offsets in order, and return a future of the response."""
    fields = call.fields
    refused, committer = NONE, None
    try:
        call.check("write", group=fields["group"])
        claimed = Committer(fields["member"], fields["instance"], fields["generation"])
        committer = await call.broker.coordinator.committer(fields["group"], claimed)
    except Exception as error:
        refused = group_refusal_of(error).number
    request = _CommitRequest(call, committer)
    count = 0
    for topic in fields["topics"]:
        entries: list[Values] = []
        request.topics.append({"name": topic["name"], "partitions": entries})
        for partition in topic["partitions"]:
            count += 1
            if count % _OFFSETS_PER_STEP == 0:
                await next_step()
            if call.commits.is_full:
                await call.commits.drain()
            entry = {"index": partition["index"], "error": refused}
            entries.append(entry)
            if not refused:
                request.submit(topic["name"], partition, entry)
    if count > 1:
        call.broker.context.time_slices.spend((count - 1) * _OFFSET_US)
    if not request.keeps_order:
        await call.commits.drain()
    request.finish_part()
    return request.response


class _CommitRequest:
    """The offsets of one request that are in flight, and its response."""

    def __init__(self, call: Call, committer: Committer | None) -> None:
        self._call = call
        self._committer = committer
        self.topics: list[Values] = []
        self.response: asyncio.Future[Values | None] = asyncio.get_running_loop().create_future()
        self.keeps_order = True
        """False if a later commit could overtake one of these."""
        self._open_parts = 1
        """Number of offsets in flight, plus one until all are submitted."""

    def submit(self, topic: str, partition: Values, entry: Values) -> None:
        """Queue one offset; an error is written to `entry`, now or later."""
        call = self._call
        on_outcome = partial(self._resolve, topic, partition, entry)
        self._open_parts += 1
        call.commits.add()
        try:
            stream = call.broker.topics.stream_of(topic, partition["index"])
            call.check("write", stream=stream)
            check_on_leader(call.write, stream)
            commit = build_commit(call.fields["group"], stream, partition)
            check_queue_kept(call.broker, commit.group, stream, commit.offset)
            self.keeps_order &= call.broker.context.live_replica().groups.submit_commit(
                commit, self._committer, on_outcome, timeout_s=call.timeout_s
            )
        except Exception as error:
            on_outcome(error)

    def _resolve(self, topic: str, partition: Values, entry: Values, outcome: object) -> None:
        """Record an offset's outcome. The engine calls this, so it must not raise."""
        call = self._call
        if isinstance(outcome, StreamReplaced) and call.fields["generation"] < 0:
            stream = stored_partition(topic, partition["index"])
            entry["error"] = _check_divergent_epoch(call, stream, partition["leader_epoch"])
        elif isinstance(outcome, Exception):
            entry["error"] = group_refusal_of(outcome, TOPIC_AUTHORIZATION_FAILED).number
        call.commits.remove()
        self.finish_part()

    def finish_part(self) -> None:
        self._open_parts -= 1
        if not self._open_parts:
            self.response.set_result({"topics": self.topics})


def _check_divergent_epoch(call: Call, stream: str, epoch: int) -> int:
    """Log a commit with a foreign leader epoch from outside its group; return the error code.

    A member gets ILLEGAL_GENERATION instead, which makes it rejoin and give up its position.
    """
    call.broker.warn_once(
        f"refused a commit of group {call.fields['group']} in {split_partition(stream)[0]}: its"
        " leader epoch is from another cluster, an earlier topic or a lost history; commit offsets"
        " that are copied from elsewhere without their leader epochs"
    )
    if call.quirks.retries_epoch_errors:
        return OFFSET_OUT_OF_RANGE
    with suppress(Problem, ReplicationError):  # the topic was deleted meanwhile
        if epoch > call.broker.topics.leader_epoch(stream):
            return UNKNOWN_LEADER_EPOCH
    return FENCED_LEADER_EPOCH

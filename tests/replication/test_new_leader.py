"""A new leader gives no final refusal before it has applied the entries of earlier terms."""

from __future__ import annotations

import asyncio

from cute_logger.replication.model.types import NoRecord
from support.replicas import MakeCluster, append_of
from support.waiting import until


async def test_condition_may_name_an_offset_that_the_leader_has_not_applied(
    make_cluster: MakeCluster,
) -> None:
    cluster = await make_cluster()
    former = await cluster.leader()
    successor = next(node for node in cluster.running.values() if node is not former)
    engine = successor._engine
    await until(lambda: "s" in engine.machine.streams and engine.core.synced, "the stream")
    engine.machine.ready = lambda: False
    receipt = await former.writes.append(append_of(b"a"), timeout_s=60)
    await until(lambda: former._engine.hand_off_leadership(successor.id), "the transfer")
    await until(lambda: engine.core.is_leader, "the new leader")

    append = append_of(b"b", conditions=[NoRecord.with_value(b"k", receipt.last_offset)])
    appending = asyncio.create_task(successor.writes.append(append, timeout_s=60))
    await until(lambda: appending.done() or engine.batcher.held_bytes, "the first check")
    engine.machine.ready = engine.machine.backlog.has_room
    assert (await appending).first_offset == 1

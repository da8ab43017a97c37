"""A linearizable read waits for no more rounds and fsyncs than it needs, on whole replicas."""

from __future__ import annotations

import asyncio

import pytest

from cute_logger.replication.errors import RecordTooLarge
from cute_logger.replication.raft.read_index import OnReadIndex, ReadGate
from support.replicas import MakeCluster, append_of
from support.waiting import until

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("voters", "needs_round"), [(2, False), (3, False), (5, True)])
async def test_follower_needs_a_round_only_if_two_voters_are_no_majority(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch, voters: int, needs_round: bool
) -> None:
    cluster = await make_cluster(voters)
    leader = await cluster.leader()
    rounds: list[int] = []
    add = ReadGate.add

    def count_round(self: ReadGate, index: int, sequence: int, callback: OnReadIndex) -> None:
        rounds.append(index)
        add(self, index, sequence, callback)

    monkeypatch.setattr(ReadGate, "add", count_round)
    for follower in set(cluster.running.values()) - {leader}:
        receipt = await leader.writes.append(append_of(b"a"), timeout_s=60)
        rounds.clear()
        await follower.reads.barrier(timeout_s=60)
        assert follower.reads.find("s").next_offset == receipt.last_offset + 1
        assert bool(rounds) == needs_round


@pytest.mark.parametrize("voters", [3, 5])
async def test_reads_and_refusals_do_not_wait_for_the_disks_of_followers(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch, voters: int
) -> None:
    cluster = await make_cluster(voters)
    leader = await cluster.leader()
    await leader.writes.alter_stream("s", {"max.message.bytes": 1_024}, timeout_s=60)
    await leader.writes.create_stream("other", {}, timeout_s=60)
    await leader.writes.append(append_of(b"a"), timeout_s=60)
    followers = [node._engine for node in cluster.running.values() if node is not leader]
    for node in cluster.running.values():
        await node.reads.barrier(timeout_s=60)

    with monkeypatch.context() as hung:
        for engine in followers:
            hung.setattr(engine._log_writer, "flush", lambda: False)
        append = leader.writes.append(append_of(b"b", stream="other"), timeout_s=60)
        appending = asyncio.ensure_future(append)
        await until(lambda: all(engine.core.journal.wal.pending_bytes for engine in followers))
        for node in cluster.running.values():
            await node.reads.confirm_leader(timeout_s=60)
        await leader.reads.barrier(timeout_s=60)
        with pytest.raises(RecordTooLarge):
            await leader.writes.append(append_of(b"x" * 2_000), timeout_s=60)
        assert not appending.done()
        assert leader.reads.find("other").next_offset == 0
    assert (await appending).first_offset == 0

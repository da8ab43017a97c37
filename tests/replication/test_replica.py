"""Three real replicas: acknowledged records reach every node, across failovers and outages."""

from __future__ import annotations

import asyncio
import contextlib

import pysyncobj.syncobj
import pytest

from cute_logger.replication.config import Limits, Timing
from cute_logger.replication.errors import (
    BatchTooLarge,
    BeyondHighWatermark,
    InvalidRequest,
    NoLeader,
    NotCaughtUp,
    NotLeader,
    OutcomeUnknown,
    ShuttingDown,
    Throttled,
    UnknownStream,
)
from cute_logger.replication.levels import NEWEST_LEVEL
from cute_logger.replication.model.types import OffsetCommit, ProducerStamp, Transaction
from cute_logger.replication.raft.core import RaftCore
from cute_logger.replication.raft.messages import (
    PROTOCOL,
    AppendEntries,
    Hello,
    encode_frame,
)
from cute_logger.replication.streams.disk import checkpoints
from support.replicas import FAST, Cluster, MakeCluster, append_of
from support.waiting import until

pytestmark = pytest.mark.slow

SMALL = Limits(
    wal_segment_bytes=32 << 10,
    wal_cache_bytes=8 << 10,
    checkpoint_bytes=64 << 10,
    cache_bytes=16 << 10,
)


@pytest.mark.quick
async def test_an_append_is_on_every_node_at_its_offset(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster()
    await cluster.append(b"a", b"b")
    receipt = await cluster.append(b"c")

    assert (receipt.first_offset, receipt.last_offset) == (2, 2)
    for name in cluster.running:
        assert await cluster.values(name) == [b"a", b"b", b"c"]


async def test_follower_names_the_leader_and_refuses_writes(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster()
    leader = await cluster.leader()
    follower = next(node for node in cluster.running.values() if node is not leader)

    with pytest.raises(NotLeader) as refused:
        await follower.writes.append(append_of(b"x"), timeout_s=1)
    assert refused.value.leader == leader.id
    assert follower.status.leader_http == f"http://{leader.id}"


async def test_a_single_node_is_a_cluster(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster(1)
    await cluster.append(b"a")
    assert await cluster.values("n1") == [b"a"]


@pytest.mark.quick
async def test_new_leader_continues_where_the_old_one_stopped(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster()
    old = await cluster.leader()
    first = await cluster.append(b"a", idempotency_key="k")
    await cluster.stop(old.id)

    second = await cluster.append(b"b")
    repeat = await cluster.append(b"a", idempotency_key="k")
    assert second.first_offset == 1
    assert second.term > first.term
    assert repeat.duplicate
    assert repeat.first_offset == 0

    await cluster.start(old.id)
    await cluster.leader()
    assert await cluster.values(old.id) == [b"a", b"b"]


async def test_data_survives_a_full_cluster_restart(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster(limits=SMALL)
    values = [b"%d" % i * 500 for i in range(200)]
    for value in values:
        await cluster.append(value)
    leader = await cluster.leader()
    producer, epoch = await leader.producers.register("p", timeout_s=60)
    stamp = ProducerStamp(producer, epoch, 0)
    await cluster.append(b"last", producer=stamp)
    cluster_id = leader.status.cluster().cluster_id

    await cluster.stop()
    await cluster.start()

    leader = await cluster.leader()
    assert leader.status.cluster().cluster_id == cluster_id
    assert (await cluster.append(b"last", producer=stamp)).duplicate
    for name in cluster.running:
        assert await cluster.values(name) == [*values, b"last"]


@pytest.mark.quick
async def test_a_node_that_was_away_catches_up_from_disk(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster(limits=SMALL)
    leader = await cluster.leader()
    away = next(name for name in cluster.running if name != leader.id)
    await cluster.stop(away)
    values = [b"%03d" % i * 400 for i in range(300)]
    await asyncio.gather(*(leader.writes.append(append_of(v), timeout_s=60) for v in values))

    await cluster.start(away)
    await cluster.leader()
    assert sorted(await cluster.values(away)) == values
    assert await cluster.values(away) == await cluster.values(leader.id)


async def test_concurrent_appends_are_atomic_and_in_one_order(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster()
    leader = await cluster.leader()
    pairs = [(b"%d a" % i, b"%d b" % i) for i in range(300)]
    receipts = await asyncio.gather(
        *(leader.writes.append(append_of(*pair), timeout_s=60) for pair in pairs)
    )

    values = await cluster.values("n1")
    assert await cluster.values("n2") == await cluster.values("n3") == values
    assert len(values) == 600
    for pair, receipt in zip(pairs, receipts, strict=True):
        assert tuple(values[receipt.first_offset : receipt.last_offset + 1]) == pair


@pytest.mark.quick
async def test_without_a_majority_nothing_is_acknowledged(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster(timing=FAST)
    await cluster.append(b"a")
    leader = await cluster.leader()
    await cluster.stop(*(name for name in list(cluster.running) if name != leader.id))

    with pytest.raises((OutcomeUnknown, NoLeader)):
        await leader.writes.append(append_of(b"lost?"), timeout_s=60)
    await until(lambda: not leader.status.is_leader, "stepping down")
    with pytest.raises(NoLeader):
        await leader.writes.append(append_of(b"refused"), timeout_s=1)
    with pytest.raises(NoLeader):
        await leader.reads.barrier(timeout_s=0.3)
    assert (await leader.reads.read("s", 0, bytes_max=1000)).high_watermark == 1


async def test_leadership_is_handed_to_the_node_asked_for(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster()
    leader = await cluster.leader()
    target = next(name for name in cluster.running if name != leader.id)

    assert await leader.members.transfer_leadership(target, timeout_s=60) == target
    assert (await cluster.leader()).id == target
    assert (await cluster.append(b"a")).first_offset == 0


async def test_failed_transfer_names_its_target(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = await make_cluster(1)
    members = (await cluster.leader()).members
    with pytest.raises(NotCaughtUp, match="n4 is not a connected voter"):
        await members.transfer_leadership("n4", timeout_s=60)
    monkeypatch.setattr(RaftCore, "transfer_leadership", lambda core, peer: True)
    with pytest.raises(NotCaughtUp, match="timed out: n4 did not take over"):
        await members.transfer_leadership("n4", timeout_s=0.01)


async def test_follower_serves_acknowledged_records_after_waiting_for_the_index(
    make_cluster: MakeCluster,
) -> None:
    cluster = await make_cluster()
    for i in range(20):
        receipt = await cluster.append(b"%d" % i)
        for node in cluster.running.values():
            await node.reads.wait_applied(receipt.index, timeout_s=60)
            assert (await node.reads.read("s", -1, bytes_max=1000)).high_watermark == i + 1


async def test_a_barrier_covers_everything_acknowledged_before(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster()
    for i in range(20):
        await cluster.append(b"%d" % i)
        for node in cluster.running.values():
            await node.reads.barrier(timeout_s=60)
            assert (await node.reads.read("s", 0, bytes_max=1000)).high_watermark == i + 1


async def test_overlapping_barriers_do_not_wait_for_a_heartbeat(make_cluster: MakeCluster) -> None:
    rare_heartbeats = Timing(600.0, 2000.0, 2200.0, 2000.0)
    cluster = await make_cluster(1, timing=rare_heartbeats)
    reads = (await cluster.leader()).reads
    for _ in range(100):  # more than the iterations that other work causes
        await asyncio.gather(reads.barrier(timeout_s=20), reads.barrier(timeout_s=20))


async def test_a_reader_at_the_tail_is_woken(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster()
    for node in cluster.running.values():
        await node.reads.barrier(timeout_s=60)
        hw = node.reads.stream("s").high_watermark
        waiting = asyncio.create_task(node.reads.read("s", hw, bytes_max=1000, wait_ms=10_000))
        await asyncio.sleep(0)
        await cluster.append(b"new")
        result = await asyncio.wait_for(waiting, 60)
        assert [record.value for record in result.batches[0].records()] == [b"new"]


async def test_read_beyond_the_end_or_of_a_missing_stream_is_refused(
    make_cluster: MakeCluster,
) -> None:
    cluster = await make_cluster()
    leader = await cluster.leader()
    with pytest.raises(BeyondHighWatermark) as beyond:
        await leader.reads.read("s", 1, bytes_max=1000)
    assert beyond.value.facts["high_watermark"] == 0
    with pytest.raises(UnknownStream):
        await leader.reads.read("t", 0, bytes_max=1000)
    with pytest.raises(NotCaughtUp):
        await leader.reads.wait_applied(leader.status.applied_index + 1000, timeout_s=0.05)


async def test_first_record_at_or_after_a_time(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster()
    first = await cluster.append(b"a")
    leader = await cluster.leader()
    assert await leader.reads.find_timestamp("s", first.timestamp) == 0
    assert await leader.reads.find_timestamp("s", first.timestamp + 3_600_000) == 1


async def test_a_body_over_the_limit_is_refused_before_it_is_proposed(
    make_cluster: MakeCluster,
) -> None:
    cluster = await make_cluster(1)
    leader = await cluster.leader()
    with pytest.raises(BatchTooLarge) as refused:
        await leader.writes.append(append_of(bytes(5 << 20)), timeout_s=1)
    assert refused.value.facts["limit_bytes"] == 4 << 20


async def test_undecodable_command_is_refused_before_it_is_proposed(
    make_cluster: MakeCluster,
) -> None:
    """In the log, such a command would crash every node at every restart."""
    cluster = await make_cluster(1)
    leader = await cluster.leader()
    for call in (
        leader.groups.commit_offset(OffsetCommit("g", "s", -1), timeout_s=60),
        leader.groups.transact(Transaction([], [OffsetCommit("g", "s", 2**63)]), timeout_s=60),
        leader.producers.register("p", held=(1, -1), timeout_s=60),
    ):
        with pytest.raises(InvalidRequest):
            await call
    assert (await cluster.append(b"a")).first_offset == 0


async def test_too_many_writes_in_flight_are_throttled_temporarily(
    make_cluster: MakeCluster,
) -> None:
    cluster = await make_cluster(1, Limits(uncommitted_bytes=1 << 20))
    leader = await cluster.leader()
    results = await asyncio.gather(
        *(leader.writes.append(append_of(bytes(300_000)), timeout_s=60) for _ in range(20)),
        return_exceptions=True,
    )
    throttled = [result for result in results if isinstance(result, BaseException)]
    assert throttled
    assert all(isinstance(error, Throttled) for error in throttled)
    assert (await cluster.append(b"next")).first_offset == 20 - len(throttled)


async def test_a_long_replay_is_not_repeated_at_the_next_start(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node that is killed repeatedly never reaches its periodic checkpoint."""
    monkeypatch.setattr(checkpoints, "LONG_REPLAY", 20)
    cluster = await make_cluster(1, limits=Limits(checkpoint_s=3600))
    for _ in range(30):
        last = await cluster.append(b"v")
    await cluster.crash("n1")
    await cluster.start("n1")
    persistence = (await cluster.leader())._engine.background.persistence
    await until(lambda: persistence.covered_index >= last.index, "a checkpoint")


async def test_a_deleted_stream_is_gone_on_every_node_and_after_a_restart(
    make_cluster: MakeCluster,
) -> None:
    cluster = await make_cluster()
    await cluster.append(b"old")
    leader = await cluster.leader()
    await leader.writes.delete_stream("s", timeout_s=60)
    await leader.writes.create_stream("s", {}, timeout_s=60)
    await cluster.append(b"new")
    await cluster.stop()
    await cluster.start()
    await cluster.leader()
    for name in cluster.running:
        assert await cluster.values(name) == [b"new"]


async def test_a_stopping_node_wakes_its_readers(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster()
    node = cluster.running["n1"]
    await node.reads.barrier(timeout_s=60)
    reader = asyncio.create_task(node.reads.read("s", 0, bytes_max=1000, wait_ms=60_000))
    await asyncio.sleep(0)
    await cluster.stop("n1")
    with pytest.raises(ShuttingDown):
        await asyncio.wait_for(reader, 60)


async def test_pysyncobj_unpickles_nothing(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise AssertionError("pickle was reached")

    for name in ("loads", "load", "dumps"):
        monkeypatch.setattr(pysyncobj.syncobj.pickle, name, refuse)
    cluster = await make_cluster(limits=SMALL)
    leader = await cluster.leader()
    for i in range(50):
        await cluster.append(b"%d" % i * 1000)
    await cluster.stop(leader.id)
    await cluster.append(b"x")
    await cluster.start(leader.id)
    assert len(await cluster.values((await cluster.leader()).id)) == 51
    assert all(not node.failed.done() for node in cluster.running.values())


HOSTILE = [
    b"",
    b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
    b"\xff" * 64,
    b"\x04\x00\x00\x00" + bytes(8) + b"abcd",
    b"\x80\x04\x95" + bytes(100),
]


@pytest.mark.parametrize("noise", HOSTILE, ids=range(len(HOSTILE)))
async def test_unknown_client_on_the_raft_port_does_no_harm(
    make_cluster: MakeCluster, noise: bytes
) -> None:
    cluster = await make_cluster()
    await send_to_all(cluster, noise)
    await cluster.append(b"a")
    assert all(not node.failed.done() for node in cluster.running.values())


async def test_node_of_a_foreign_cluster_is_rejected(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster()
    await cluster.append(b"a")
    forged = AppendEntries(99, 1, 50, 0, 0, [])
    stranger = Hello(PROTOCOL, "n9", "other", None, "", ("127.0.0.1", 1), 1000, "n1", NEWEST_LEVEL)
    anonymous = Hello(PROTOCOL, "n9", None, None, "", ("127.0.0.1", 1), 1000, "n1", NEWEST_LEVEL)
    other = Hello(PROTOCOL, "n1", "other", None, "", ("127.0.0.1", 1), 0, "n1", NEWEST_LEVEL)
    for hello in (stranger, anonymous, other, forged):
        await send_to_all(cluster, b"".join(encode_frame(hello) + encode_frame(forged)))
    assert (await cluster.append(b"b")).term < 99


async def send_to_all(cluster: Cluster, noise: bytes) -> None:
    """Send `noise` to every Raft port, and wait until each disconnects or
    drops it as incomplete."""
    for host, port in cluster.addresses.values():
        reader, writer = await asyncio.open_connection(host, port)
        writer.write(noise)
        writer.write_eof()
        async with asyncio.timeout(60):
            with contextlib.suppress(ConnectionResetError):
                said = await reader.read()
                assert not said or b"cluster" in said or b"this is" in said
        writer.close()

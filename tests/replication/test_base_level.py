"""A leader raises the level to the base at once; a higher level waits for all members."""

from __future__ import annotations

import asyncio
from contextlib import closing

import pytest
from msgspec.structs import replace

from cute_logger.replication import levels
from cute_logger.replication.engine.engine import Engine
from cute_logger.replication.engine.health.clocks import Clocks
from cute_logger.replication.raft.messages import Hello, encode_frame
from cute_logger.replication.replica import Replica
from cute_logger.replication.state.commands import (
    Command,
    CreateStream,
    InitCluster,
    RaiseLevel,
    decode_commands,
)
from cute_logger.replication.state.machine import StateMachine
from cute_logger.replication.transport import peers
from cute_logger.replication.transport.probe import ProbeResult, probe
from support.releases import RELEASES
from support.replicas import Cluster, MakeCluster
from support.waiting import until


def level_of(node: Replica) -> int:
    return node.status.cluster().feature_level


async def bootstrapped_without_n3(make_cluster: MakeCluster) -> Cluster:
    cluster = await make_cluster()
    await cluster.stop()
    for name in cluster.addresses:
        cluster.folder_of(name).rename(cluster.folder_of(f"{name}.lost"))
    await cluster.start("n1", "n2")
    first = cluster.running["n1"]
    await until(lambda: first.status.waits_for().keys() == {"n3"}, "n2 to be present")
    await first.members.bootstrap(["n3"], timeout_s=60)
    return cluster


def test_base_is_the_previous_release() -> None:
    previous = RELEASES[-1]
    assert (previous.version, previous.level) == (levels.OLDEST_RELEASE, levels.BASE_LEVEL)


def test_level_tells_the_previous_release_from_older_ones() -> None:
    """If two releases share the base level, admission has to compare their versions."""
    assert RELEASES[-2].level < levels.BASE_LEVEL


async def test_absent_member_holds_back_only_the_levels_above_the_base(
    make_cluster: MakeCluster,
) -> None:
    cluster = await bootstrapped_without_n3(make_cluster)
    leader = await cluster.leader()
    await leader.writes.create_stream("s", {"delete.idle.ms": 10**9}, partitions=2, timeout_s=60)
    await cluster.append(b"a")
    assert level_of(leader) == levels.BASE_LEVEL
    await cluster.start("n3")
    await until(lambda: level_of(leader) == levels.NEWEST_LEVEL, "the level to rise")
    assert await cluster.values("n3") == [b"a"]


async def test_commands_wait_until_the_rise_is_applied(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = await make_cluster(1)
    await cluster.stop()
    cluster.folder_of("n1").rename(cluster.folder_of("n1.lost"))
    applied: list[tuple[int, list[Command]]] = []
    apply = StateMachine.apply

    def record(machine: StateMachine, index: int, term: int, payload: memoryview | None) -> object:
        if payload is not None:
            applied.append((machine.feature_level, decode_commands(payload)))
        return apply(machine, index, term, payload)

    monkeypatch.setattr(StateMachine, "apply", record)
    with monkeypatch.context() as patch:
        patch.setattr(Engine, "_propose_id_and_level", lambda engine: None)
        await cluster.start()
        node = cluster.running["n1"]
        await until(lambda: node.status.is_leader and node._engine.machine.applied_term, "a term")
        creation = asyncio.ensure_future(node.writes.call(CreateStream("s", {}, 1), 60))
        await until(lambda: node._engine.batcher or applied, "the command to be queued")
        await asyncio.sleep(0.1)
        assert not applied
        assert not node.writes.knows_all()
    await creation
    (first_level, first), (second_level, second) = applied[:2]
    assert (first_level, [*map(type, first)]) == (levels.FIRST_LEVEL, [InitCluster, RaiseLevel])
    assert (second_level, type(second[-1])) == (levels.NEWEST_LEVEL, CreateStream)


async def test_log_time_begins_only_with_the_clocks_of_a_quorum(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(levels, "BASE_LEVEL", levels.FIRST_LEVEL)
        patch.setattr(levels, "NEWEST_LEVEL", levels.FIRST_LEVEL)
        patch.setattr(Engine, "_queue_tick", lambda engine: None)
        cluster = await make_cluster()
        await cluster.append(b"a")
        await cluster.stop()
    with monkeypatch.context() as patch:
        patch.setattr(Clocks, "record_reading", lambda *_: None)
        await cluster.start("n1", "n2")
        leader = await cluster.leader()
        await leader.reads.barrier(timeout_s=60)
        await asyncio.sleep(0.3)
        assert level_of(leader) == levels.FIRST_LEVEL
    await cluster.append(b"b")
    assert level_of(await cluster.leader()) == levels.BASE_LEVEL


async def test_outdated_member_gets_no_entries_until_it_is_upgraded(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The member had been admitted before, with a supported release."""
    cluster = await make_cluster()
    await cluster.append(b"a")
    assert await cluster.values("n3") == [b"a"]
    wal = cluster.running["n3"]._engine.recovered.wal
    await cluster.stop("n3")
    last_index = wal.last_index
    hello = peers.Peers.hello

    def outdated_hello(self: peers.Peers, peer: str) -> Hello:
        with monkeypatch.context() as patch:
            if self.node_id == "n3":
                patch.setattr(peers, "NEWEST_LEVEL", levels.BASE_LEVEL - 1)
            return hello(self, peer)

    with monkeypatch.context() as patch:
        patch.setattr(peers.Peers, "hello", outdated_hello)
        await cluster.start("n3")
        outdated = cluster.running.pop("n3")
        try:
            await until(lambda: len(outdated._peers.refused_by) == 2, "both refusals")
            await until(lambda: len(outdated._peers.inbound) == 2, "both connections")
            await cluster.append(b"b")
            await cluster.append(b"c")
            assert outdated.status.leader_id is None
            assert outdated._engine.recovered.wal.last_index == last_index
        finally:
            await outdated.stop()
    await cluster.start("n3")
    assert await cluster.values("n3") == [b"a", b"b", b"c"]


async def test_outdated_copy_of_a_running_member_does_not_cut_it_off(
    make_cluster: MakeCluster,
) -> None:
    cluster = await make_cluster()
    leader = await cluster.leader()
    follower = next(node for node in cluster.running.values() if node is not leader)
    hello = follower._peers.hello(leader._peers.node_id)
    outdated = replace(hello, level=levels.BASE_LEVEL - 1)
    reader, writer = await asyncio.open_connection(*cluster.addresses[hello.target])
    with closing(writer):
        writer.write(b"".join(encode_frame(outdated)))
        assert b"runs a release before" in await reader.read()
    await until(lambda: hello.node in leader._peers.hellos, "the member to be admitted again")
    await cluster.append(b"a")
    assert await cluster.values(hello.node) == [b"a"]


async def test_forced_recovery_of_the_previous_release_learns_of_a_leader(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its probe would take a refusal for its level as the absence of the cluster."""
    cluster = await make_cluster(1)
    leader = await cluster.leader()
    monkeypatch.setattr("cute_logger.replication.transport.probe.NEWEST_LEVEL", levels.BASE_LEVEL)
    assert level_of(leader) > levels.BASE_LEVEL
    found = await probe("n1", cluster.addresses["n1"], leader.status.cluster().cluster_id)
    assert found is ProbeResult.HAS_LEADER

"""The key of a removed node cannot be used to read or change anything,
whatever its holder claims."""

from __future__ import annotations

from pathlib import Path

import pytest

from cute_logger.replication.config import Limits
from cute_logger.replication.engine.health import reports
from cute_logger.replication.raft.members import Config, Member, Members
from cute_logger.replication.raft.messages import (
    AppendEntries,
    AppendReply,
    Hello,
    Message,
    PreVoteReply,
    ReadIndexRequest,
    RepairRead,
    Report,
    SnapshotOffer,
    SnapshotRead,
    TimeoutNow,
    VoteRequest,
)
from cute_logger.replication.transport.peers import Peers
from support.certificates import certified
from support.replicas import FAST, Cluster, MakeCluster
from support.waiting import until

pytestmark = pytest.mark.slow

FUTURE = 10**9
"""A term and index that no node has reached."""
QUESTIONS = (
    RepairRead(1, 1, 0, 1 << 20),
    SnapshotRead(2, 1, None, 0, 0, 1 << 20),
    ReadIndexRequest(3),
    Report(0, None, 1),
)
FORGERIES = (
    VoteRequest(FUTURE, FUTURE, FUTURE, transfer=True, voter=None),
    PreVoteReply(FUTURE, 1, granted=False),
    AppendReply(FUTURE, 1, 1, success=False),
    TimeoutNow(FUTURE),
    SnapshotOffer(FUTURE, 1, FUTURE, FUTURE, 1),
    AppendEntries(FUTURE, 2, 0, 0, 0, []),
)


class Thief:
    """A removed node that claims to have a newer member list that includes itself."""

    def __init__(self, cluster: Cluster, name: str, messages: tuple[Message, ...]) -> None:
        address = cluster.addresses[name]
        self.peers = Peers(name, address, address, None, cluster.certificates_of(name))
        members = Members(name, "another disk", Config(()))
        members.cluster_id = next(iter(cluster.running.values())).status.cluster().cluster_id
        everybody = (Member(each, *place) for each, place in cluster.addresses.items())
        members.add(FUTURE, Config.of(everybody))
        self.peers.set_members(members)
        self.got: list[object] = []
        """The messages that it has received from nodes."""
        self._messages = messages

    def on_connected(self, peer: str) -> None:
        for message in self._messages:
            self.peers.outbound[peer].send(message)  # `emit` would wait for the peer's `Hello`

    def on_introduced(self, peer: str, hello: Hello) -> None:
        self.got.append(hello)

    def receive(self, peer: str, message: Message) -> None:
        self.got.append(message)

    def on_disconnected(self, peer: str) -> None: ...
    def on_still_receiving(self, peer: str) -> None: ...

    async def knocks(self, cluster: Cluster) -> None:
        """Wait until all running nodes have rejected this node, or one has accepted it."""
        self.peers.refused_by.clear()
        await until(
            lambda: self.got or self.peers.refused_by.keys() >= cluster.running.keys(),
            "all nodes to turn it away",
        )


@pytest.mark.real
@pytest.mark.parametrize("messages", [QUESTIONS, FORGERIES], ids=["questions", "forgeries"])
async def test_key_of_a_removed_node_grants_no_access(
    make_cluster: MakeCluster, tmp_path: Path, messages: tuple[Message, ...]
) -> None:
    certified(tmp_path / "certs", "n1", "n2", "n3", "n4")
    cluster = await make_cluster(4, timing=FAST, certificates=tmp_path / "certs")
    await cluster.append(b"secret")
    leader = await cluster.leader()
    gone = next(name for name in cluster.running if name != leader.id)
    await leader.members.remove(gone, timeout_s=60)
    await cluster.stop(gone)
    thief = Thief(cluster, gone, messages)
    await thief.peers.start(thief)
    try:
        await thief.knocks(cluster)
        assert thief.got == []
        terms = {node.status.term for node in cluster.running.values()}
        assert max(terms) < FUTURE
        # While nobody leads, and when a node has just started, too.
        old = (await cluster.leader()).id
        await cluster.crash(old)
        await thief.knocks(cluster)
        await cluster.start(old)
        await thief.knocks(cluster)
        await cluster.append(b"more")
        assert await cluster.values(old) == [b"secret", b"more"]
        assert thief.got == []
        assert all(node.status.term < FUTURE for node in cluster.running.values())
    finally:
        await thief.peers.close()


async def test_a_removal_holds_after_a_crash_without_a_leader(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without a leader, a restarted node needs a checkpoint to know the removal was committed."""
    monkeypatch.setattr(reports, "LEADERLESS_S", 0.1)
    cluster = await make_cluster(4, timing=FAST, limits=Limits(checkpoint_s=3600))
    leader = await cluster.leader()
    gone, kept, other = (name for name in cluster.running if name != leader.id)
    await leader.members.remove(gone, timeout_s=60)
    await cluster.stop(gone)
    removal = (await cluster.leader())._engine.core.members.index
    persistence = cluster.running[kept]._engine.background.persistence
    await until(lambda: persistence.covered_index >= removal, "a checkpoint with the removal")
    for name in (kept, other, leader.id):
        await cluster.crash(name)
    await cluster.start(kept)
    members = cluster.running[kept]._engine.core.members
    await until(lambda: members.is_leaderless, "the node to miss a leader")
    thief = Thief(cluster, gone, QUESTIONS)
    await thief.peers.start(thief)
    try:
        await thief.knocks(cluster)
        assert thief.got == []
    finally:
        await thief.peers.close()

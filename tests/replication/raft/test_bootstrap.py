"""No second cluster arises beside an existing one, and a replaced cluster stops."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from cute_logger.replication.raft.bootstrap import CLAIM_S
from cute_logger.replication.raft.fence import apply_succession, succession_of
from cute_logger.replication.raft.members import Config, Member, Members, with_succession
from cute_logger.replication.raft.messages import (
    PROTOCOL,
    Hello,
    PreVoteRequest,
    Vote,
    VoteRequest,
)
from cute_logger.storage.folder.node_mark import Succession
from support.raft_rules import PEERS, TIMEOUT_S, RaftNode
from support.raft_steps import NAMES, config_of, lead_until_idle

EMPTY = Hello(PROTOCOL, "n1", None, None, "", ("n1", 0), members_index=0, target="n0")
SUCCESSION = Succession("old", "new", "n4", disk_id="", last_index=10, last_term=1)


def empty_disk(names: list[str] = NAMES, *, joins: bool = False) -> Members:
    return Members("n0", "", Config.of(Member(name, name, 0) for name in names), joins=joins)


def campaigns(node: RaftNode) -> bool:
    node.wait(TIMEOUT_S)
    return bool(node.take(PreVoteRequest))


def votes(node: RaftNode, voter: str | None = None) -> bool:
    """Return whether n2 gets a vote in a new term; by default, that for a bootstrap."""
    node.receive("n2", VoteRequest(node.core.term() + 1, 9, 9, transfer=False, voter=voter))
    node.flush()
    return bool(node.take(Vote))


def test_first_leader_records_the_members_with_their_disks(node: RaftNode) -> None:
    node.restart(empty_disk(), links=PEERS[:3])
    node.core.bootstrap.exclude_lost(frozenset({"n4"}))
    node.pre_vote(*PEERS[:3])
    for peer in PEERS[:3]:
        node.receive(peer, Vote(1))
    assert node.core.members.newest == config_of().put(Member("n4", "n4", 0, disk_id=None))
    assert node.core.members.index == node.journal.last_index == 2


def test_only_an_empty_initial_member_takes_part_in_a_bootstrap(node: RaftNode) -> None:
    assert not votes(node), "its log names the members"
    former_member = empty_disk()
    former_member.cluster_id = "old"
    for members in (former_member, empty_disk(joins=True)):
        node.restart(members)
        assert not campaigns(node)
        assert not votes(node)
    node.restart(empty_disk())
    assert campaigns(node)
    assert votes(node)


@pytest.mark.parametrize(
    "hello",
    [
        replace(EMPTY, cluster_id="old"),
        replace(EMPTY, members_index=2),
        replace(EMPTY, may_bootstrap=False),
    ],
    ids=["cluster id", "members", "joins"],
)
def test_peer_that_is_not_empty_prevents_only_a_bootstrap(node: RaftNode, hello: Hello) -> None:
    node.restart(empty_disk())
    node.core.bootstrap.on_introduced(hello)
    assert not campaigns(node)
    assert not votes(node)
    assert votes(node, voter=""), "the candidate's log names this disk"
    node.core.bootstrap.on_introduced(EMPTY)
    assert campaigns(node)


def test_claim_of_a_cluster_delays_the_bootstrap_of_several_nodes(node: RaftNode) -> None:
    node.restart(empty_disk())
    node.core.members.claimed_by = ("n9", node.monotonic())
    assert not votes(node)
    node.now += 2 * CLAIM_S
    assert votes(node)


def test_bootstrap_names_the_voters_that_it_waits_for(node: RaftNode) -> None:
    node.restart(empty_disk(), links=["n1", "n2", "n3"])
    bootstrap = node.core.bootstrap
    for hello in (EMPTY, replace(EMPTY, node="n2", cluster_id="old"), replace(EMPTY, node="n4")):
        bootstrap.on_introduced(hello)
    assert bootstrap.awaited_voters() == {
        "n2": "has data of cluster old",
        "n3": "cannot be reached",
        "n4": "cannot be reached",
    }


def test_single_empty_node_listens_for_a_cluster_before_it_bootstraps(node: RaftNode) -> None:
    node.restart(empty_disk(["n0"]), links=())
    node.core.bootstrap.listen(1.5 * TIMEOUT_S)
    node.wait(TIMEOUT_S)
    assert not node.core.is_leader
    node.wait(TIMEOUT_S)
    assert node.core.is_leader


def test_other_nodes_do_not_listen_for_a_cluster(node: RaftNode) -> None:
    restarted = empty_disk(["n0"])
    restarted.add(0, config_of())
    for members in (restarted, empty_disk()):
        node.restart(members)
        node.core.bootstrap.listen(2 * TIMEOUT_S)
        assert campaigns(node)


def test_only_a_members_record_of_this_clusters_replacement_fences(node: RaftNode) -> None:
    members = node.core.members
    members.cluster_id = "old"
    members.overruled = ("overruled",)
    assert not apply_succession(members, "stranger", SUCCESSION)
    for unrelated in (
        replace(SUCCESSION, old_cluster_id="another"),
        replace(SUCCESSION, node="stranger"),
        replace(SUCCESSION, disk_id="another disk"),
        replace(SUCCESSION, new_cluster_id="overruled"),
    ):
        assert not apply_succession(members, "n1", unrelated)
    assert succession_of(members, "old") is None

    assert apply_succession(members, "n1", SUCCESSION)
    assert not apply_succession(members, "n1", replace(SUCCESSION, new_cluster_id="later"))
    assert succession_of(members, "old") == SUCCESSION


def test_new_cluster_fences_only_the_one_that_it_replaced(node: RaftNode) -> None:
    members = node.core.members
    members.add(1, with_succession(members.newest, SUCCESSION))
    assert succession_of(members, "old") == SUCCESSION
    assert succession_of(members, "another") is None


def test_fenced_node_neither_serves_campaigns_votes_nor_follows(node: RaftNode) -> None:
    term = lead_until_idle(node)
    assert node.core.synced
    node.core.members.fenced_by = SUCCESSION
    assert not campaigns(node)
    assert not campaigns(node), "after the timer that began when it stepped down"
    assert not node.core.synced
    assert not votes(node, voter="")
    node.follow(term + 1, log=[term, term + 1])
    assert node.journal.last_index == 1

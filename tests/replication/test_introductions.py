"""Who is heard, by what the log says of the members."""

from __future__ import annotations

import msgspec
import pytest

from cute_logger.replication.raft.members import Config, Member, Members
from cute_logger.replication.raft.messages import PROTOCOL, Hello
from cute_logger.replication.transport.admission import why_refused

ALL = Config.of(Member(name, name, 0, disk_id="") for name in ("n0", "n1", "n2"))


@pytest.fixture
def members() -> Members:
    """Those of n1, which has appended at 7 that n0 goes."""
    members = Members("n1", "", Config(()))
    members.add(2, ALL)
    members.settle(2)
    members.add(7, ALL.without("n0"))
    return members


def hello(node: str, members_index: int) -> Hello:
    return Hello(PROTOCOL, node, None, None, "", (node, 0), members_index, "n1")


def test_a_leader_is_heard_that_only_an_uncommitted_list_leaves_out(members: Members) -> None:
    """It would overwrite that list, and cannot if it is turned away."""
    members.hear("n2", 2, ("n0", "n1", "n2"))
    assert why_refused(hello("n0", 2), members) is None
    before = members.changes
    members.settle(7)
    assert why_refused(hello("n0", 2), members) is not None
    assert members.changes > before, "its open connections would stay"


def test_who_was_removed_is_turned_away_before_that_is_applied(members: Members) -> None:
    """A node that has just started does not know yet what is committed."""
    refusal = why_refused(hello("n0", 2), members)
    assert refusal is not None
    assert refusal.is_stranger


def test_a_stranger_is_turned_away(members: Members) -> None:
    assert why_refused(hello("n9", 2), members) is not None


def test_who_does_not_know_the_clusters_feature_level_is_told_so(members: Members) -> None:
    members.feature_level = 2
    refusal = why_refused(hello("n2", 2), members)
    assert refusal is not None
    assert "newer build" in refusal.reason
    assert why_refused(msgspec.structs.replace(hello("n2", 2), level=2), members) is None


def test_nobody_is_believed_to_be_a_member_by_its_own_word(members: Members) -> None:
    refusal = why_refused(hello("n9", 8), members)
    assert refusal is not None
    assert not refusal.is_stranger, "it may be one: this node's list is older"


def test_who_is_a_member_by_the_word_of_another_one_is_heard(members: Members) -> None:
    members.hear("n2", 8, ("n1", "n2", "n9"))
    assert why_refused(hello("n9", 8), members) is None
    members.add(9, ALL)
    members.settle(9)
    assert why_refused(hello("n9", 10), members) is not None, "this node's own list is newer"


def test_an_older_list_brings_nobody_back(members: Members) -> None:
    members.settle(7)
    members.hear("n2", 2, ("n0", "n1", "n2"))
    assert why_refused(hello("n0", 8), members) is not None


def test_who_has_no_leader_hears_a_node_it_does_not_know(members: Members) -> None:
    """All that it knew may have been replaced while it was away."""
    members.is_leaderless = True
    assert why_refused(hello("n9", 8), members) is None
    assert why_refused(hello("n9", 6), members) is not None


def test_who_has_no_leader_does_not_hear_who_was_removed(members: Members) -> None:
    members.is_leaderless = True
    members.settle(7)
    assert why_refused(hello("n0", 8), members) is not None
    members.add(8, members.newest.put(Member("n0", "n0", 0)))
    assert why_refused(hello("n0", 8), members) is None, "it was added again"

"""Lists of members: the changes that an operator may make, and whom a node admits by them."""

from __future__ import annotations

import pytest

from cute_logger.replication.errors import MembershipConflict
from cute_logger.replication.raft.members import (
    Config,
    Member,
    Members,
    bootstrap_members,
    is_one_step,
    next_automatic_change,
    with_address_vacated,
    with_drained,
    with_member,
    with_wait_for_voters,
    without_member,
)
from support.raft_steps import config_of

THREE = config_of(["n0", "n1", "n2"])


def test_one_step_adds_or_removes_a_voter_or_names_its_first_disk() -> None:
    unknown_disk = THREE.put(Member("n2", "n2", 0, disk_id=None))
    named_disk = THREE.put(Member("n2", "n2", 0, disk_id="its disk"))
    assert is_one_step(named_disk, named_disk.without("n2"))
    assert is_one_step(named_disk.without("n2"), named_disk)
    assert is_one_step(unknown_disk, named_disk)
    assert not is_one_step(named_disk, THREE.put(Member("n2", "n2", 0, disk_id="another disk")))
    assert not is_one_step(named_disk, named_disk.without("n2").put(Member("n3", "n3", 0)))


def test_new_voters_begin_as_learners_one_at_a_time() -> None:
    config = with_member(THREE, "n3", ("n3", 0), as_voter=True)
    assert config.get("n3") == Member("n3", "n3", 0, is_voter=False, becomes_voter=True)
    with pytest.raises(MembershipConflict, match="still catching up"):
        with_member(config, "n4", ("n4", 0), as_voter=True)
    cancelled = with_member(config, "n3", ("n3", 0), as_voter=False)
    assert cancelled.get("n3") == Member("n3", "n3", 0, is_voter=False)


def test_voter_may_move_to_a_free_address_or_become_a_learner() -> None:
    moved = with_member(THREE, "n2", ("elsewhere", 1), as_voter=True)
    assert moved.get("n2") == Member("n2", "elsewhere", 1, disk_id="")
    assert with_member(THREE, "n2", ("n2", 0), as_voter=False) == config_of(["n0", "n1"], ["n2"])
    with pytest.raises(MembershipConflict, match="already has this address"):
        with_member(THREE, "n2", ("n1", 0), as_voter=True)


def test_members_that_swapped_addresses_move_together() -> None:
    swapped = with_address_vacated(THREE, "n1", {"n1": ("n2", 0), "n2": ("n1", 0)})
    assert [member.host for member in swapped.members] == ["n0", "n2", "n1"]
    assert with_address_vacated(THREE, "n1", {"n1": ("n2", 0)}) == THREE


def test_last_voter_can_be_neither_removed_nor_drained() -> None:
    config = config_of(["n0"], learners=["n1"])
    with pytest.raises(MembershipConflict, match="only voter"):
        without_member(config, "n0")
    with pytest.raises(MembershipConflict, match="only voter"):
        with_drained(config, "n0", is_drained=True)


def test_learner_with_a_new_disk_keeps_its_future_role() -> None:
    for becomes_voter in (False, True):
        config = THREE.put(Member("n3", "n3", 0, False, "old disk", becomes_voter))
        changed = next_automatic_change(config, {"n3": "new disk"}, lambda learner: True)
        assert changed == THREE.put(Member("n3", "n3", 0, False, "new disk", becomes_voter))


def test_only_the_survivor_votes_in_a_recovered_cluster() -> None:
    config = config_of(["n0", "n1", "n2"], learners=["n3", "n4"])
    config = with_member(config, "n4", ("n4", 0), as_voter=True)
    addresses = {name: (name, 1) for name in ("n0", "n1", "n3", "n4", "n5")}
    recovered = bootstrap_members(config, addresses, survivor="n0", disk_id="its disk")
    assert recovered.voters() == {"n0": "its disk"}
    assert [member.id for member in recovered.members] == list(addresses)
    assert [member.id for member in recovered.members if member.becomes_voter] == ["n1", "n4", "n5"]
    assert recovered.former == ("n2",)


def test_node_is_admitted_by_any_config_that_may_still_be_committed() -> None:
    members = Members("n0", "", Config(()))
    members.add(5, THREE)
    members.record_peer_config("n1", 4, ("n0", "n1", "removed"))
    members.record_peer_config("n2", 5, ("n0", "n2", "added"))
    admitted = filter(members.may_be_member, ["n1", "removed", "added", "stranger"])
    assert list(admitted) == ["n1", "added"]

    members.record_peer_config("n2", 6, ("n0", "n2"))
    members.add(6, THREE.without("n2").without("n1"))
    assert not members.may_be_member("n1"), "with a leader, a replaced config admits nobody"
    changes = members.changes
    members.mark_applied(6)
    assert members.changes > changes
    assert not members.may_be_member("n2"), "its own report must not keep a removed node"


def test_joining_node_is_a_member_only_while_its_log_lists_it() -> None:
    assert Members("n0", "", THREE).is_listed
    members = Members("n0", "", config_of(["n0"]), joins=True)
    assert not members.is_listed
    assert not members.bootstraps_alone
    members.add(1, THREE)
    assert members.is_listed
    members.add(2, THREE.without("n0"))
    assert not members.is_listed
    assert not members.is_drained


def test_recovered_cluster_awaits_a_majority_of_its_intended_voters_once() -> None:
    def promoted(config: Config, node: str) -> Config:
        return config.put(Member(node, node, 1))

    addresses = {f"n{number}": (f"n{number}", 1) for number in range(6)}
    recovered = bootstrap_members(config_of(["n0"], learners=["n5"]), addresses, "n0", "its disk")
    alone = with_wait_for_voters(recovered, is_wanted=True)
    two_of_five = promoted(alone, "n1")
    two_of_four = two_of_five.without("n4")
    assert [each.awaits_voters for each in (alone, two_of_five, two_of_four)] == [True] * 3
    assert not promoted(two_of_five, "n2").awaits_voters
    assert not with_member(two_of_four, "n3", ("n3", 1), as_voter=False).awaits_voters

    two_of_three = two_of_four.without("n3")
    assert not two_of_three.awaits_voters
    with_new_disk = two_of_three.put(Member("n1", "n1", 1, is_voter=False, becomes_voter=True))
    assert not with_new_disk.awaits_voters

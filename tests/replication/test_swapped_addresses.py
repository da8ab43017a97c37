"""Members that have taken each other's addresses move in one change."""

from __future__ import annotations

from contextlib import suppress

import pytest

from cute_logger.replication.errors import MembershipConflict, OutcomeUnknown
from cute_logger.replication.raft.members import Config, Member, with_address_vacated
from support.replicas import MakeCluster

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("announced", "expected"),
    [
        ({"a": 2, "b": 1, "c": 9}, [2, 1, 3]),
        ({"a": 2, "b": 3, "c": 1}, [2, 3, 1]),
        ({"a": 2, "b": 9}, [2, 9, 3]),
        ({"a": 2}, [1, 2, 3]),
        ({"a": 2, "b": 2}, [1, 2, 3]),
        ({"a": 2, "b": 3}, [1, 2, 3]),
    ],
)
def test_only_members_in_the_way_move(announced: dict[str, int], expected: list[int]) -> None:
    config = Config.of(Member(name, "host", port) for port, name in enumerate("abc", 1))
    addresses = {name: ("host", port) for name, port in announced.items()}
    assert [
        member.port for member in with_address_vacated(config, "a", addresses).members
    ] == expected


async def test_advised_commands_correct_a_swap(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster()
    await cluster.stop()
    addresses = cluster.addresses
    addresses["n1"], addresses["n2"] = addresses["n2"], addresses["n1"]
    await cluster.start()
    await cluster.append(b"x")
    leader = await cluster.leader()
    with pytest.raises(MembershipConflict, match="already has this address"):
        await leader.members.add("n4", addresses["n1"], None, timeout_s=60)
    with suppress(OutcomeUnknown):  # the nodes connect again, which can cause an election
        await leader.members.add("n1", addresses["n1"], None, timeout_s=60)
    await cluster.append(b"y")
    leader = await cluster.leader()
    for name in ("n1", "n2"):
        await leader.members.add(name, addresses[name], None, timeout_s=60)
    members = leader._engine.core.members.newest.members
    assert {member.id: member.address for member in members} == addresses
    for name in addresses:
        assert await cluster.values(name) == [b"x", b"y"]

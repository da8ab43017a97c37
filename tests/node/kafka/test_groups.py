"""Kafka groups: members that the leader does not know, below feature level 6; and offsets."""

from __future__ import annotations

from typing import Any

import pytest

from cute_logger.node.kafka.protocol.errors import NOT_COORDINATOR, POLICY_VIOLATION
from support.applied import lower
from support.kafka import kafka, of, one

UNKNOWN_MEMBER, REBALANCE_IN_PROGRESS = 25, 27
BILLING = {"group": "billing", "instance": None, "member": "reader-1", "generation": 7}
"""A member as the previous leader knew it."""


async def test_unknown_member_commits_its_progress_and_rejoins(old_node: Any) -> None:
    """A member that is told it is unknown would reread the records that it
    had not committed yet."""
    node = old_node
    await node.create("orders")
    async with kafka(node.config.http) as end:
        assert (await end.ask("Heartbeat", **BILLING))["error"] == REBALANCE_IN_PROGRESS
        never_joined = BILLING | {"generation": 0}
        assert (await end.ask("Heartbeat", **never_joined))["error"] == UNKNOWN_MEMBER
        place = of("orders", offset=5, leader_epoch=-1, metadata="")
        assert one((await end.ask("OffsetCommit", **BILLING, topics=place))["topics"])["error"] == 0
        joining = BILLING | {
            "session_ms": 60_000,
            "rebalance_ms": 60_000,
            "protocol_type": "consumer",
            "protocols": [{"name": "range", "metadata": []}],
            "reason": None,
        }
        joined = await end.ask("JoinGroup", **joining)
        assert (joined["error"], joined["generation"]) == (0, 1)
        assert joined["member"] == joined["leader"]
        refused = await node.refused("DELETE", "/v1/groups/billing", "lease_lost")
        assert "the group billing has consumers" in refused["detail"]


async def test_commit_over_the_offset_limit_gets_a_non_retriable_error(
    node: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    lower(monkeypatch, "positions", 1)
    await node.create("orders")
    nobody = {"instance": None, "member": "", "generation": -1}
    place = of("orders", offset=5, leader_epoch=-1, metadata="")
    async with kafka(node.config.http) as end:
        for group, error in (("a", 0), ("b", POLICY_VIOLATION), ("a", 0)):
            answer = await end.ask("OffsetCommit", group=group, **nobody, topics=place)
            assert one(answer["topics"])["error"] == error


@pytest.mark.parametrize("level", [5, 6])
async def test_negative_offset_is_stored_from_level_6(node: Any, level: int) -> None:
    """kafkajs commits a negative offset to start over,
    on request or when its records were removed."""
    await node.create("orders")
    node.replica._engine.level = level
    node.replica._engine.machine.set_feature_level(level)
    nobody = {"group": "billing", "instance": None, "member": "", "generation": -1}
    async with kafka(node.config.http) as end:
        for offset, told in ((5, 5), (-2, -2 if level >= 6 else -1), (-1, -1)):
            place = of("orders", offset=offset, leader_epoch=-1, metadata="")
            answer = await end.ask("OffsetCommit", **nobody, topics=place)
            assert one(answer["topics"])["error"] == 0
            asked = [{"name": "orders", "partitions": [0]}]
            answer = await end.ask("OffsetFetch", 5, group="billing", topics=asked)
            assert one(answer["topics"])["offset"] == told


async def test_a_follower_refuses_the_offset_of_each_partition(cluster: list[Any]) -> None:
    """aiokafka reads only per-partition errors,
    and would otherwise assume that nothing is committed."""
    asked = [{"name": "orders", "partitions": [0]}]
    async with kafka(cluster[1].config.http) as end:
        for version in (1, 3):
            answer = await end.ask("OffsetFetch", version, group="billing", topics=asked)
            assert one(answer["topics"])["error"] == NOT_COORDINATOR

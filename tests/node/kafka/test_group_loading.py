"""A new leader loads Kafka's groups in steps, and no request sees one missing."""

from __future__ import annotations

import pytest

from cute_logger.node.kafka.groups import coordinator as coordinator_module
from cute_logger.node.kafka.groups.coordinator import Coordinator
from cute_logger.node.kafka.protocol.errors import Refusal
from cute_logger.replication.model.group_metadata import GroupMetadata, MemberRow

pytestmark = pytest.mark.slow

MEMBER = MemberRow("m", None, "client", "host", 600_000, 600_000, {"range": b""})
NAMES = [f"g{number}" for number in range(6)]


@pytest.fixture
async def coordinator(node, monkeypatch):
    """A coordinator that has loaded nothing yet, and takes one group in each step."""
    await node.create("s")
    metadata = GroupMetadata(1, "consumer", "range", "m", members={"m": MEMBER})
    for name in NAMES:
        await node.replica.group_metadata.put(
            name, metadata, after=None, displaced=(), timeout_s=60
        )
    monkeypatch.setattr(coordinator_module, "STEP_BYTES", 1)
    coordinator = Coordinator(node.context)
    yield coordinator
    coordinator.close()
    assert coordinator.room.taken == 0


async def test_unloaded_groups_are_found_and_count_for_the_limits(coordinator, monkeypatch):
    monkeypatch.setattr(coordinator_module, "GROUPS_MAX", len(NAMES))
    assert len(coordinator.groups()) < len(NAMES)
    assert coordinator.has_members("g5")
    assert list(coordinator.get("g4").members) == ["m"]
    assert coordinator.room.taken == len(NAMES) * MEMBER.size
    with pytest.raises(Refusal, match="too many groups"):
        coordinator.find("new")


async def test_listing_waits_for_all_groups(coordinator):
    await coordinator.load_all()
    assert list(coordinator.groups()) == NAMES


async def test_groups_without_requests_are_loaded_so_that_their_sessions_expire(node, coordinator):
    await node.until(lambda: list(coordinator.groups()) == NAMES)

"""Mistaken requests get the responses of Apache Kafka, and leave nothing behind."""

from __future__ import annotations

from typing import Any

import pytest

from cute_logger.node.kafka.handlers.settings import to_stream_config
from support.kafka import kafka, of, one

pytestmark = pytest.mark.slow

OFFSET_OUT_OF_RANGE, INCONSISTENT_GROUP_PROTOCOL = 1, 23


async def test_fetch_does_not_count_a_negative_offset_from_the_end(node: Any) -> None:
    await node.create("s")
    await node.append("s", "a", "b", "c")
    fields = {"replica": -1, "wait_ms": 0, "bytes_min": 1, "bytes_max": 999, "isolation": 0}
    async with kafka(node.config.http) as end:
        response = await end.ask("Fetch", 4, **fields, topics=of("s", offset=-2, bytes_max=999))
    assert one(response["topics"])["error"] == OFFSET_OUT_OF_RANGE


async def test_heartbeat_creates_no_group(node: Any) -> None:
    async with kafka(node.config.http) as end:
        await end.ask("Heartbeat", group="g", generation=1, member="m")
        assert (await end.ask("ListGroups"))["groups"] == []
        assert (await end.ask("DescribeGroups", 0, groups=["g"]))["groups"][0]["state"] == "Dead"


async def test_consumer_with_another_assignor_gets_no_id_that_rebalances_wait_for(
    node: Any,
) -> None:
    fields = {"group": "g", "session_ms": 600_000, "member": "", "protocol_type": "consumer"}
    async with kafka(node.config.http) as end:
        for version, assignor, error in (3, "range", 0), (9, "other", INCONSISTENT_GROUP_PROTOCOL):
            protocols = [{"name": assignor, "metadata": []}]
            joined = await end.ask("JoinGroup", version, **fields, protocols=protocols)
            assert joined["error"] == error


def test_segment_size_beyond_the_limit_is_lowered() -> None:
    assert to_stream_config({"segment.bytes": str(2**31 - 1)}, 3)["segment.bytes"] == 2**30

"""A compacted stream shows its default `segment.ms`, and a repeated creation still succeeds."""

from __future__ import annotations

from typing import Any

from cute_logger.commands.admin.settings import defaults_for, differences
from support.kafka import kafka

STREAM = "/v1/streams/profiles"
WEEK_MS = 604_800_000
COMPACT = {"cleanup.policy": "compact"}


async def test_default_is_shown_and_follows_the_policy(node: Any) -> None:
    created = await node.call("PUT", STREAM, status=201, json={"config": COMPACT})
    (listed,) = (await node.call("GET", "/v1/streams", status=200))["streams"]
    assert created["config"]["segment.ms"] == listed["config"]["segment.ms"] == WEEK_MS
    async with kafka(node.config.http) as end:
        resource = {"type": 2, "name": "profiles", "settings": ["segment.ms"]}
        described = await end.ask("DescribeConfigs", resources=[resource])
    assert described["resources"][0]["settings"][0]["value"] == str(WEEK_MS)
    changes = {"config": {"cleanup.policy": "delete"}}
    assert (await node.call("PATCH", STREAM, status=200, json=changes))["config"][
        "segment.ms"
    ] == -1


async def test_creation_is_repeated_with_either_value(node: Any) -> None:
    shown = (await node.call("PUT", STREAM, status=201, json={"config": COMPACT}))["config"]
    for config in COMPACT, COMPACT | {"segment.ms": -1}, shown:
        await node.call("PUT", STREAM, status=200, json={"config": config})
        assert differences(shown, config) == []
    assert [each.setting for each in differences(shown, defaults_for(shown))] == ["cleanup.policy"]
    other = {"config": COMPACT | {"segment.ms": 1000}}
    refusal = await node.call("PUT", STREAM, status=409, json=other)
    assert list(refusal["differs"]) == ["segment.ms"]

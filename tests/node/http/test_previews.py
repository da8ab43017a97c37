"""The preview of new settings estimates what they remove, and changes nothing."""

from __future__ import annotations

import time
from types import SimpleNamespace

from cute_logger.node.http.handlers import previews
from support.waiting import until

STREAM = "/v1/streams/clicks"
HOUR_MS = 3_600_000


async def test_preview_has_an_estimate_for_each_setting(node, monkeypatch) -> None:
    async def append(count: int) -> None:
        records = [{"value": "a", "timestamp": 1_700_000_000_000}] * count
        await node.call("POST", f"{STREAM}@1/records", status=200, json={"records": records})

    await node.call("PUT", STREAM, status=201, json={"partitions": 2})
    await append(4)
    since = (await node.call("GET", f"{STREAM}@1", status=200))["last_timestamp"] + 2
    await until(lambda: time.time() * 1000 > since + 2, "a later time")
    await append(7)
    monkeypatch.setattr(previews, "time", SimpleNamespace(time=lambda: (since + HOUR_MS) / 1000))
    described = await node.call("GET", f"{STREAM}@1", status=200)
    for setting, value, before, is_upper_bound in (
        ("retention.ms", "1h", 4, True),
        ("retention.ms", "2h", 0, True),
        ("retention.records", 2, 9, True),
        ("retention.bytes", 0, 11, False),
        ("cleanup.policy", "compact", 11, True),
    ):
        body = {"config": {setting: value}}
        assert await node.call("POST", f"{STREAM}/preview", status=200, json=body) == {
            "removals": [
                {"stream": "clicks@0", "before": 0, "is_upper_bound": True},
                {"stream": "clicks@1", "before": before, "is_upper_bound": is_upper_bound},
            ],
            "enables_compaction": value == "compact",
            "lowered_limits": [] if value == "compact" else [setting],
        }
    assert await node.call("GET", f"{STREAM}@1", status=200) == described


async def test_preview_refuses_bad_input(node) -> None:
    await node.refused("POST", f"{STREAM}/preview", "unknown_stream", json={"config": {}})
    await node.call("PUT", STREAM, status=201)
    body = {"config": {"retention.ms": "soon"}}
    await node.refused("POST", f"{STREAM}/preview", "invalid_request", json=body)

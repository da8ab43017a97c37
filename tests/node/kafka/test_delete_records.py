"""DeleteRecords removes no current values of a table, as in Kafka."""

from __future__ import annotations

from typing import Any

import pytest

from support.kafka import kafka, of, one

POLICY_VIOLATION = 44


@pytest.mark.parametrize(
    ("policy", "error"), [("compact", POLICY_VIOLATION), ("compact,delete", 0), ("delete", 0)]
)
async def test_policy_must_allow_deletion(node: Any, policy: str, error: int) -> None:
    await node.create("prices", **{"cleanup.policy": policy})
    records = {"records": [{"key": "pear", "value": "3.20"}]}
    await node.call("POST", "/v1/streams/prices/records", status=200, json=records)
    async with kafka(node.config.http) as end:
        response = await end.ask("DeleteRecords", topics=of("prices", offset=-1), timeout_ms=60_000)
    assert one(response["topics"])["error"] == error
    assert len((await node.read("prices"))["records"]) == (1 if error else 0)

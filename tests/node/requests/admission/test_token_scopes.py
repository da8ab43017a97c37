"""A token for some streams has to name its groups."""

from __future__ import annotations

import pytest


@pytest.mark.parametrize("streams", [["orders"], ["orders*", "*s"], []])
@pytest.mark.parametrize("role", ["read", "write"])
async def test_limited_streams_without_groups_are_refused(node, role, streams) -> None:
    body = {"name": "t", "role": role, "streams": streams}
    problem = await node.refused("POST", "/v1/tokens", "invalid_request", json=body)
    assert problem["field"] == "groups"
    assert (await node.call("GET", "/v1/tokens", status=200))["tokens"] == []


@pytest.mark.parametrize(
    ("fields", "groups"),
    [({}, ["*"]), ({"streams": ["*"]}, ["*"]), ({"streams": ["orders"], "groups": []}, [])],
)
async def test_groups_of_an_accepted_token(node, fields, groups) -> None:
    await node.call("POST", "/v1/tokens", status=200, json={"name": "t", "role": "read", **fields})
    (token,) = (await node.call("GET", "/v1/tokens", status=200))["tokens"]
    assert token["groups"] == groups

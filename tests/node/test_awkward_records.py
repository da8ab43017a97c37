"""Every record that a node acknowledges can be indexed and read in every way."""

from __future__ import annotations

import base64

import pytest

from cute_logger.common.headers import HEADER_LIST
from support import awkward

from .conftest import Node


async def test_forged_header_lists_are_indexed_and_served_after_a_restart(node: Node) -> None:
    await node.create("s")
    index = {"kind": "btree", "on": "header:tags[]"}
    await node.call("PUT", "/v1/streams/s/indexes/tag", status=201, json=index)
    sent = [{"tags": "x", HEADER_LIST: text} for text in awkward.ODD_HEADER_LISTS]
    records = [{"value": "v", "headers": headers} for headers in sent]
    await node.call("POST", "/v1/streams/s/records", status=200, json={"records": records})
    for _ in range(2):
        found = await node.call("GET", "/v1/streams/s/search?index=tag&eq=x", status=200)
        assert [record["offset"] for record in found["records"]] == [*range(len(sent))]
        assert (await node.read("s"))["records"][0]["headers"] == sent[0]
        await node.restart()


@pytest.mark.parametrize("kind", ["btree", "bloom"])
async def test_a_condition_sees_a_record_with_an_awkward_other_field(node: Node, kind: str) -> None:
    await node.create("s")
    index = {"kind": kind, "on": "value:/id"}
    await node.call("PUT", "/v1/streams/s/indexes/id", status=201, json=index)
    for number, other in enumerate(awkward.ODD_JSON):
        name = number if number % 2 else 10**400 + number
        value = base64.b64encode(b'{"other": %s, "id": %d}' % (other, name)).decode()
        query = {"any": [[{"index": "id", "eq": name}]]}
        body = {"records": [{"value_b64": value}], "if": {"no_match": query | {"after": -1}}}
        await node.call("POST", "/v1/streams/s/records", status=200, json=body)
        await node.refused("POST", "/v1/streams/s/records", "condition_failed", json=body)
        found = await node.call("POST", "/v1/streams/s/search", status=200, json=query)
        assert [record["offset"] for record in found["records"]] == [number]

"""A number in a term also means the text that spells it, with and without an index."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator

import pytest

from cute_logger.client import AsyncClient, ConditionFailed, InvalidRequest, NoMatch
from support.command import cute_here

VALUES = [150, "150", "99", "1.50", 1.5, "1.5", "+700", True, "true", "9ms"]
SEARCH = "/v1/streams/s/search"


@pytest.fixture
async def log(node) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(node.config.http_url) as client:
        await client.produce("s", [json.dumps({"ms": each}) for each in VALUES], create=True)
        yield client


@pytest.mark.parametrize("kind", [None, "btree", "bloom"])
async def test_index_and_scan_agree(node, log, kind) -> None:
    if kind:
        await log.create_index("s", "ms", "value:/ms", kind=kind)
    for where, expected in {
        "ms>100": [0, 1, 6],
        "ms~>100": [0, 1, 6],
        "ms=150": [0, 1],
        'ms="150"': [1],
        "ms=1.50": [3, 4],
        "ms=true": [7, 8],
        "ms!=150,true": [2, 3, 4, 5, 6, 9],
    }.items():
        assert [each.offset for each in await log.read("s", where=where)] == expected, where
        assert [each.offset for each in (await log.query("s", where=where)).records] == expected
        assert (await log.count("s", where=where)).total == len(expected)
        done = await cute_here("search", "s", where, "--json", "--server", node.config.http_url)
        assert [json.loads(line)["offset"] for line in done.stdout.splitlines()] == expected, where
    if kind:
        assert [each.offset async for each in log.search("s", "ms", eq=150)] == [0, 1]
        assert [each.offset for each in (await log.query("s", {"ms": 150})).records] == [0, 1]
        exact = {"any": [[{"index": "ms", "eq": 150, "type": "json"}]]}
        assert len((await node.call("POST", SEARCH, status=200, json=exact))["records"]) == 1


async def test_range_of_numbers_is_refused_only_if_it_would_miss_a_text(node, log) -> None:
    await log.create_index("s", "ms", "value:/ms")
    for bounds, instead in ({"ge": 600}, "'ms>=600'"), ({"ge": 2, "lt": 100}, "'ms>=2' 'ms<100'"):
        with pytest.raises(InvalidRequest, match=f"stored as text.*{instead}"):
            await log.search_page("s", "ms", **bounds)
    await log.produce("s", '{"ms": 900}')
    assert [each.offset async for each in log.search("s", "ms", ge=701)] == [len(VALUES)]
    page = await node.call("GET", f"{SEARCH}?index=ms&ge=100&type=json", status=200)
    assert [each["offset"] for each in page["records"]] == [0, len(VALUES)]


@pytest.mark.parametrize("name", ["4711", "true", "null", "1e3", " 7", '"ann"', "ann"])
async def test_name_is_registered_once_without_a_type(node, log, name) -> None:
    await log.create_index("s", "name", "value:/name")
    body = {
        "records": [{"value": json.dumps({"name": name})}],
        "if": {"no_match": {"index": "name", "eq": name, "after": -1}},
    }
    await node.call("POST", "/v1/streams/s/records", status=200, json=body)
    await node.refused("POST", "/v1/streams/s/records", "condition_failed", json=body)
    with pytest.raises(ConditionFailed):
        await log.produce("s", "{}", only_if=NoMatch("name", name, -1))

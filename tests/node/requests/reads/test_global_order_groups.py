"""The parameter `group` of the global order, which leaves out what a group has committed."""

# ruff: noqa: F811  # the fixtures are imported

from __future__ import annotations

import pytest

from cute_logger.client import AsyncClient, Record

from .test_global_order import log, node, paged  # noqa: F401

ROOT = "a-root-token-of-this-test"


@pytest.mark.parametrize("query", [{}, {"limit": 1}, {"contains": "-"}, {"key": "k"}])
async def test_records_below_each_offset_are_left_out(node, log, query):
    await log.create_stream("t", partitions=3)
    for number in range(2):
        for partition in range(3):
            batch = [Record(b"%d-%d" % (partition, 2 * number + at), b"k") for at in range(2)]
            await log.produce(f"t@{partition}", batch)
    await log.commit_offset("g", "t@0", 4)
    await log.commit_offset("g", "t@1", 1)
    unread = [each["value"] for each in await paged(node, streams="t", group="g", **query)]
    assert unread == ["1-1", "2-0", "2-1", "1-2", "1-3", "2-2", "2-3"]
    for others in {}, {"group": "unknown"}:
        assert len(await paged(node, streams="t", **others, **query)) == 12


@pytest.mark.parametrize(
    ("query", "accept"),
    [
        ("group=", "*/*"),
        ("group=a/b", "*/*"),
        ("group=g&order=desc", "*/*"),
        ("group=g&from_time=-10m", "*/*"),
        ("group=g&to_time=-10m", "*/*"),
        ("group=g&until=-10m", "*/*"),
        ("group=g", "text/event-stream"),
        ("group=g", "application/x-ndjson"),
    ],
)
async def test_refused_where_it_cannot_work(node, query: str, accept: str):
    path, headers = f"/v1/log?{query}", {"Accept": accept}
    problem = await node.refused("GET", path, "invalid_request", headers=headers)
    assert problem["field"] == "group"


async def test_token_must_cover_the_group(start_node, tmp_path):
    (path := tmp_path / "root").touch(mode=0o600)
    path.write_text(ROOT)
    node = await start_node(root_token_file=str(path))
    async with AsyncClient([node.config.http_url], token=ROOT) as log:
        token = await log.create_token("reader", "read", streams=["t"], groups=["mine"])
    headers = {"Authorization": f"Bearer {token}"}
    await node.call("GET", "/v1/log?streams=t&group=mine", status=200, headers=headers)
    await node.refused("GET", "/v1/log?streams=t&group=theirs", "forbidden", headers=headers)

"""A name in a listing or a description means the same in the next call."""

from __future__ import annotations

import asyncio
import copy
import json
import pickle  # noqa: TID251 - of what this test has made
from collections.abc import AsyncIterator
from dataclasses import asdict, replace
from typing import Any

import pytest

from cute_logger import AsyncClient, Forbidden, PartitionRequired, StreamInfo, UnknownStream
from cute_logger.client.api import streams as stream_calls
from support.command import cute_here

OFFSETS = "log_start_offset", "high_watermark", "tombstones_from"
SIZES = {"t@0": 2, "t@1": 5, "t@2": 0, "t-a@0": 1, "t-a@1": 0, "t-b": 3, "u": 0}


@pytest.fixture(params=["current", "older"])
def node_form(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """An older node ignores the header that asks for the current form."""
    if request.param == "older":
        monkeypatch.setattr("cute_logger.client.api.listings.WHOLE_TOPICS_HEADER", "Unknown")
    return request.param


@pytest.fixture
async def log(node: Any) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(node.config.http_url) as client:
        for name, count in {"t": 3, "t-a": 2, "t-b": 1, "u": 1}.items():
            await client.create_stream(name, partitions=count)
        for name in sorted(filter(SIZES.get, SIZES), key=SIZES.__getitem__):  # `t@1` comes last
            await asyncio.sleep(0.002)
            await client.produce(name, ["v"] * SIZES[name])
        yield client


async def test_listing_has_each_partition_once_and_in_order(log: AsyncClient, node_form: str):
    listed = await log.streams("t*,u")
    assert [(each.name, each.records) for each in listed] == sorted(SIZES.items())
    assert {each.name: (await log.count(each.name)).total for each in listed} == SIZES
    for each in listed:
        assert await log.stream(each.name) == replace(each, partitions=())
    assert [each.name for each in listed if each.partitions] == ["t-a@0", "t@0"]
    assert [each.name for each in await log.streams("t@0,t-b@0")] == ["t-b", "t@0"]
    assert (await log.stream("t-b@0")).name == "t-b"


async def test_topic_has_totals_and_no_offsets(log: AsyncClient, node_form: str):
    await log.trim("t@1", 1)
    parts = await log.streams("t")
    for info in (
        await log.stream("t"),
        await log.create_stream("t"),
        await log.create_stream("t", {"retention.records": 9}, exist_ok=True),
        await log.alter_stream("t", {"retention.records": 99}),
        await log.alter_stream("t", partitions=3),
    ):
        assert (info.name, info.id, info.partitions) == ("t", parts[0].id, ["t@0", "t@1", "t@2"])
        assert (info.records, info.last_timestamp) == (6, parts[1].last_timestamp)
        assert info.bytes == sum(each.bytes for each in parts)
        assert info.segments == sum(each.segments for each in await log.streams("t"))
        for field in OFFSETS:
            with pytest.raises(PartitionRequired, match=f"no {field}.*t@0"):
                getattr(info, field)
    grown = await log.alter_stream("t-b", partitions=2)
    assert (grown.records, grown.partitions) == (3, ["t-b@0", "t-b@1"])


async def test_description_of_a_topic_is_an_ordinary_value(log: AsyncClient):
    info, plain = await log.stream("t"), await log.stream("t-b")
    assert isinstance(info, StreamInfo)
    assert asdict(info).keys() == asdict(plain).keys() - {*OFFSETS}
    assert "records=7" in repr(info)
    assert info == pickle.loads(pickle.dumps(info)) == copy.deepcopy(info) == await log.stream("t")
    assert info != replace(info, records=8)
    assert info != await log.stream("t@0")
    assert StreamInfo(**asdict(plain)) == plain


async def test_topic_is_trimmed_until_its_latest_trim(log: AsyncClient):
    assert (await log.stream("t")).trimmed_until is None
    for name in "t@0", "t@1":
        await log.trim(name, 1)
        until = (await log.stream(name)).trimmed_until
        assert until
        assert (await log.stream("t")).trimmed_until == until


async def test_topic_needs_no_listing(log: AsyncClient, node_form: str, monkeypatch):
    """A gateway may admit only the routes of one stream."""

    async def refuse(*_: object) -> None:
        assert node_form == "older"
        raise Forbidden("no listings")

    monkeypatch.setattr(stream_calls, "list_streams", refuse)
    assert (await log.stream("t")).records == 7
    assert (await log.stream("t@0")).name == "t@0"


@pytest.mark.parametrize("node_form", ["older"], indirect=True)
async def test_totals_are_never_those_of_a_successor(node, log, node_form, monkeypatch):
    list_streams, replacements = stream_calls.list_streams, []

    async def replace_and_list(*arguments: Any) -> list[StreamInfo]:
        if replacements and replacements.pop():
            await log.delete_stream("t")
            await node.call("PUT", "/v1/streams/t", json={"partitions": 2}, status=201)
        return await list_streams(*arguments)

    monkeypatch.setattr(stream_calls, "list_streams", replace_and_list)
    replacements.append(True)
    with pytest.raises(UnknownStream):
        await log.stream("t")
    replacements.append(True)
    assert await log.create_stream("t") == await log.stream("t")


async def test_follower_forwards_the_request_for_totals(cluster: Any):
    for node in cluster:
        headers, body = {"Cute-Whole-Topics": "1"}, {"partitions": 2}
        path = f"/v1/streams/{node.config.id}"
        created = await node.call("PUT", path, json=body, headers=headers, status=201)
        assert (created["records"], "high_watermark" in created) == (0, False)


async def test_http_changes_its_form_only_on_request(node: Any, log: AsyncClient):
    async def get(path: str) -> dict[str, Any]:
        return await node.call("GET", f"/v1/streams{path}", status=200)

    first = await get("/t")
    assert (first["name"], first["high_watermark"], "records" in first) == ("t", 2, False)
    assert (await get("/t@0"))["name"] == (await get("?streams=t"))["streams"][0]["name"] == "t"

    topic = await get("/t?whole_topics=1")
    assert (topic["name"], topic["records"], topic.keys() & {*OFFSETS}) == ("t", 7, set())
    for method in "PUT", "PATCH":
        path = "/v1/streams/t?whole_topics=1"
        assert await node.call(method, path, json={"partitions": 3}, status=200) == topic
    first = await get("/t@0?whole_topics=1")
    assert (first["name"], first["high_watermark"], first["records"]) == ("t@0", 2, 2)
    listed = await get("?whole_topics=1&streams=t*,u")
    assert [(each["name"], each["records"]) for each in listed["streams"]] == sorted(SIZES.items())
    busiest = await get("?whole_topics=1&streams=t*&totals=1&limit=1&prefer=recent")
    assert [each["name"] for each in busiest["streams"]] == ["t@0"]
    assert busiest["totals"]["t"]["records"] == 7


async def test_commands_show_the_same(node: Any, log: AsyncClient, node_form: str):
    async def run(line: str) -> str:
        done = await cute_here(*line.split(), CUTE_SERVER=node.config.http_url)
        assert done.code == 0, done.stderr
        return done.stdout.decode()

    assert [row.split()[0] for row in (await run("stream ls t*,u")).splitlines()] == sorted(SIZES)
    listed = json.loads(await run("stream ls t*,u --json"))["streams"]
    assert {each["name"]: each["records"] for each in listed} == SIZES
    for line in "info t", "create t", "alter t --config retention.records=99":
        topic = json.loads(await run(f"stream {line} --json"))
        assert (topic["name"], topic["records"], topic.keys() & {*OFFSETS}) == ("t", 7, set())
    assert "high_watermark" not in await run("stream info t")
    first = json.loads(await run("stream info t@0 --json"))
    assert (first["name"], first["high_watermark"]) == ("t@0", 2)
    refused = await cute_here("stream", "rm", "t@0", "--yes", CUTE_SERVER=node.config.http_url)
    assert refused.code
    assert (await log.stream("t")).records == 7

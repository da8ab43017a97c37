"""Searches of all partitions of a topic, whose indexes may exist on the first partition alone."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest

from cute_logger.client import AsyncClient, ConditionFailed, InvalidRequest, Record, UnknownKey
from cute_logger.replication.levels import ONE_LOG
from cute_logger.replication.streams.search import by_value
from support.background import until_settled
from support.command import cute_here

BASE = 1_769_000_000_000
NAMES = ["logs@0", "logs@1", "logs@2"]
SEARCH = "/v1/streams/logs/search"
ERRORS = [*range(0, 30, 2)]
"""The numbers of the matching records, by time. Record N is in partition N modulo 3."""
BY_PARTITION = sorted(ERRORS, key=lambda number: number % 3)
COMMITTED = [number for first in (2, 1, 0) for number in ERRORS if number % 3 == first]


def numbers(records: Any) -> list[int]:
    assert all(each.stream == NAMES[each.json()["n"] % 3] for each in records)
    return [each.json()["n"] for each in records]


@pytest.fixture
async def node(start_node, request) -> Any:
    """A node at the feature level in the indirect parameter; by default, one that merges."""
    level = getattr(request, "param", ONE_LOG)
    node = await start_node(feature_level_max=level)
    await node.until(lambda: node.replica.status.feature_level >= level)
    return node


@pytest.fixture
async def log(node) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(node.config.http_url) as client:
        await client.create_stream("logs", partitions=3)
        for first, name in reversed([*enumerate(NAMES)]):
            values = [{"n": n, "level": ("error", "info")[n % 2]} for n in range(first, 30, 3)]
            records = [Record.with_json(each, "k", timestamp=BASE + each["n"]) for each in values]
            await client.produce(name, records)
        await client.create_index("logs@0", "level", "value:/level")
        await client.create_index("logs@1", "level", "value:/n")  # the same name, another field
        await client.create_index("logs@2", "other-name", "value:/level")
        yield client


@pytest.mark.parametrize(
    ("node", "ordered"), [(ONE_LOG, COMMITTED), (ONE_LOG - 1, BY_PARTITION)], indirect=["node"]
)
async def test_search_covers_all_partitions(node, log, ordered) -> None:
    for terms in ({"eq": "error"}, {"prefix": "e"}, {"lt": "f"}):
        for partition in None, "all":
            found = log.search("logs", "level", partition=partition, limit=2, **terms)
            assert numbers([each async for each in found]) == ordered
    pages = log.query_pages("logs", {"level": "error"}, partition="all", limit=2)
    assert numbers([each async for page in pages for each in page.records]) == ordered
    pages = [await log.search_page("logs", "level", eq="error", partition=n) for n in (1, 2)]
    assert [numbers(page.records) for page in pages] == [BY_PARTITION[5:10], BY_PARTITION[10:]]
    assert pages[0].coverage == 0
    await until_settled(node.replica, "logs", "logs@2")
    coverage = (await log.search_page("logs", "level", eq="error")).coverage
    assert coverage == pytest.approx(2 / 3 if ordered is COMMITTED else 1)


async def test_client_of_the_previous_release_gets_one_partition_at_a_time(node, log) -> None:
    async def page_for(headers: dict[str, str]) -> dict[str, Any]:
        url, accept = node.url(f"{SEARCH}?index=level&eq=error"), {"Accept": "application/msgpack"}
        async with node.http.get(url, headers=accept | headers) as response:
            return msgspec.msgpack.decode(await response.read())

    page = await page_for({"User-Agent": "a proxy"})
    assert (page["stream"], len(page["records"]), page["cursor"]) == ("logs@0", 5, "1.")
    rest = log.search("logs", "level", eq="error", cursor=page["cursor"])
    assert numbers([each async for each in rest]) == BY_PARTITION[5:]
    page = await page_for({"Cute-Merged": "1"})
    assert (page["stream"], page["partitions"]) == ("logs", NAMES)
    assert [each["stream"] for each in page["records"]] == [NAMES[n % 3] for n in COMMITTED]


@pytest.mark.parametrize(
    ("node", "ordered"), [(ONE_LOG, COMMITTED), (ONE_LOG - 1, ERRORS)], indirect=["node"]
)
async def test_query_merges_partitions(log, ordered) -> None:
    item = {"level": "error"}
    result = await log.query("logs", item, partition="all")
    assert numbers(result.records) == ordered
    with pytest.raises(ConditionFailed):
        await log.produce("logs", "x", only_if=result.condition)
    newest = await log.query("logs", item, partition="all", order="desc", limit=4)
    assert numbers(newest.records) == ordered[::-1][:4]
    some = await log.query("logs", contains='"n":1', to_time=BASE + 12, partition="all")
    assert sorted(numbers(some.records)) == [1, 10, 11]
    assert numbers(await log.read_log("logs", contains='"n":28')) == [28]


@pytest.mark.parametrize("node", [ONE_LOG - 1], indirect=True)
async def test_request_skips_a_bounded_number_of_empty_partitions(node, log) -> None:
    await log.create_stream("wide", partitions=12)
    await log.produce("wide@10", "x")
    pages = log.query_pages("wide", contains="x", partition="all")
    found = [(page.stream, len(page.records)) async for page in pages]
    assert found == [("wide@7", 0), ("wide@10", 1), ("wide@11", 0)]


async def test_get_returns_the_last_commit_of_all_partitions(log) -> None:
    assert numbers([await log.get("logs", "k", partition="all")]) == [27]
    await log.produce("logs@1", [Record(None, "k", timestamp=BASE + 30)])
    for key, reason in (("k", "the key was deleted"), ("none", "no record has this key")):
        with pytest.raises(UnknownKey, match=f"{reason}$"):
            await log.get("logs", key, partition="all")


async def test_invalid_partitions_and_offsets_are_refused(node, log) -> None:
    search = f"{SEARCH}?index=level&eq=error&partition="
    for path, field in (
        (f"{search}3", "partition"),
        (f"{search}every", "partition"),
        (f"{search}all&cursor=3.", "cursor"),
        (f"{search}all&cursor=abc", "cursor"),
        ("/v1/streams/logs@1/keys/k?partition=all&as_of=1", "as_of"),
    ):
        assert (await node.refused("GET", path, "invalid_request"))["field"] == field
    body = {"any": [[]], "after": 1}
    await node.refused("POST", f"{SEARCH}?partition=all", "partition_required", json=body)
    await node.refused("GET", f"{SEARCH}?index=none&eq=1&partition=1", "unknown_index")


async def test_range_search_of_a_large_partition_asks_for_an_index(node, log, monkeypatch) -> None:
    monkeypatch.setattr(by_value, "TAIL_RECORDS_MAX", 5)
    with pytest.raises(InvalidRequest, match=r"logs@1 has no btree index on value:/level"):
        await log.search_page("logs", "level", prefix="e")
    words = ("--all-partitions", "--server", node.config.http_url)
    assert not (await cute_here("index", "create", "logs", "l", "value:/level", *words)).code
    for name in "logs", *NAMES[1:]:
        await node.until(lambda name=name: node.replica.indexes.info(name, "l").state == "ready")
    monkeypatch.undo()
    assert (await log.search_page("logs", "level", prefix="e", partition=1)).coverage == 1
    assert not (await cute_here("index", "rm", "logs", "l", *words)).code
    assert [len(await log.indexes(name)) for name in NAMES] == [1, 1, 1]


@pytest.mark.parametrize(
    ("node", "ordered", "in_range"),
    [(ONE_LOG, COMMITTED, COMMITTED), (ONE_LOG - 1, ERRORS, BY_PARTITION)],
    indirect=["node"],
)
async def test_search_command_covers_all_partitions(node, log, ordered, in_range) -> None:
    async def printed(*words: str) -> list[int]:
        done = await cute_here(*command, *words, "--all-partitions", "--json")
        lines = [json.loads(each) for each in done.stdout.splitlines()]
        assert (done.code, done.stderr) == (0, "")
        assert all(("index" in each) is (ordered is COMMITTED) for each in lines)
        return numbers([Record(each["value"], stream=each["stream"]) for each in lines])

    command = ("search", "--server", node.config.http_url, "logs")
    assert await printed("level=error") == await printed("level", "--eq", "error") == ordered
    assert await printed("level=error", "--desc", "--max", "2") == ordered[::-1][:2]
    assert await printed("level", "--prefix", "e") == in_range
    plain = await cute_here(*command, "level=error")
    assert (len(plain.stdout.splitlines()), plain.stderr) == (len(ERRORS), "")

"""Edge cases of the global order that could lose or duplicate records, or report a false gap."""

# ruff: noqa: F811  # the fixtures are imported

from __future__ import annotations

import time
from typing import Any

import pytest

from cute_logger.client import Gap, Record, TxAppend
from cute_logger.replication.errors import NoLeader
from cute_logger.replication.model.patterns import Patterns
from cute_logger.replication.streams.global_order import order

from .test_global_order import COMPACTED, compact, log, node, page, values  # noqa: F401
from .test_global_order_consumers import follow_log


async def test_descending_page_continues_below_its_cursor_after_compaction(node, log):
    await log.create_stream("o-state", COMPACTED)
    indexes = [
        (await log.produce("o-state", "x" * 1000, key="same" if number % 5 else f"k{number}")).index
        for number in range(40)
    ]
    for until in indexes:  # the node remembers where these pages end
        await page(node, order="desc", until=until, max_bytes=1)
    await compact(node, log)
    for index in indexes[1:]:
        assert (await page(node, order="desc", until=index - 1, max_bytes=1))["next"] < index - 1


async def test_emptied_offsets_do_not_hold_back_a_record_of_a_transaction(node, log):
    await log.create_stream("o-state", COMPACTED)
    for number in range(12):
        kept = TxAppend("o-state", [Record(b"x" * 1000, key) for key in (b"k%d" % number, b"same")])
        await log.transact([TxAppend("o-a", "first"), TxAppend("o-b", "second"), kept])
        await log.produce("o-state", "x" * 1000, key=f"next{number}")
    before = await log.read_log("o-*", order="desc", page_records=1)
    await compact(node, log)
    for until in [each.index - 1 for each in before[::-1] if (each.key or b"").startswith(b"next")]:
        found = await log.read_log("o-*", until=until, order="desc")
        assert found == [each for each in before if each in found]


async def test_cursors_within_an_entry_are_independent(node, log):
    first = await log.produce("o-a", "1")
    second = await log.produce("o-a", ["2", "3"])
    within = f"{second.index}.0.{second.stream_id.rpartition('-')[2]}.2"
    await page(node, after=first.index - 1, until=second.index - 1, within=within)
    assert values(await log.read_log("o-*", second.index - 1)) == ["2", "3"]


async def test_cursor_within_an_entry_the_node_lacks_is_not_dropped(node):
    query = {"after": 1, "within": "1000000.0.1.5"}
    await node.refused("GET", "/v1/log", "not_caught_up", params=query)


@pytest.mark.parametrize("way", ["asc", "desc"])
async def test_node_that_may_lack_the_end_of_a_range_refuses_the_read(node, log, monkeypatch, way):
    index = (await log.produce("o-a", "1")).index
    assert len((await page(node, until=10**6, order=way))["records"]) == 1

    async def cut_off(**_: Any) -> int:
        raise NoLeader("no leader confirmed the read in time")

    monkeypatch.setattr(node.replica.reads, "barrier", cut_off)
    query = {"order": way, "consistency": "local"}
    await node.refused("GET", "/v1/log", "no_leader", params={"until": 10**6, **query})
    for until in (index, time.time_ns() // 10**6 + 60_000):
        assert len((await page(node, until=until, **query))["records"]) == 1


@pytest.mark.parametrize(
    ("patterns", "matched"),
    [
        ("*2", "eu2 eu2@1"),
        ("t*1", ""),
        ("topic", "topic topic@1 topic@2"),
        ("topic@*", "topic topic@1 topic@2"),
        ("topic@0", "topic"),
        ("*@1,topic@2", "topic@1 topic@2 eu2@1"),
        ("_*@0", "_audit"),
    ],
)
def test_only_a_pattern_with_a_partition_looks_at_its_number(patterns, matched):
    names = ["topic", "topic@1", "topic@2", "eu2", "eu2@1", "_audit"]
    assert [*filter(Patterns(patterns).match, names)] == matched.split()


async def test_stream_created_after_the_range_leaves_no_gap_in_it(node, log):
    first, last = [(await log.produce("o-a", value)).index for value in "12"]
    began = (await log.produce("o-b", "deleted")).index
    await log.produce("o-c", "trimmed")
    await node.restart()
    pages = log.read_log_pages("o-*", until=last, page_records=1)
    assert values((await anext(pages)).records) == ["1"]
    await log.delete_stream("o-b")
    await log.trim("o-c", 1)
    assert [value async for each in pages for value in values(each.records)] == ["2"]
    await node.restart()
    assert values(await log.read_log("o-*", first, last, order="desc")) == ["2"]
    async with follow_log(node, after=first, until=last) as events:
        assert "gap" not in [each.kind for each in await events.rest()]
    with pytest.raises(Gap, match="o-b was deleted"):
        await log.read_log("o-*", first, began)


async def test_deleting_an_emptied_stream_adds_no_gap(node, log):
    first, *_ = [await log.produce("o-a", value) for value in "123"]
    await log.produce("o-b", "trimmed before the reader began")
    await log.trim("o-b", 1)
    told = (await page(node, after=first.index))["gaps"]
    pages = log.read_log_pages("o-*", page_records=1)
    await anext(pages)
    await log.delete_stream("o-b")
    assert [value async for each in pages for value in values(each.records)] == ["2", "3"]
    assert (await page(node, after=first.index))["gaps"] == told != []


async def test_a_read_from_the_beginning_searches_no_file(node, log, monkeypatch):
    for name in ("o-b", "o-a", "o-c"):
        await log.produce(name, name)
    await node.restart()
    node.replica._engine.machine.cache.resize(0)
    monkeypatch.setattr(order, "narrow_bounds", None)
    assert values(await log.read_log("o-*")) == ["o-b", "o-a", "o-c"]


async def test_a_groups_patterns_may_be_given_in_any_order(node, log):
    await log.transact([TxAppend("o-b", "1"), TxAppend("o-a", "2")])
    for _ in range(2):
        async with log.consume_log("o-b,o-a", group="g") as taken:
            assert values([await anext(taken), await anext(taken)]) == ["1", "2"]
            await taken.transact([])
        await log.commit_offset("g", "@o-b, o-a", 0)
    assert [each.stream for each in (await log.group("g")).streams] == ["@o-a,o-b"]

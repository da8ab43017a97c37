"""A reader that asks for them gets a gap for each tombstone that it has missed, and no other."""

# ruff: noqa: F811  # the fixtures are imported

from __future__ import annotations

from collections.abc import AsyncGenerator
from dataclasses import replace
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Gap, InvalidRequest, LogPage, Record
from cute_logger.client.global_order.options import LogOptions
from cute_logger.client.global_order.pages import LogPages
from cute_logger.common.partitioners import partition_of
from cute_logger.common.partitions import public_name

from .test_global_order import COMPACTED, log, node, page  # noqa: F401

PARTITIONS = 3
FILLERS = {
    f"t@{partition_of(key, PARTITIONS)}": key for key in (b"filler%d" % n for n in range(20))
}
"""A key for each partition."""
FIRST = LogOptions("t", limit=1, needs_tombstones=True)


@pytest.fixture
async def topic(log: AsyncClient) -> None:
    """The compacted topic `t` with the keys `gone` and `kept`, whose compaction is held back."""
    await log.create_stream("t", COMPACTED, partitions=PARTITIONS)
    for key in "gone", "kept":
        await log.produce("t", "1", key=key)


async def delete(log: AsyncClient, key: str = "gone") -> int:
    return (await log.produce("t", Record(None, key.encode()))).index


async def compact(node: Any, log: AsyncClient, *, keeps_tombstones: bool = False) -> None:
    """Compact all that the topic has. A second pass removes tombstones, and needs an append."""
    machine, partitions = node.replica._engine.machine, node.replica.topics.partitions("t")

    def is_done() -> bool:
        is_clean = all(each.cleaned_until == each.next_offset for each in partitions)
        return is_clean and not machine.backlog.compactions

    settings = {"min.compaction.lag.ms": 0, "max.compaction.lag.ms": 1000}
    await log.alter_stream("t", settings | {"delete.retention.ms": "1d" if keeps_tombstones else 0})
    await node.until(is_done)
    if not keeps_tombstones:
        for name in {each.stream for each in await log.read_log("t") if each.value is None}:
            await log.produce(name, "x", key=FILLERS[public_name(name)])
        await node.until(is_done)
    await log.alter_stream("t", {"min.compaction.lag.ms": "1d"})
    assert any(each.value is None for each in await log.read_log("t")) == keeps_tombstones


def keys(*found: LogPage) -> list[bytes | None]:
    return [
        record.key
        for each in found
        for record in each.records
        if record.key not in FILLERS.values()
    ]


def pages(log: AsyncClient, options: LogOptions) -> AsyncGenerator[LogPage]:
    return LogPages(log._source.log_pages, options, "raise").pages_to_end()


async def read_on(log: AsyncClient, options: LogOptions) -> tuple[list[bytes | None], str]:
    """Return the keys from a position to the end, and the cursor there."""
    found = [each async for each in pages(log, options)]
    return keys(*found), found[-1].cursor


async def test_cursor_before_a_removed_tombstone_has_a_gap(node, log, topic):
    _, before = await read_on(log, FIRST)
    index = await delete(log)
    _, past = await read_on(log, FIRST.at(before))
    await compact(node, log)
    with pytest.raises(Gap, match="compaction has removed tombstones from stream t@") as raised:
        await read_on(log, FIRST.at(before))
    assert (raised.value.facts["why"], raised.value.end) == ("compacted", index + 1)
    assert (await read_on(log, FIRST.at(past)))[0] == []
    assert not (await log.read_log_page("t", before)).gaps  # it has not asked


async def test_new_reader_and_its_cursors_have_no_gap(node, log, topic):
    await log.produce("t", "1", key="later")
    await delete(log)
    await compact(node, log)
    found = [each async for each in pages(log, FIRST)]
    assert keys(*found) == [b"kept", b"later"]
    assert (await read_on(log, FIRST.at(found[0].cursor)))[0] == [b"later"]


async def test_loading_reader_is_overtaken(node, log, topic):
    await delete(log)
    loading = pages(log, FIRST)
    assert (await anext(loading)).records[0].key == b"gone"
    await compact(node, log)
    with pytest.raises(Gap):
        await anext(loading)


async def test_reader_that_began_after_the_values_went_needs_no_tombstone(node, log, topic):
    """Otherwise a large, busy topic could never be loaded: some tombstone always expires."""
    await log.produce("t", "1", key="later")
    await delete(log)
    await compact(node, log, keeps_tombstones=True)
    loading = pages(log, FIRST)
    assert (await anext(loading)).records[0].key == b"kept"
    await compact(node, log)
    assert keys(*[each async for each in loading]) == [b"later"]


async def test_tail_that_keeps_up_has_no_gap(node, log, topic):
    options = replace(FIRST, limit=100, wait_ms=5000, is_endless=True)
    tail = LogPages(log._source.log_pages, options, "raise").follow(lambda: None)
    await anext(tail)

    async def next_keys() -> list[bytes]:
        """Pass over the empty pages of a wait. A gap would raise."""
        while not (found := keys(await anext(tail))):
            pass
        return found

    for key in "gone", "kept":
        await delete(log, key)
        assert await next_keys() == [key.encode()]
        await compact(node, log)
    await log.produce("t", "2", key="new")
    assert await next_keys() == [b"new"]
    await tail.aclose()


async def test_node_whose_files_lag_behind_a_pass_serves_no_such_reader(
    node, log, topic, monkeypatch
):
    """Such a node has values whose tombstones a later reader gets no gap for."""
    end = await delete(log)
    await compact(node, log, keeps_tombstones=True)
    ids = {each.id for each in node.replica.topics.partitions("t")}
    backlog = node.replica._engine.machine.backlog
    monkeypatch.setattr(backlog, "behind_finished_passes", lambda: ids)
    await node.refused("GET", "/v1/log?streams=t&tombstones=1", "not_ready")
    await page(node, streams="t", tombstones=1, after=end)
    await page(node, streams="t")


async def test_cluster_below_the_level_refuses_or_reads_as_before(start_node):
    node = await start_node(feature_level_max=10)
    async with AsyncClient([node.config.http_url]) as log:
        await log.create_stream("t", COMPACTED)
        await log.produce("t", "1", key="kept")
        with pytest.raises(InvalidRequest, match="feature level 11"):
            await read_on(log, FIRST)
        assert (await read_on(log, replace(FIRST, needs_tombstones="if_known")))[0] == [b"kept"]


@pytest.mark.parametrize(("order", "accept"), [("desc", "*/*"), ("asc", "text/event-stream")])
async def test_refused_where_it_cannot_work(node, order: str, accept: str):
    path, headers = f"/v1/log?tombstones=1&order={order}", {"Accept": accept}
    problem = await node.refused("GET", path, "invalid_request", headers=headers)
    assert problem["field"] == "tombstones"

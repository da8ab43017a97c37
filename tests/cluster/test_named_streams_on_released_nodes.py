"""A reader of the global order gets what it can from a node of the newest release."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from cute_logger.client import AsyncClient, InvalidRequest, UnknownStream
from cute_logger.client.global_order.options import LogOptions
from cute_logger.client.global_order.pages import LogPages
from cute_logger.testing.cluster import ProcessCluster, Site
from support.builds import command_of
from support.releases import BY_VERSION, NEWEST


async def count_records(log: AsyncClient, options: LogOptions) -> int:
    pages = LogPages(log._source.log_pages, options, "raise").pages_to_end()
    return sum([len(page.records) async for page in pages])


async def test_records_show_a_replacement_and_tombstones_need_the_level(tmp_path: Path) -> None:
    sites = {"n1": Site("127.0.0.1", tmp_path, command_of(BY_VERSION[NEWEST]))}
    cluster = ProcessCluster(tmp_path, 1, sites=sites)
    cluster.start()
    try:
        await cluster.leader()
        async with AsyncClient(cluster.urls) as log:
            await log.create_stream("t", partitions=2)
            await log.produce("t@1", "old")
            options = LogOptions("t", needs_tombstones=True)
            with pytest.raises(InvalidRequest, match="feature level 11"):
                await count_records(log, options)
            assert await count_records(log, replace(options, needs_tombstones="if_known")) == 1

            named, matched = log.tail_log("t"), log.tail_log("t*")
            for tail in named, matched:
                await anext(tail)
            await log.delete_stream("t")
            await log.create_stream("t", partitions=2)
            await log.produce("t@1", "new")
            with pytest.raises(UnknownStream, match="replaced"):
                await anext(named)
            assert (await anext(matched)).value == b"new"
            await matched.aclose()
    finally:
        cluster.stop()

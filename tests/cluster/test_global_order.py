"""The global order is the same on all nodes, across a failover, and in a release's data folder."""

from __future__ import annotations

import asyncio
import random
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from data_folders import level_5

from cute_logger.client import AsyncClient, Record, TxAppend
from cute_logger.testing import CuteCluster
from cute_logger.testing.cluster import ProcessCluster
from support.data_folders import copied, facts_of

NAMES = [f"o-{number}" for number in range(8)]
WRITERS, EACH, PARTS = 6, 10, 4


async def test_all_nodes_and_a_consumer_have_the_same_order_across_a_failover(
    cute_cluster: CuteCluster,
) -> None:
    total = WRITERS * EACH * PARTS
    async with AsyncExitStack() as stack, asyncio.timeout(180):
        log = await stack.enter_async_context(AsyncClient(cute_cluster.urls, timeout=120))
        for name in (*NAMES, "copy"):
            await log.create_stream(name)

        async def write(seed: int) -> None:
            rng = random.Random(seed)
            for number in range(EACH):
                names = enumerate(rng.sample(NAMES, PARTS))
                await log.transact([TxAppend(name, f"{seed}-{number}-{at}") for at, name in names])
                if (seed, number) == (0, EACH // 2):
                    await asyncio.to_thread(
                        lambda: cute_cluster.restart(cute_cluster.kill_leader())
                    )

        async def copy() -> list[Record]:
            taken = []
            while len(taken) < total:  # a new member begins in the middle of an entry
                async with log.consume_log("o-*", group="copier") as records:
                    for _ in range(min(total - len(taken), 101)):
                        taken.append(await anext(records))
                        await records.transact([TxAppend("copy", taken[-1].value)])
            return taken

        consumed, *_ = await asyncio.gather(copy(), *map(write, range(WRITERS)))
        values = [each.value or b"" for each in consumed]
        assert len(set(values)) == total
        for at in range(0, total, PARTS):
            assert values[at : at + PARTS] == [values[at][:-1] + b"%d" % n for n in range(PARTS)]
        assert [each.value for each in await log.read("copy", limit=2 * total)] == values
        nodes = [await stack.enter_async_context(AsyncClient(url)) for url in cute_cluster.urls]
        found, after = [], 0
        while len(found) < total:
            nodes.append(nodes.pop(0))
            page = await nodes[0].read_log_page("o-*", after, limit=30, consistency="linearizable")
            found, after = found + page.records, page.next
        assert found == consumed


@pytest.mark.parametrize("name", ["level-1", "level-5"])
async def test_records_of_a_released_build_are_in_the_global_order(
    tmp_path: Path, name: str
) -> None:
    node = ProcessCluster(tmp_path, 1)
    copied(name, tmp_path).rename(node.data_of("n1"))
    if name == "level-5":
        await level_5.turn_tokens_off(node, facts_of(name))
    node.start()
    try:
        await node.leader()
        async with AsyncClient(node.urls) as log:
            records = await log.read_log("*", page_records=50)
            indexes = [each.index or 0 for each in records]
            assert indexes == sorted(indexes)
            assert len({each.stream for each in records}) > 1
            for stream in {each.stream or "" for each in records}:
                alone = [(each.offset, each.value) async for each in log.read_iter(stream)]
                assert [(r.offset, r.value) for r in records if r.stream == stream] == alone
            assert await log.read_log("*", order="desc") == records[::-1]
            for after in indexes[:: len(indexes) // 7]:
                wanted = [each for each in records if after < (each.index or 0) <= after + 9]
                assert await log.read_log("*", after, after + 9) == wanted
    finally:
        node.stop()

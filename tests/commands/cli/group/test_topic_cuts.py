"""A move to a time is one cut in a topic's order of commits, although timestamps are unordered."""

from __future__ import annotations

import pytest

from cute_logger.client import AsyncClient, Record, TxAppend
from cute_logger.commands.admin.group_moves import apply_move, plan_move_to_time
from cute_logger.common.moments import moment_text
from cute_logger.common.transactions import OLDER_COMMITS_MAX
from cute_logger.replication.levels import BASE_LEVEL
from support.command import cute_here

pytestmark = [pytest.mark.slow, pytest.mark.real]

BASE_MS = 1_700_000_000_000


@pytest.mark.parametrize(
    ("words", "positions", "expected"),
    [
        (["orders", str(BASE_MS + 5)], 0, [1, 1, 0]),
        ([str(BASE_MS + 5), "--all"], 3, [1, 1, 0]),
        ([str(BASE_MS + 5), "--all"], 2, [2, 1, None]),  # their consumers read one partition each
        (["orders", "latest"], 0, [2, 2, 2]),
    ],
)
async def test_move_includes_older_records_of_later_commits(url, words, positions, expected):
    names = [f"orders@{number}" for number in range(3)]
    async with AsyncClient(url) as log:
        await log.create_stream("orders", partitions=3)
        for number, ms in enumerate([1, 2, 7, 3, 9, 0]):
            await log.produce(names[number % 3], Record(b"x", timestamp=BASE_MS + ms))
        for name in names[:positions]:
            await log.commit_offset("g", name, 0)
        done = await cute_here("group", "commit", "g", *words, "--server", url)
        assert done.code == 0, done.stderr
        assert [await log.committed_offset("g", name) for name in names] == expected


async def test_zero_is_the_beginning_and_a_negative_number_counts_back(url):
    async with AsyncClient(url) as log:

        async def unread_after(position: int) -> list[int]:
            done = await cute_here("group", "commit", "g", "orders", str(position), "--server", url)
            assert done.code == 0, done.stderr
            async with log.consume("orders", group="g", until_empty=True) as records:
                return [int(record.value) async for record in records]

        await log.create_stream("orders", partitions=4)
        assert await unread_after(-1) == []
        await log.produce("orders@2", ["0", "1"])
        await log.transact([TxAppend("orders@0", ["2", "3"]), TxAppend("orders@1", ["4", "5"])])
        await log.produce("orders@0", "6")
        for position in 0, -1, -2, -4, -6, -99:
            assert await unread_after(position) == [*range(7)][position:]
        await log.trim("orders@2", 1)
        await cute_here("group", "commit", "g", "orders", "0", "--server", url)
        assert await log.committed_offset("g", "orders@2") == 0  # for a replay of history


async def test_refusal_names_a_time_that_no_trim_has_cut(url):
    async with AsyncClient(url) as log:
        await log.create_stream("orders", partitions=3)
        for number, seconds in enumerate([10, 30, 20]):
            await log.produce(f"orders@{number}", Record(b"x", timestamp=BASE_MS + seconds * 1000))
            await log.trim(f"orders@{number}", 1)
    whole_from = BASE_MS + 30_001
    done = await cute_here("group", "commit", "g", "orders", str(BASE_MS), "--server", url)
    assert (done.code, moment_text(whole_from, exact=True) in done.stderr) == (1, True)
    done = await cute_here("group", "commit", "g", "orders", str(whole_from), "--server", url)
    assert done.code == 0


async def test_topic_moves_as_a_whole_or_not_at_all(url):
    names = ["orders@0", "orders@1", "orders@2", "stock"]
    async with AsyncClient(url) as log:
        await log.create_stream("orders", partitions=3)
        await log.create_stream("stock")
        for name in names:
            await log.produce(name, "x")
            await log.commit_offset("g", name, 1)
        plan = await plan_move_to_time(log, "g", None, 0)
        await log.lease("g", "orders@1", ttl_ms=3_600_000)
        outcome = await apply_move(log, plan)
        assert ([*outcome.failed], outcome.done) == (names[:3], ["stock"])
        assert [await log.committed_offset("g", name) for name in names] == [1, 1, 1, 0]


async def test_large_topic_moves_in_parts_below_the_level(start_node):
    node = await start_node(feature_level_max=BASE_LEVEL)
    async with AsyncClient(node.config.http_url, timeout=120) as log:
        await log.create_stream("orders", partitions=OLDER_COMMITS_MAX + 1)
        outcome = await apply_move(log, await plan_move_to_time(log, "g", "orders", 0))
        assert len(outcome.done) == len((await log.group("g")).streams) == OLDER_COMMITS_MAX + 1

"""A move to a time is one cut in a topic's order of commits, although timestamps are unordered."""

from __future__ import annotations

import pytest

from cute_logger.client import AsyncClient, Record
from support.command import cute_here

pytestmark = pytest.mark.slow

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

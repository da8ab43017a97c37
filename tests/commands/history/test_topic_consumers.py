"""A history client's consumer of a topic gets every unread record, in the order of the commits."""

from __future__ import annotations

from typing import Any

import pytest

from cute_logger.client import Gap, TxCommit
from cute_logger.history import AsyncHistoryClient

from .conftest import OLD_MS, Site

pytestmark = pytest.mark.slow

COUNT = 24


async def fill(site: Site) -> None:
    """Append numbers to three partitions in turn, 1 ms apart; 18 are then only in history."""
    await site.log.create_stream("logs", partitions=3)
    for number in range(COUNT):
        await site.append(number, stream=f"logs@{number % 3}", at=OLD_MS + number)
        if number in (5, 11, 17):
            await site.trim()


async def replay(site: Site, group: str, **options: Any) -> list[int]:
    async with (
        AsyncHistoryClient(site.path, site.server, strict=True) as history,
        history.consume("logs", group=group, until_empty=True, **options) as records,
    ):
        return [int(record.value) async for record in records]


async def test_replay_is_whole_and_in_order(site: Site) -> None:
    await fill(site)
    offsets = 1, 7, 4
    commits = [TxCommit("uneven", f"logs@{at}", offset) for at, offset in enumerate(offsets)]
    await site.log.transact(commits=commits)
    assert await replay(site, "new") == [*range(COUNT)]
    assert await replay(site, "uneven") == [n for n in range(COUNT) if n // 3 >= offsets[n % 3]]
    for first in 4, 16, 20:
        assert await replay(site, f"from-{first}", start=OLD_MS + first) == [*range(first, COUNT)]
    assert await replay(site, "late", start="latest") == []

    backups = site.path.parent / "backups"
    await site.cute("backup", "create", backups)
    await site.log.delete_stream("logs")
    await site.cute("backup", "restore-stream", backups, "logs")
    await site.copy()
    assert await replay(site, "restored") == [*range(COUNT)]
    assert await replay(site, "restored-from-7", start=OLD_MS + 7) == [*range(7, COUNT)]


async def test_start_in_history_omits_an_earlier_topic(site: Site) -> None:
    await fill(site)
    await site.log.delete_stream("logs")
    await site.log.create_stream("logs", partitions=3)
    for number in range(3):
        await site.append(100 + number, stream=f"logs@{number}", at=OLD_MS + 10 + number)
    async with (
        AsyncHistoryClient(site.path, site.server) as history,
        history.consume("logs", group="g", start=OLD_MS + 11, until_empty=True) as records,
    ):
        assert [int(record.value) async for record in records] == [101, 102]


async def test_start_before_records_that_were_never_copied_is_a_gap(site: Site) -> None:
    await fill(site)
    await site.log.trim("logs@2", 7)
    with pytest.raises(Gap):
        await replay(site, "g", start=OLD_MS + 18)

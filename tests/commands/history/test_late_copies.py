"""A copy that comes after `delete.retention.ms` is complete if the tombstones have waited."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Record
from cute_logger.history import AsyncHistoryClient
from support.waiting import until

from .conftest import OLD_MS, Site

pytestmark = pytest.mark.slow


async def test_replay_does_not_warn_of_a_tombstone_that_waits(
    start_node: Callable, tmp_path: Path, caplog: Any
) -> None:
    url = (await start_node(compaction_period=30)).config.http_url
    async with AsyncClient(url) as log:
        site = Site(log, url, tmp_path / "history")
        await log.create_stream("logs", {"cleanup.policy": "compact,delete"})
        await site.append("old")
        await site.copy()
        await log.trim("logs", 1)
        await log.produce("logs", [Record("erased", "k"), Record(None, "k"), Record("v", "other")])
        await log.alter_stream("logs", {"max.compaction.lag.ms": 30, "delete.retention.ms": 1})

        async def is_compacted() -> bool:
            return b"erased" not in [record.value for record in await log.read("logs", 1)]

        await until(is_compacted, "the compaction")
        for _ in ("before the next copy", "after it"):
            async with AsyncHistoryClient(site.path, url, strict=True) as replay:
                assert [each.value for each in await replay.read("logs")] == [b"old", None, b"v"]
            assert "may reappear" not in caplog.text
            await site.copy()


async def test_import_fails_if_history_has_missed_a_tombstone(
    start_node: Callable, tmp_path: Path
) -> None:
    url = (await start_node(compaction_period=30)).config.http_url
    async with AsyncClient(url) as log:
        site = Site(log, url, tmp_path / "history")
        eager = {"max.compaction.lag.ms": 30, "delete.retention.ms": 1}
        await log.create_stream("logs", {"cleanup.policy": "compact", **eager})
        await site.append("erased")
        await log.produce("logs", "v", key="kept")
        await site.copy("--group=gone")
        await site.cute("group", "rm", "gone")
        await log.produce("logs", None, key="k")

        async def has_expired() -> bool:
            await log.produce("logs", "v", key="other")
            return b"k" not in [record.key for record in await log.read("logs")]

        await until(has_expired, "the tombstone's expiry")
        await site.copy()
        words = "import", "replay", site.path / "stream=logs", "--create"
        assert "deleted keys may return" in (await site.cute(*words, code=1)).stderr
        assert not await log.read("replay")
        await site.cute(*words, "--to", OLD_MS)
        assert "deleted keys may return" in (await site.cute(*words, "--skip-gaps")).stderr
        assert (await log.get("replay", "k")).value == b"erased"

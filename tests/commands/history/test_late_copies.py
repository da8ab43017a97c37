"""A copy that comes after `delete.retention.ms` is complete only if the tombstones have waited."""

from __future__ import annotations

import json
import time
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Gap, Record
from cute_logger.commands.history import catalog, copying, source
from cute_logger.commands.history.parquet import Writer
from cute_logger.history import AsyncHistoryClient
from support.waiting import until

from .conftest import OLD_MS, Site

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("is_restored", [False, True])
async def test_replay_does_not_warn_of_a_tombstone_that_waits(
    start_node: Callable, tmp_path: Path, caplog: Any, is_restored: bool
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
        if is_restored:
            await site.cute("backup", "create", tmp_path / "backups")
            await log.delete_stream("logs")
            await site.cute("backup", "restore-stream", tmp_path / "backups", "logs")
        for _ in ("before the next copy", "after it"):
            async with AsyncHistoryClient(site.path, url, strict=True) as replay:
                assert [each.value for each in await replay.read("logs")] == [b"old", None, b"v"]
            assert "may reappear" not in caplog.text
            await site.copy()


@pytest.mark.parametrize("state", ["overdue", "copied", "trimmed"])
async def test_replay_fails_where_a_tombstone_may_be_missing_unless_it_skips_gaps(
    start_node: Callable, tmp_path: Path, state: str
) -> None:
    url = (await start_node(compaction_period=30)).config.http_url
    async with AsyncClient(url) as log:
        site = Site(log, url, tmp_path / "history")
        await log.create_stream("logs", {"cleanup.policy": "compact,delete"})
        await site.append("a")
        await site.cute("history", "copy", "logs", site.path, "--group", "removed")
        await log.delete_group("removed")  # tombstones would wait for it
        await log.trim("logs", 1)
        await log.produce("logs", [Record("b", "kept"), Record(None, "k"), Record("c", "last")])
        await log.alter_stream("logs", {"max.compaction.lag.ms": 30, "delete.retention.ms": 1})

        async def is_dropped() -> bool:
            await log.produce("logs", "c", key="last")  # for another pass
            return [record.key for record in await log.read("logs", 1)][:2] == [b"kept", b"last"]

        await until(is_dropped, "the compaction")
        if state != "overdue":
            await site.copy()
        if state == "trimmed":
            await log.trim("logs", (await log.stream("logs")).high_watermark)
        after = (await log.read_log_page("logs", consistency="linearizable")).index
        await log.produce("logs", "d", key="new")

    def text_of(records: list[Record]) -> bytes:
        return bytes(dict.fromkeys(each.value[0] for each in records))

    async with AsyncHistoryClient(site.path, url) as replay:
        for read in replay.read, replay.read_log:
            for order in "asc", "desc":
                with pytest.raises(Gap, match="removed its offset 2") as raised:
                    await read("logs", order=order)
                assert raised.value.facts["why"] == "compacted"
        assert text_of(await replay.read_log("logs", on_gap="skip")) == b"abcd"
        async with aclosing(replay.tail("logs", 0, on_gap="skip")) as records:
            assert text_of([await anext(records) for _ in range(3)]) == b"abc"
        assert text_of(await replay.read("logs", 3)) == b"cd"
        assert text_of(await replay.read_log("logs", after)) == b"d"
        assert await replay.read("logs", to_time=OLD_MS) == []
    for command in ["export"], ["export", "--current"], ["read", "--json", "--reverse"]:
        words = *command, "logs", "--history", site.path
        assert "--skip-gaps" in (await site.cute(*words, code=1)).stderr
        lines = (await site.cute(*words, "--skip-gaps")).stdout.splitlines()
        assert {json.loads(line)["value"] for line in lines} == {*"abcd"}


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


@pytest.fixture
async def eager(start_node: Callable, tmp_path: Path) -> AsyncIterator[Site]:
    """A trimmed stream whose compaction drops tombstones at once."""
    url = (await start_node(compaction_period=30)).config.http_url
    async with AsyncClient(url) as log:
        site = Site(log, url, tmp_path / "history")
        times = {"max.compaction.lag.ms": 30, "delete.retention.ms": 1}
        await log.create_stream("logs", {"cleanup.policy": "compact,delete", **times})
        await site.append("first")
        await site.copy()
        await log.trim("logs", 1)
        yield site


async def miss_tombstone(site: Site, key: str) -> int:
    """Copy a value of `key`, and have its tombstone dropped. Return the value's offset."""
    offset = (await site.log.produce("logs", "erased", key=key)).first_offset
    await site.log.produce("logs", "v", key=f"before {key}")  # the next copy compares it
    await site.copy()
    for group in await site.log.groups():
        await site.log.delete_group(group.name)  # tombstones would wait for it
    await site.log.produce("logs", [Record("v", f"after {key}"), Record(None, key)])

    async def is_dropped() -> bool:
        await site.log.produce("logs", "v", key="other")  # for another pass
        return key.encode() not in [record.key for record in await site.log.read("logs", 1)]

    await until(is_dropped, "the compaction")
    return offset


async def replace_values(site: Site) -> None:
    """Have compaction remove some values, and no tombstone."""
    await site.log.produce("logs", [Record(value, "b") for value in "1234"])

    async def is_compacted() -> bool:
        await site.log.produce("logs", "v", key="other")  # for another pass
        return b"3" not in [record.value for record in await site.log.read("logs", 1)]

    await until(is_compacted, "the compaction")


@pytest.mark.parametrize("is_copied", [False, True])
async def test_replay_after_one_late_copy_fails_at_the_next(eager: Site, is_copied: bool) -> None:
    offsets = []
    for key in "ab":
        after = (await eager.log.read_log_page("logs", consistency="linearizable")).index
        offsets.append(await miss_tombstone(eager, key))
        if key == "a" or is_copied:
            await eager.copy()
    await eager.log.trim("logs", offsets[1] + 1)
    async with AsyncHistoryClient(eager.path, eager.server) as replay:
        for offset in offsets:
            with pytest.raises(Gap, match=f"removed its offset {offset + 3},"):
                await replay.read("logs", offset)
        with pytest.raises(Gap, match=f"removed its offset {offsets[1] + 3},"):
            await replay.read_log("logs", after)


async def test_import_after_a_late_copy_needs_no_option(eager: Site) -> None:
    await miss_tombstone(eager, "a")
    start = (await eager.copy())["end"]
    await replace_values(eager)
    await eager.copy()
    await eager.cute("import", "replay", eager.path / "stream=logs", "--create", "--from", start)
    assert (await eager.log.get("replay", "b")).value == b"4"


async def test_restore_to_before_a_late_copy_leaves_no_gap(eager: Site, tmp_path: Path) -> None:
    await eager.log.produce("logs", "v", key="kept")
    await eager.copy()
    await eager.cute("backup", "create", tmp_path / "backups")
    await miss_tombstone(eager, "a")
    await eager.copy()
    await eager.log.delete_stream("logs")
    await eager.cute("backup", "restore-stream", tmp_path / "backups", "logs")
    await eager.copy("--new-generation")
    await replace_values(eager)
    await eager.copy()
    async with AsyncHistoryClient(eager.path, eager.server, strict=True) as replay:
        assert [each.value for each in await replay.read("logs")][:3] == [b"first", b"v", b"4"]
    await eager.cute("import", "replay", eager.path / "stream=logs", "--create", "--generation=2")


async def test_each_commit_of_a_late_run_is_late(
    eager: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    await miss_tombstone(eager, "a")
    await eager.log.alter_stream("logs", {"delete.retention.ms": 600_000})
    with monkeypatch.context() as patch:
        later = time.time() + 3600
        patch.setattr(catalog, "time", SimpleNamespace(time=lambda: later))
        patch.setattr(copying, "time", SimpleNamespace(time=lambda: later))
        patch.setattr(Writer, "is_full", True)
        patch.setitem(source.PAGE, "limit", 1)
        await eager.copy()
    words = "import", "replay", eager.path / "stream=logs", "--create"
    assert "deleted keys may return" in (await eager.cute(*words, code=1)).stderr

"""Copies and `cute import --lost` after a restore of a compacted stream."""

from __future__ import annotations

import json
import shutil
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Record
from cute_logger.commands.cli.transfer import targets
from cute_logger.common.partitioners import partition_of
from support.waiting import until

from ...node.conftest import leading, node_config
from .conftest import DAY_MS, Site

pytestmark = pytest.mark.slow

COMPACTED = {"cleanup.policy": "compact", "min.compaction.lag.ms": DAY_MS}
RECENT_MS = int(time.time() * 1000) - 60_000
"""A time before each test, and too recent for compaction."""


@asynccontextmanager
async def restored(site: Site) -> AsyncIterator[Site]:
    folder = site.path.parent
    config = node_config(folder / "restored", compaction_period=30)
    member = ("--id", "n1", "--cluster", f"n1=127.0.0.1:{config.raft[1]}")
    await site.cute("backup", "restore", folder / "backups", "--data", config.data, *member)
    async with leading(config), AsyncClient(config.http_url) as log:
        yield Site(log, config.http_url, site.path)


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    config = node_config(tmp_path / "first", compaction_period=30)
    async with leading(config), AsyncClient(config.http_url) as log:
        await log.create_stream("logs", COMPACTED)
        yield Site(log, config.http_url, tmp_path / "history")


async def put(site: Site, pairs: str, partition: int = 0, **fields: Any) -> None:
    """Append records such as `a=1 b=`, where the second is a tombstone."""
    split = (each.split("=") for each in pairs.split())
    records = [Record(value or None, key, **fields) for key, value in split]
    await site.log.produce(f"logs@{partition}", records)


async def stored(site: Site, stream: str = "logs@0") -> str:
    records = (await site.log.read_page(stream, consistency="linearizable")).records
    return " ".join(f"{r.key.decode()}={(r.value or b'').decode()}" for r in records)


async def compact(site: Site, expected: str) -> None:
    async def is_compacted() -> bool:
        return await stored(site) == expected

    eager = {"min.compaction.lag.ms": 0, "max.compaction.lag.ms": 30}
    await site.log.alter_stream("logs", eager)
    await until(is_compacted, "the compaction")
    await site.log.alter_stream("logs", dict.fromkeys(eager, DAY_MS))


async def back_up(site: Site) -> None:
    await site.cute("backup", "create", site.path.parent / "backups")


async def restore_stream(site: Site) -> None:
    await site.log.delete_stream("logs")
    await site.cute("backup", "restore-stream", site.path.parent / "backups", "logs")


async def recreate_as_topic(site: Site) -> None:
    await site.log.delete_stream("logs")
    await site.log.create_stream("logs", COMPACTED, partitions=2)


async def import_lost(site: Site, *options: object) -> dict[str, Any]:
    done = await site.cute("import", "logs", site.path, "--lost", "--json", *options)
    return json.loads(done.stdout)


async def check_loss_is_noticed(site: Site) -> None:
    await put(site, "k=1 k=2")
    await compact(site, "keep=x k=2")
    assert "--new-generation" in (await site.copy(code=1))["errors"][0]
    await site.copy("--new-generation")
    assert site.rows() == [(1, 0, "x"), (1, 1, "precious"), (2, 2, "2")]
    await import_lost(site)
    assert await stored(site) == "keep=x k=2 lost=precious"


@pytest.mark.parametrize("what", ["cluster", "stream"])
async def test_restore_is_noticed_after_compaction_of_the_reused_offset(
    site: Site, what: str
) -> None:
    await put(site, "keep=x")
    await back_up(site)
    await put(site, "lost=precious")
    await site.copy()
    if what == "cluster":
        async with restored(site) as new:
            await check_loss_is_noticed(new)
    else:
        await restore_stream(site)
        await check_loss_is_noticed(site)


@pytest.mark.parametrize("is_copied_before", [True, False])
async def test_rolled_back_disk_is_noticed_after_compaction(
    tmp_path: Path, is_copied_before: bool
) -> None:
    config = node_config(tmp_path, compaction_period=30)

    @asynccontextmanager
    async def started() -> AsyncIterator[Site]:
        async with leading(config), AsyncClient(config.http_url) as log:
            yield Site(log, config.http_url, tmp_path / "history")

    async with started() as site:
        await site.log.create_stream("logs", COMPACTED)
        await put(site, "keep=x")
        if is_copied_before:
            await site.copy()
    shutil.copytree(config.data, tmp_path / "snapshot")
    async with started() as site:
        await put(site, "lost=precious")
        await site.copy()
    shutil.rmtree(config.data)
    shutil.move(tmp_path / "snapshot", config.data)
    async with started() as site:
        await check_loss_is_noticed(site)


@pytest.mark.parametrize("proof", ["note", "record", "another group"])
async def test_compacted_stream_that_lost_nothing_continues(site: Site, proof: str) -> None:
    async def check_continues(site: Site, pairs: str, compacted: str) -> None:
        await put(site, pairs)
        await compact(site, compacted)
        assert (await site.copy())["generation"] == 1

    await put(site, "a=1 b=1 c=1")
    if proof == "record":
        await back_up(site)
    await site.copy()
    if proof == "another group":
        moved = site.path.rename(site.path.parent / "moved")
        await put(site, "d=1")
        await site.cute("history", "copy", "logs", moved)
        moved.rename(site.path)
        await check_continues(site, "d=2", "a=1 b=1 c=1 d=2")
    elif proof == "note":
        await back_up(site)
        async with restored(site) as new:
            await check_continues(new, "c=2", "a=1 b=1 c=2")
    else:
        async with restored(site) as new:
            await check_continues(new, "b=2", "a=1 c=1 b=2")


@pytest.mark.parametrize("timestamp", [None, RECENT_MS], ids=["now", "backdated"])
async def test_lost_records_replace_no_key_that_was_written_since(
    site: Site, timestamp: int | None
) -> None:
    await put(site, "a=0 b=0 c=0 d=0")
    await back_up(site)
    await put(site, "a=old b=old c= d=old a=older")
    await site.copy()
    async with restored(site) as new:
        await put(new, "a=new b=", timestamp=timestamp)
        await new.copy("--new-generation")
        await put(new, "c=new", timestamp=timestamp)
        before = await stored(new)
        done = await new.cute("import", "logs", site.path, "--lost")
        assert done.stdout.strip() == (
            b"imported 1 record, and left out 4 whose keys were written since the restore"
        )
        assert await stored(new) == f"{before} d=old"
        again = await import_lost(new)
        assert again == {"stream": "logs", "count": 1, "repeated": 1, "outdated": 4}
        await import_lost(new, "--ignore-order")
        assert await stored(new) == f"{before} d=old a=old b=old c= d=old a=older"


async def test_interrupted_import_of_lost_records_resumes(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    await back_up(site)
    await put(site, "a=1 b=1 a=2 c=1 d=1 b=2")
    await site.copy()
    send = targets.Target.send

    async def send_once(self: targets.Target, **options: Any) -> None:
        if self.count:
            raise OSError("interrupted")
        await send(self, **options)

    async with restored(site) as new:
        await new.copy("--new-generation")
        with monkeypatch.context() as patch:
            patch.setattr(targets, "BATCH_RECORDS", 3)
            patch.setattr(targets.Target, "send", send_once)
            await new.cute("import", "logs", site.path, "--lost", code=1)
        await put(new, "c=new")
        await compact(new, "b=1 a=2 c=new")
        await new.copy()
        done = await import_lost(new)
        assert done == {"stream": "logs", "count": 5, "repeated": 3, "outdated": 1}
        assert await stored(new) == "b=1 a=2 c=new d=1 b=2"


async def test_lost_records_can_be_imported_in_ranges_of_time(site: Site) -> None:
    await back_up(site)
    for number in range(2):
        await put(site, f"a={number}", timestamp=RECENT_MS + number)
    await site.copy()
    async with restored(site) as new:
        await new.copy("--new-generation")
        for option in ("--to", "--from", "--to"):
            await import_lost(new, option, RECENT_MS + 1)
        assert await stored(new) == "a=0 a=1"


@pytest.mark.parametrize("later_ms", [0, 1])
async def test_restored_records_that_were_never_copied_are_no_newer_writes(
    site: Site, later_ms: int
) -> None:
    await put(site, "a=0 b=0", timestamp=RECENT_MS)
    await back_up(site)
    await put(site, "a=1", timestamp=RECENT_MS + later_ms)
    await compact(site, "b=0 a=1")
    await site.copy()
    async with restored(site) as new:
        await new.copy("--new-generation")
        await import_lost(new)
        assert await stored(new) == "a=0 b=0 a=1"


async def test_key_stays_deleted_although_only_history_has_its_tombstone(site: Site) -> None:
    await back_up(site)
    await put(site, "a=old b=old")
    await site.copy()
    async with restored(site) as new:
        await put(new, "a= c=new")
        await new.copy("--new-generation")
        await new.log.trim("logs", 1)
        await import_lost(new)
        assert await stored(new) == "c=new b=old"


async def test_key_that_was_written_to_another_partition_since_is_left_out(site: Site) -> None:
    await recreate_as_topic(site)
    await put(site, "b=0", partition=1)
    await back_up(site)
    await put(site, "a=old b=old")
    await site.copy()
    async with restored(site) as new:
        await put(new, "a=new", partition=1)
        await new.copy("--new-generation")
        await import_lost(new)
        assert await stored(new) == "b=old"


async def test_lost_records_go_to_their_keys_partitions_in_a_recreated_topic(site: Site) -> None:
    await put(site, "a=1 b=1 c=1 d=1 e=1 f=1")
    await site.copy()
    await recreate_as_topic(site)
    await site.log.produce("logs", "new", key="d")
    await site.copy("--new-generation")
    for _ in range(2):
        await import_lost(site, "--generation=1", "--restored-end=0")
    records = await site.log.read("logs")
    expected = [await site.log.partition("logs", each.key) for each in records]
    assert ([each.stream for each in records], len(records)) == (expected, 6)


async def test_lost_records_are_refused_if_they_contradict_the_topics_hash(site: Site) -> None:
    await put(site, "a=1 b=1 c=1 d=1 e=1 f=1")
    await site.copy()
    await recreate_as_topic(site)
    for key in (f"k{number}" for number in range(20)):
        await put(site, f"{key}=new", partition_of(key.encode(), 2, "crc32"))
    await site.copy("--new-generation")
    words = "import", "logs", site.path, "--lost", "--generation=1", "--restored-end=0"
    assert "where crc32 sends them" in (await site.cute(*words, code=1)).stderr
    assert (await site.log.stream("logs")).records == 20


async def test_import_for_an_earlier_restore_is_no_newer_write(site: Site) -> None:
    await put(site, "keep=x")
    await back_up(site)
    for lost in ("a=old", "a=new"):
        await put(site, lost)
        await site.copy("--new-generation")
        await restore_stream(site)
    await site.copy("--new-generation")
    for generation in (1, 2):
        await import_lost(site, "--generation", generation)
    assert await stored(site) == "keep=x a=old a=new"


async def test_key_stays_deleted_after_a_further_restore_that_lost_nothing(site: Site) -> None:
    await put(site, "keep=x")
    await back_up(site)
    await put(site, "a=old")
    await site.copy()
    await restore_stream(site)
    await put(site, "a= c=new")
    await site.copy("--new-generation")
    await site.log.trim("logs", 2)
    shutil.rmtree(site.path.parent / "backups")
    await back_up(site)
    await restore_stream(site)
    await site.copy("--new-generation")
    await import_lost(site)
    assert await stored(site) == "c=new"


async def test_equal_tombstones_of_two_partitions_are_imported_once(site: Site) -> None:
    await recreate_as_topic(site)
    await back_up(site)
    await put(site, "z=1")
    for partition in (0, 1):
        await put(site, "a=", partition, timestamp=RECENT_MS)
    await put(site, "a=5", partition=1)
    await site.copy()
    await restore_stream(site)
    await site.copy("--new-generation")
    for _ in range(2):
        await import_lost(site)
    assert (await stored(site), await stored(site, "logs@1")) == ("z=1 a=", "a= a=5")


async def test_trimmed_import_of_lost_records_is_repeated_only_on_request(site: Site) -> None:
    await back_up(site)
    await put(site, "a=1 b=1")
    await site.copy()
    await restore_stream(site)
    await site.copy("--new-generation")
    await import_lost(site)
    await site.copy()
    await site.log.trim("logs", 2)
    assert "--again" in (await site.cute("import", "logs", site.path, "--lost", code=1)).stderr
    await import_lost(site, "--again")
    assert await stored(site) == "a=1 b=1"

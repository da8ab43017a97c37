"""`--trim-older-than` removes only records that are old, read back, and no longer needed."""

from __future__ import annotations

import shutil
import time
from dataclasses import replace
from pathlib import Path

import pytest

from cute_logger.client import AsyncClient, Record
from cute_logger.commands.history import parquet, source
from support.waiting import until

from ...node.conftest import leading, node_config
from .conftest import DAY_MS, Site

pytestmark = pytest.mark.slow


async def test_trim_stops_at_the_first_young_record(site: Site) -> None:
    await site.append(*"ab")
    await site.log.produce("logs", "young")
    await site.append("d")
    done = await site.cute("history", "copy", "logs", site.path, "--trim-older-than", "7d")
    assert done.stdout.endswith(b"trimmed 2 records; kept those from offset 2: not old enough\n")
    assert await site.start() == 2


async def test_record_dated_in_the_future_ages_from_its_copy(site: Site) -> None:
    await site.append("a", at=int(time.time() * 1000) + 1000 * DAY_MS)
    assert (await site.trim())["trimmed"] == 0

    async def is_trimmed() -> bool:
        return (await site.copy("--trim-older-than", "1ms"))["trimmed"] == 1

    await until(is_trimmed, "the trim", 20)


async def test_node_that_is_low_on_space_is_copied_and_trimmed(tmp_path: Path) -> None:
    config = node_config(tmp_path)
    async with leading(config), AsyncClient(config.http_url) as log:
        await Site(log, config.http_url, tmp_path).append(*"ab")
    full = replace(config, disk_reserve=shutil.disk_usage(tmp_path).free * 5 // 4)
    async with leading(full) as node, AsyncClient(config.http_url) as log:
        async with node.http.post(node.url("/v1/streams/logs/records"), data="c") as got:
            assert got.status == 507
        assert (await Site(log, config.http_url, tmp_path / "history").trim())["trimmed"] == 2


async def test_immutable_stream_is_kept(site: Site) -> None:
    await site.log.create_stream("logs", {"immutable": True})
    await site.append("a")
    assert (await site.trim())["kept"] == {"offset": 0, "reason": "the stream is immutable"}


async def test_groups_on_the_stream_and_on_a_pattern_hold_records_back(site: Site) -> None:
    for value in "abcd":
        await site.append(value)
    await site.log.commit_offset("billing", "logs", 1)
    await site.log.commit_offset("view", "@lo*", (await site.log.read_log("logs"))[1].index)
    await site.log.commit_offset("unrelated", "@orders*", 0)
    assert (await site.trim())["kept"] == {"offset": 1, "reason": "group billing has not read them"}
    await site.log.commit_offset("billing", "logs", 4)
    assert (await site.trim())["kept"] == {"offset": 2, "reason": "group view has not read them"}
    assert await site.start() == 2


async def test_open_job_holds_records_back(site: Site) -> None:
    await site.log.produce("logs", [Record(each, timestamp=10**12) for each in "abc"], create=True)
    async with site.log.work("logs", group="mail") as worker:
        async for job in worker:
            if job.record.offset == 1:
                continue
            async with job:
                pass
            if job.record.offset == 2:
                break
    assert (await site.trim())["kept"] == {"offset": 1, "reason": "group mail has open jobs"}


async def test_second_location_holds_records_back(site: Site) -> None:
    await site.append("a")
    await replace(site, path=site.path.with_name("second")).copy()
    await site.append("b")
    assert (await site.trim())["kept"]["offset"] == 1


@pytest.mark.parametrize("harm", ["missing", "damaged"])
async def test_missing_or_damaged_file_stops_the_trim(site: Site, harm: str) -> None:
    await site.append("a")
    await site.copy()
    (path,) = site.files()
    if harm == "missing":
        path.unlink()
    else:
        path.write_bytes(path.read_bytes().replace(b"PAR1", b"PAR2", 1))
    assert f"is {harm}" in (await site.trim(code=1))["errors"][0]
    assert await site.start() == 0
    assert f"is {harm}" in (await site.cute("history", "verify", site.path, code=1)).stderr


@pytest.mark.parametrize("written", [slice(0, 2), slice(1, 3), slice(0, 3, 2)])
async def test_record_that_the_writer_dropped_stops_the_trim(
    site: Site, monkeypatch: pytest.MonkeyPatch, written: slice
) -> None:
    add = parquet.Writer.add
    monkeypatch.setattr(parquet.Writer, "add", lambda self, records: add(self, records[written]))
    await site.append(*"abc")
    assert "differs from its copy" in (await site.trim(code=1))["errors"][0]
    assert await site.start() == 0


async def test_stream_that_is_recreated_just_before_the_trim_is_kept(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    trim = AsyncClient.trim

    async def recreating(log: AsyncClient, *arguments: object, **options: object) -> int:
        await log.delete_stream("logs")
        await log.produce("logs", ["x", "y"], create=True)
        return await trim(log, *arguments, **options)

    await site.append("a")
    monkeypatch.setattr(AsyncClient, "trim", recreating)
    assert (await site.trim(code=1))["errors"] == ["not trimmed: it was deleted meanwhile"]
    assert await site.start() == 0


async def test_group_that_appears_during_the_comparison_holds_records_back(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    compare = source.Source.compare

    async def slow(self: source.Source, *arguments: object) -> source.Comparison:
        await self.client.commit_offset("late", "logs", 1)
        return await compare(self, *arguments)

    await site.append(*"ab")
    monkeypatch.setattr(source.Source, "compare", slow)
    assert (await site.trim())["trimmed"] == 1


async def test_group_holds_back_a_partition_that_it_has_not_started(site: Site) -> None:
    await site.log.create_stream("logs", partitions=2)
    await site.log.produce("logs@1", Record("a", timestamp=10**12))
    await site.log.commit_offset("billing", "logs@0", 0)
    await site.trim()
    assert (await site.log.stream("logs@1")).log_start_offset == 0
    await site.log.commit_offset("billing", "logs@1", 1)
    await site.trim()
    assert (await site.log.stream("logs@1")).log_start_offset == 1


async def test_lost_commit_before_an_empty_one_stops_the_trim(site: Site, tmp_path: Path) -> None:
    await site.append("a")
    await site.copy()
    await site.cute("backup", "create", tmp_path / "backups")
    await site.log.delete_stream("logs")
    await site.cute("backup", "restore-stream", tmp_path / "backups", "logs")
    assert (await site.copy())["records"] == 0
    shutil.rmtree(site.path / "stream=logs")
    (site.path / "_history/commits/logs/0/0/1.json").unlink()
    assert "is missing" in (await site.trim(code=1))["errors"][0]
    assert await site.start() == 0

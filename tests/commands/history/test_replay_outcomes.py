"""Replay beside compaction, deletions, restores and restarts: it is whole, or there is a notice."""

from __future__ import annotations

import asyncio
import re
import shutil
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from cute_logger.client import AsyncClient, Gap, Record, TxAppend
from cute_logger.commands.backup import restore_batches
from cute_logger.commands.backup.location import Folder, ObjectStorage, UnreachableLocation
from cute_logger.history import AsyncHistoryClient
from cute_logger.node.requests.reads import log_pages
from cute_logger.replication.state import tombstones
from support.builds import command_of
from support.extent import beyond_sample
from support.releases import BY_VERSION, NEWEST
from support.waiting import until

from ...node.conftest import leading, node_config
from .conftest import DAY_MS, OLD_MS, Site
from .test_replay import printed, text_of

pytestmark = pytest.mark.slow

CONSUMER = """
import sys
from cute_logger.history import HistoryClient
with HistoryClient(*sys.argv[1:]) as log, log.consume_log("*", group="view") as consumer:
    sys.stdout.buffer.writelines(each.value for each in consumer.batch(4))
    consumer.transact()
"""


async def consumed(site: Site, count: int = 0, **options: Any) -> str:
    """Start the consumer, and stop it after `count` records, or else at the end."""
    async with (
        AsyncHistoryClient(site.path, site.server) as log,
        log.consume_log("*", group="view", until_empty=True, **options) as consumer,
    ):
        records = await consumer.batch(count or 1000)
        await consumer.transact()
    return text_of(records)


async def trim_all(site: Site) -> None:
    await site.copy("--new-generation", pattern="*")
    for info in await site.log.streams():
        if not info.name.startswith("_"):
            await site.log.trim(info.name, info.high_watermark)


async def transact(site: Site, **parts: str) -> None:
    for name in parts:
        await site.log.create_stream(name)
    await site.log.transact([TxAppend(n, [Record(v, "k") for v in vs]) for n, vs in parts.items()])


@pytest.mark.parametrize("options", [{}, {"key": "k"}], ids=["all", "filtered"])
async def test_consumer_resumes_within_entries_after_later_trims(site: Site, options: dict) -> None:
    await transact(site, x="ab", y="cd")
    await trim_all(site)
    await site.append(*"efgh", stream="x")
    seen = await consumed(site, 3, **options)
    await site.copy(pattern="x")
    await site.log.trim("x", 3)
    seen += await consumed(site, 3, **options)
    await trim_all(site)
    seen += await consumed(site, 1, **options)
    await site.append("i", stream="x")
    await trim_all(site)
    assert seen + await consumed(site, **options) == "abcdefghi"


async def test_consumer_resumes_in_the_only_trimmed_stream_of_an_entry(site: Site) -> None:
    await transact(site, z="a", x="bcd", y="e")
    seen = await consumed(site, 2)
    await site.copy(pattern="x")
    await site.log.trim("x", 3)
    assert seen + await consumed(site, 1) + await consumed(site) == "abcde"


@pytest.mark.real
async def test_release_and_this_build_resume_at_each_others_positions(site: Site) -> None:
    await transact(site, x="ab", y="cd")
    await site.append(*"efg", stream="x")
    await trim_all(site)
    seen = await consumed(site, 1)
    words = *command_of(BY_VERSION[NEWEST]), sys.executable, "-c", CONSUMER, site.path, site.server
    release = await asyncio.create_subprocess_exec(*words, stdout=asyncio.subprocess.PIPE)
    seen += (await release.communicate())[0].decode()
    await site.append("h", stream="x")
    await trim_all(site)
    assert (seen, await consumed(site)) == ("abcde", "fgh")


async def test_transaction_that_is_trimmed_under_a_consumer_is_a_gap(site: Site) -> None:
    await transact(site, y="ab", x="cd")
    await consumed(site, 1)
    await trim_all(site)
    with pytest.raises(Gap, match="records of x is unknown"):
        await consumed(site)


@pytest.mark.parametrize("is_copied", [True, False], ids=["copied", "copied too late"])
async def test_dropped_tombstone_is_replayed_or_reported(
    start_node: Callable, tmp_path: Path, caplog: Any, monkeypatch: Any, is_copied: bool
) -> None:
    monkeypatch.setattr(tombstones, "TOMBSTONE_WAIT_MS", 0)  # as if the copy were a week late
    url = (await start_node(compaction_period=30, retention_period=30)).config.http_url
    async with AsyncClient(url) as log:
        site = Site(log, url, tmp_path / "history")
        await log.create_stream("logs", {"cleanup.policy": "compact,delete"})
        await site.append("old")
        await trim_all(site)
        await log.produce("logs", [Record("erased", "k"), Record(None, "k"), Record("v", "other")])
        if is_copied:
            await site.copy()
        await log.alter_stream("logs", {"max.compaction.lag.ms": 30, "delete.retention.ms": 1})

        async def is_dropped() -> bool:
            await log.produce("logs", "v", key=str(log.session_token))  # for another pass
            # From the trim, as a replay reads: a later start is known before the file is swapped.
            return b"k" not in [record.key for record in await log.read("logs", 1)]

        await until(is_dropped, "the compaction")
        for _ in ("before the next copy", "after it"):
            for method in (AsyncClient.read, AsyncClient.read_log):
                async with AsyncHistoryClient(site.path, url, strict=is_copied) as replay:
                    for options in ({"key": "k"}, {"order": "desc"}, {}):
                        if not is_copied:
                            with pytest.raises(Gap, match="deleted keys of logs may reappear"):
                                await method(replay, "logs", **options)
                            continue
                        records = await method(replay, "logs", **options)
                        records = records[::-1] if "order" in options else records
                        assert [each.value for each in records if each.key == b"k"] == [
                            b"old",
                            None,
                        ]
                assert "may reappear" not in caplog.text
            await site.copy()


@pytest.mark.parametrize(
    ("start", "lost"), [(0, ""), beyond_sample(0, "X"), beyond_sample(3, ""), (3, "X")]
)
async def test_restored_stream_is_replayed_once(
    site: Site, tmp_path: Path, caplog: Any, start: int, lost: str
) -> None:
    await site.append(*"dabaa")
    await site.copy()
    await site.log.trim("logs", start)
    await site.cute("backup", "create", tmp_path / "backups")
    for value in lost:
        await site.append(value)
    await trim_all(site)
    before = site.log.session_token
    await site.log.delete_stream("logs")
    await site.cute("backup", "restore-stream", tmp_path / "backups", "logs")
    await site.append("c")
    for _ in ("on the nodes", "trimmed"):
        caplog.clear()
        async with AsyncHistoryClient(site.path, site.server, strict=True) as log:
            assert text_of(await log.read_log("*")) == "dabaac"
            assert text_of(await log.read_log("*", order="desc", page_records=1)) == "caabad"
            assert ("that the restore lost" in caplog.text) == bool(lost)
            assert text_of(await log.read_log("*", until=before)) == "dabaa" + lost
            assert text_of(await log.read("logs")) == "dabaac"
            assert "omits the history" not in caplog.text
        await trim_all(site)
    await site.append("e")
    await site.log.delete_stream("logs")
    assert await printed(site, "*") == ""


async def test_stream_that_is_restored_under_another_name_gets_its_own_history(
    site: Site, tmp_path: Path
) -> None:
    for value in "ab":
        await site.append(value)
        await site.copy()
    await site.cute("backup", "create", tmp_path / "backups")
    await site.log.delete_stream("logs")
    await site.cute("backup", "restore-stream", tmp_path / "backups", "logs", "--as=other")
    await site.copy(pattern="*")
    assert site.rows("other") == [(1, 0, "a"), (1, 1, "b")]


async def test_copy_resumes_within_a_restore_without_reading_it_again(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(restore_batches, "BATCH_RECORDS", 1)
    values = [f"{number:01000}" for number in range(40)]
    for value in values[:30]:
        await site.append(value)
    await site.copy()
    for value in values[30:]:
        await site.append(value)
    await site.cute("backup", "create", tmp_path / "backups")
    await site.log.delete_stream("logs")
    await site.cute("backup", "restore-stream", tmp_path / "backups", "logs")
    await site.append("later")
    read, offsets = AsyncClient.read_log_page, set[int]()

    async def read_and_note(*arguments: Any, **options: Any) -> Any:
        page = await read(*arguments, **options)
        offsets.update(record.offset for record in page.records)
        return page

    monkeypatch.setattr(AsyncClient, "read_log_page", read_and_note)
    monkeypatch.setattr(log_pages, "ENTRY_BYTES_MAX", 4000)
    await site.copy()
    assert site.rows() == [(1, *each) for each in enumerate([*values, "later"])]
    assert 20 not in offsets


async def test_full_last_page_of_a_descending_read_reports_the_earlier_stream(
    site: Site, caplog: Any
) -> None:
    await site.append("X")
    await site.trim()
    await site.log.delete_stream("logs")
    await site.append("a")
    async with AsyncHistoryClient(site.path, site.server) as log:
        assert (
            text_of([r async for r in log.read_iter("logs", order="desc", page_records=1)]) == "a"
        )
    assert "omits the history" in caplog.text


async def test_emptied_streams_are_reported_unless_retention_explains_them(
    site: Site, caplog: Any
) -> None:
    async def is_reported(*, strict: bool = False, **options: Any) -> bool:
        caplog.clear()
        async with AsyncClient(site.server, strict=strict) as log:
            await log.read_log("order-*", **options)
        return "streams such as order-1" in caplog.text

    await site.append("a", stream="order-1")
    await site.log.trim("order-1", 1)
    await site.log.delete_stream("order-1")
    await site.append("b", stream="order-2", at=OLD_MS + DAY_MS)
    assert await is_reported()
    assert await is_reported(from_time=OLD_MS, order="desc")
    assert not await is_reported(from_time=OLD_MS + 2 * DAY_MS)
    await site.log.alter_stream("order-2", {"retention.ms": "7d"})
    assert not await is_reported()
    assert await is_reported(strict=True)


async def test_token_sees_only_its_own_emptied_streams(
    start_node: Callable, tmp_path: Path
) -> None:
    (root := tmp_path / "root").touch(mode=0o600)
    root.write_text("r" * 32)
    url = (await start_node(root_token_file=str(root))).config.http_url
    async with AsyncClient(url, token="r" * 32) as log:
        site = Site(log, url, tmp_path / "history", {"CUTE_TOKEN": "r" * 32})
        await transact(site, logs="a", logs2="b", secret="X")
        await trim_all(site)
        for name in ("logs", "secret"):
            await log.delete_stream(name)
        done = await site.cute(
            "token", "create", "reader", "--role=read", "--streams=logs*", "--groups="
        )
    token = site.variables["CUTE_TOKEN"] = done.stdout.decode().strip()
    async with AsyncClient(url, token=token) as log:
        assert (await log.read_log_page("*")).emptied == ["logs"]
    assert (await printed(site, "*"), await printed(site, "logs2")) == ("ab", "b")


@pytest.mark.parametrize("kind", [Folder, ObjectStorage])
async def test_untrimmed_stream_is_read_without_its_location(
    site: Site, monkeypatch: pytest.MonkeyPatch, caplog: Any, kind: type
) -> None:
    monkeypatch.setattr(kind, "read", read := Mock(side_effect=UnreachableLocation("down")))
    location = site.path if kind is Folder else "memory://bucket/history"
    for is_recreated in (False, True):
        await site.append("a")
        async with AsyncHistoryClient(location, site.server, strict=True) as log:
            assert text_of(await log.read("logs")) == "a"
            assert is_recreated or text_of(await log.read_log("logs")) == "a"
        assert read.called == (is_recreated or kind is Folder)
        assert ("cannot tell" in caplog.text) == is_recreated
        await site.log.delete_stream("logs")


async def test_history_from_another_cluster_is_reported(
    site: Site, tmp_path: Path, caplog: Any
) -> None:
    config = node_config(tmp_path / "other")
    async with leading(config), AsyncClient(config.http_url) as log:
        await (other := Site(log, config.http_url, site.path)).append("X")
        await other.copy()
    await site.append("a")
    async with AsyncHistoryClient(site.path, site.server) as log:
        assert text_of(await log.read("logs")) == "a"
    assert "omits the history" in caplog.text


@pytest.mark.parametrize("is_global", [False, True])
async def test_retained_records_of_a_compacted_stream_need_no_readable_files(
    site: Site, monkeypatch: pytest.MonkeyPatch, caplog: Any, is_global: bool
) -> None:
    await site.log.create_stream("logs", {"cleanup.policy": "compact,delete"})
    await site.append("old")
    await trim_all(site)
    after = site.log.session_token
    await site.log.produce("logs", [Record("X", "other"), Record("a", "k")])
    await site.copy()
    monkeypatch.setattr(Folder, "parts", Mock(side_effect=UnreachableLocation("cold storage")))
    async with AsyncHistoryClient(site.path, site.server, strict=True) as log:
        read = log.read_log("logs", after, key="k") if is_global else log.read("logs", 1, key="k")
        assert text_of(await read) == "a"
    assert "deleted keys of logs may reappear" in caplog.text


async def test_each_compacted_stream_is_reported_while_the_location_is_down(
    site: Site, monkeypatch: pytest.MonkeyPatch, caplog: Any
) -> None:
    monkeypatch.setattr(Folder, "read", Mock(side_effect=UnreachableLocation("down")))
    async with AsyncHistoryClient(site.path, site.server) as log:
        for name in "xy":
            await log.create_stream(name, {"cleanup.policy": "compact,delete"})
            await log.produce(name, [Record(each, each) for each in "abc"])
            await log.trim(name, 1)
            assert text_of(await log.read(name, 1, key="c")) == "c"
            assert f"deleted keys of {name} may reappear" in caplog.text


async def test_filter_names_the_index_of_a_deleted_stream(site: Site, caplog: Any) -> None:
    await site.log.produce("order-1", "a", headers={"type": "Paid"}, create=True)
    await site.log.create_index("order-1", "type", "header:type")
    await trim_all(site)
    await site.log.delete_stream("order-1")
    await site.append("b", stream="order-2")
    await site.log.create_index("order-2", "kind", "header:type")
    async with AsyncHistoryClient(site.path, site.server, strict=True) as log:
        assert text_of(await log.read_log("*", where="type=Paid")) == "a"
        assert "incomplete" not in caplog.text
        assert not await log.read_log("*", where="kind=Paid")
        assert "order-1, kind is read as a field" in caplog.text


async def test_rewind_says_how_to_include_history(site: Site, caplog: Any) -> None:
    await site.append("a")
    await site.trim()
    await site.log.produce("logs", "b")
    for words in ("logs 2020-01-01", "@log* 2020-01-01"):
        done = await site.cute("group", "commit", "view", *words.split(), code=1)
        assert "commit the offset 0" in done.stderr
    for words in ("logs earliest", "logs latest", "@log* earliest", "logs 0"):
        caplog.clear()
        done = await site.cute("group", "commit", "view", *words.split())
        is_warned = "commit the offset 0" in done.stderr + caplog.text
        assert is_warned == (words == "logs earliest"), words
    async with (
        AsyncHistoryClient(site.path, site.server) as log,
        log.consume("logs", group="view", until_empty=True) as consumer,
    ):
        assert text_of(await consumer.batch()) == "ab"


@pytest.mark.parametrize("keeps_group", [True, False])
async def test_quiet_stream_continues_in_a_moved_location(site: Site, keeps_group: bool) -> None:
    await site.append(*"ab")
    await site.trim()
    if not keeps_group:
        await site.log.delete_group((await site.log.groups())[0].name)
    site.path = site.path.rename(site.path.with_name("moved"))
    assert (await site.copy())["generation"] == 1
    assert await printed(site, "logs") == "ab"


@pytest.mark.parametrize("has_note", [True, False])
async def test_rolled_back_disk_is_noticed_in_a_moved_location(
    tmp_path: Path, has_note: bool
) -> None:
    config, path = node_config(tmp_path), tmp_path / "history"
    async with leading(config), AsyncClient(config.http_url) as log:
        await (site := Site(log, config.http_url, path)).append("a")
        if has_note:
            await site.copy()
    shutil.copytree(config.data, tmp_path / "snapshot")
    async with leading(config), AsyncClient(config.http_url) as site.log:
        await site.append("b")
        await site.trim()
    shutil.rmtree(config.data)
    shutil.move(tmp_path / "snapshot", config.data)
    async with leading(config), AsyncClient(config.http_url) as site.log:
        await site.append("X")
        await site.log.trim("logs", 2)
        for site.path in (path, shutil.copytree(path, tmp_path / "moved")):
            assert "not the stream that was copied" in (await site.copy(code=1))["errors"][0]


async def test_expiry_counts_the_age_of_timestamps_in_seconds_from_the_copy(site: Site) -> None:
    await site.append("a", at=int(time.time()))
    assert "look like seconds" in (await site.cute("history", "copy", "*", site.path)).stderr
    expire = "history", "expire", site.path, "logs", "--older-than"
    assert b"kept 1 recent file" in (await site.cute(*expire, "365d")).stdout
    assert len(site.files()) == 1
    await site.cute(*expire, "1ms")
    assert not site.files()


async def test_lost_file_with_timestamps_in_seconds_has_not_expired(site: Site) -> None:
    await site.append("a")
    await site.append("b", at=int(time.time()))
    await site.copy()
    expire = "history", "expire", site.path, "logs", "--older-than=30d"
    assert b"removed 1 record" in (await site.cute(*expire)).stdout
    await site.cute("history", "verify", site.path)
    (kept,) = site.files()
    kept.unlink()
    assert b"already gone" not in (await site.cute(*expire)).stdout
    for options in ([], ["--expire-after=30d"]):
        done = await site.cute("history", "verify", site.path, *options, code=1)
        assert f"{kept.name} is missing" in done.stdout.decode() + done.stderr
    await site.cute("history", "verify", site.path, "--expire-after=1ms")


async def test_expiry_needs_a_pattern_and_an_unambiguous_age(site: Site) -> None:
    await site.append("a")
    await site.copy()
    expire = "history", "expire", site.path
    assert "PATTERN" in (await site.cute(*expire, "--older-than=12min", code=2)).stderr
    for age, cause in ("12m", "months"), ("1.5 m", "months"), ("31536000", "no unit"):
        assert cause in (await site.cute(*expire, "logs", "--older-than", age, code=2)).stderr
        verify = "history", "verify", site.path, "--expire-after", age
        assert cause in (await site.cute(*verify, code=2)).stderr
    assert len(site.files()) == 1
    for age, *options in ("1h30m", "--dry-run"), ("12min",):
        done = await site.cute(*expire, "logs", "--older-than", age, *options)
        assert re.fullmatch("cute: the cut-off date is 20.*\n", done.stderr)
        assert re.fullmatch(rb"logs: [a-z ]+ 1 record in 1 file of [^;]+\n", done.stdout)
    done = await site.cute("history", "copy", "logs", site.path, "--trim-older-than=7d")
    assert "trimmed 1 record without a copy" in done.stderr

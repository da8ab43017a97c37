"""Replays in the global order after `restore-stream`, of which the nodes report no gap."""

from __future__ import annotations

import json
import shutil
from contextlib import aclosing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from cute_logger.client import AsyncClient, Gap, Record
from cute_logger.commands.backup.location import Folder, UnreachableLocation
from cute_logger.history import AsyncHistoryClient

from ...node.conftest import leading, node_config
from .conftest import OLD_MS, Site
from .test_replay import restored

pytestmark = pytest.mark.slow

VALUES = "abcdefghi"


def text_of(records: list[Record]) -> str:
    return b"".join(each.value for each in records).decode()


async def fill(site: Site, starts: tuple[int, int, int] = (2, 2, 2)) -> None:
    """Append `VALUES` to three partitions in turn, a millisecond apart; copy, trim and back up."""
    await site.log.create_stream("logs", partitions=3)
    for number, value in enumerate(VALUES):
        record = Record(value, key=f"k{number % 3}", timestamp=OLD_MS + number)
        await site.log.produce(f"logs@{number % 3}", record)
    await site.copy()
    for number, start in enumerate(starts):
        await site.log.trim(f"logs@{number}", start)
    await back_up(site)


async def back_up(site: Site) -> None:
    shutil.rmtree(site.path.parent / "backups", ignore_errors=True)
    await site.cute("backup", "create", site.path.parent / "backups")


async def restore(site: Site, *options: str) -> None:
    await site.log.delete_stream("logs")
    await site.cute("backup", "restore-stream", site.path.parent / "backups", "logs", *options)


async def exported(site: Site, *words: str) -> str:
    done = await site.cute("export", *words, "--history", site.path)
    assert "omits" not in done.stderr
    return "".join(json.loads(line)["value"] for line in done.stdout.splitlines())


async def check_whole(site: Site, expected: str = VALUES) -> None:
    async with AsyncHistoryClient(site.path, site.server, strict=True) as replay:
        for read, name in (replay.read, "logs"), (replay.read_log, "log*"):
            assert text_of(await read(name)) == expected
            assert text_of(await read(name, order="desc")) == expected[::-1]
            assert text_of(await read(name, key="k1")) == "beh"
            assert text_of(await read(name, timestamp=OLD_MS + 2)) == expected[2:]
        for order, step in ("asc", 1), ("desc", -1):
            records = await replay.read_log("*", order=order, page_records=1)
            assert text_of(records) == expected[::step]
    assert await exported(site, "logs") == await exported(site, "log*") == expected


@pytest.mark.parametrize("is_emptied_first", [False, True])
@pytest.mark.parametrize("starts", [(2, 2, 2), (3, 2, 2)], ids=["retained", "one empty"])
async def test_replay_has_the_records_that_were_trimmed_before_the_backup(
    site: Site, caplog: Any, starts: tuple[int, int, int], is_emptied_first: bool
) -> None:
    await fill(site, starts)
    if is_emptied_first:
        await site.trim()
    await restore(site)
    await check_whole(site)
    assert "omits" not in caplog.text


async def test_replay_stays_whole_through_copies_trims_and_further_restores(
    site: Site, tmp_path: Path, caplog: Any
) -> None:
    await fill(site)
    await restore(site)
    await restore(site)
    await check_whole(site)
    await site.append("j", at=OLD_MS + 9)
    await site.copy()
    await site.log.trim("logs@0", 3)
    await back_up(site)
    await check_whole(site, VALUES + "j")
    await restore(site)
    await check_whole(site, VALUES + "j")
    await back_up(site)
    async with restored(site, tmp_path / "second") as new:
        await check_whole(new, VALUES + "j")
        await restore(new)
        await check_whole(new, VALUES + "j")
    assert "omits" not in caplog.text


@pytest.mark.parametrize("is_trimmed_again", [False, True])
async def test_range_of_time_ends_among_the_inherited_records(
    site: Site, is_trimmed_again: bool
) -> None:
    await fill(site)
    await restore(site)
    if is_trimmed_again:
        await site.trim()
    async with AsyncHistoryClient(site.path, site.server) as replay:
        for end in (4, 8):
            times = {"from_time": OLD_MS + 1, "to_time": OLD_MS + end}
            assert text_of(await replay.read("logs", **times)) == VALUES[1:end]
    for end in (4, 8):
        done = await site.cute(
            "read", "log*", "--to", OLD_MS + end, "--history", site.path, "--json"
        )
        assert "".join(json.loads(n)["value"] for n in done.stdout.splitlines()) == VALUES[:end]


async def test_current_values_include_the_inherited_ones(site: Site) -> None:
    await site.log.produce("logs", [Record("a", "old"), Record("b", "new")], create=True)
    await site.copy()
    await site.log.trim("logs", 1)
    await back_up(site)
    await restore(site)
    assert await exported(site, "logs", "--current") == "ab"


async def test_consumer_and_tail_get_each_inherited_record_once(site: Site) -> None:
    await fill(site)
    await restore(site)
    consumed: list[Record] = []
    for _ in range(len(VALUES) + 1):
        async with (
            AsyncHistoryClient(site.path, site.server) as replay,
            replay.consume_log("log*", group="view", until_empty=True) as consumer,
        ):
            if batch := await consumer.batch(1):
                await consumer.transact()
            consumed += batch
    assert text_of(consumed) == VALUES
    async with (
        AsyncHistoryClient(site.path, site.server) as replay,
        aclosing(replay.tail("logs")) as records,
    ):
        assert text_of([await anext(records) for _ in VALUES]) == VALUES


async def test_read_after_the_restore_needs_no_location(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    await fill(site)
    await restore(site)
    after = (await site.log.read_log_page("logs", consistency="linearizable")).index
    await site.append("j")
    monkeypatch.setattr(Folder, "read", Mock(side_effect=UnreachableLocation("down")))
    async with AsyncHistoryClient(site.path, site.server, strict=True) as replay:
        assert text_of(await replay.read_log("logs", after)) == "j"


@pytest.mark.parametrize("starts", [(2, 2, 2), (3, 0, 0)], ids=["retained", "one empty"])
async def test_inherited_records_without_a_copy_are_a_gap(
    site: Site, tmp_path: Path, starts: tuple[int, int, int]
) -> None:
    await fill(site, starts)
    await restore(site)
    retained = text_of(await site.log.read_log("logs", consistency="linearizable"))
    site.path = tmp_path / "elsewhere"
    site.path.mkdir()
    async with AsyncHistoryClient(site.path, site.server) as replay:
        for options in {}, {"order": "desc"}, {"timestamp": OLD_MS}:
            with pytest.raises(Gap, match="lacks them"):
                await replay.read("logs", **options)
        assert text_of(await replay.read_log("log*", on_gap="skip")) == retained
        after = site.log.session_token
        await site.append("j")
        assert text_of(await replay.read_log("log*", after, consistency="linearizable")) == "j"
    failed = await site.cute("export", "logs", "--history", site.path, code=1)
    assert "--skip-gaps" in failed.stderr
    assert await exported(site, "logs", "--skip-gaps") == retained + "j"


async def test_copy_with_the_raft_indexes_of_another_cluster_is_read_by_partition(
    site: Site, tmp_path: Path
) -> None:
    await fill(site)
    config = node_config(tmp_path / "other")
    async with leading(config), AsyncClient(config.http_url) as log:
        other = Site(log, config.http_url, site.path)
        await other.cute("backup", "restore-stream", tmp_path / "backups", "logs")
        async with AsyncHistoryClient(site.path, other.server) as replay:
            with pytest.raises(Gap, match="read it alone"):
                await replay.read("logs")
            assert text_of(await replay.read("logs@1")) == "beh"


async def test_topic_with_another_name_inherits_no_copy(site: Site) -> None:
    await fill(site)
    await restore(site, "--as=other")
    for _ in ("before its first copy", "after it"):
        failed = await site.cute("export", "other", "--history", site.path, code=1)
        assert "offsets 0 to 1 of other" in failed.stderr
        assert await exported(site, "other", "--skip-gaps") == "ghi"
        await site.cute("history", "copy", "other", site.path)

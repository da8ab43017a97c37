"""Expiry and loss: what deletes verifies what remains, and what is lost is reported."""

from __future__ import annotations

import itertools
import json
import re
import shutil
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import duckdb
import pytest

from cute_logger.client import AsyncClient, Record, TxAppend
from cute_logger.commands.backup.location import Folder
from cute_logger.commands.history import copying, expiring, trimming
from cute_logger.commands.history.catalog import Catalog, HistoryError
from support.data_folders import contents
from support.parquet import before_step

from ...node.conftest import leading, node_config
from .conftest import DAY_MS, OLD_MS, Site
from .test_copy import Killed, kill, numbered
from .test_import import values

pytestmark = pytest.mark.slow

NOW_MS = int(time.time() * 1000)
COMMITS = "_history/commits/logs/0"


async def append_aged(site: Site, *days: int) -> None:
    records = [Record(str(day), timestamp=NOW_MS - day * DAY_MS) for day in days]
    await site.log.produce("logs", records, create=True)


async def expire(site: Site, *options: str, pattern: str = "*", code: int = 0) -> dict[str, Any]:
    words = ("history", "expire", site.path, pattern, "--older-than=100d", "--json", *options)
    return json.loads((await site.cute(*words, code=code)).stdout)["streams"][0]


async def verify(site: Site, code: int = 0) -> str:
    return (await site.cute("history", "verify", site.path, code=code)).stderr


def edit_unchecked(path: Path, pattern: str, new: str) -> None:
    """Change a commit that has no checksum, like those of 0.5.0."""
    text, count = re.subn(pattern, new, re.sub(',"self_checksum":".*"', "", path.read_text()))
    assert count
    path.write_text(text)


@asynccontextmanager
async def restored(site: Site, folder: Path) -> AsyncIterator[Site]:
    """Run a node that is restored from `folder/backups`."""
    config = node_config(folder / "restored")
    member = ("--id", "n1", "--cluster", f"n1=127.0.0.1:{config.raft[1]}")
    await site.cute("backup", "restore", folder / "backups", "--data", config.data, *member)
    async with leading(config), AsyncClient(config.http_url) as log:
        yield Site(log, config.http_url, site.path)


async def test_expiry_keeps_recent_records_in_the_folder_of_1970(site: Site) -> None:
    await append_aged(site, 200, *range(10, 30), 300)
    await site.append("a", stream="other")
    assert "date=1970-01-01" in (await site.cute("history", "copy", "*", site.path)).stderr
    before = contents(site.path)
    planned = await expire(site, "--dry-run")
    assert (planned["records"], planned["kept"], contents(site.path)) == (1, 1, before)
    assert await expire(site, pattern="logs") == planned
    assert site.rows() == numbered([*range(10, 30), 300], start=1)
    assert site.rows("other") == numbered("a")
    await verify(site)
    assert (await site.trim())["trimmed"] == 22
    assert "1 expired record" in (await site.cute("import", "logs", site.path)).stderr


async def test_expiry_excuses_no_younger_file_and_no_later_copy(site: Site) -> None:
    await append_aged(site, 200, 20)
    await site.copy()
    await expire(site)
    await append_aged(site, 300)
    await site.copy()
    for path in site.files():
        hidden = path.rename(site.path / "hidden")
        assert f"{path.name} is missing" in await verify(site, 1)
        assert "history expire" in (await site.trim(code=1))["errors"][0]
        assert await site.start() == 0
        hidden.rename(path)
    site.files()[0].unlink()  # as a lifecycle rule does
    assert [(await expire(site))["missing"] for _ in range(2)] == [1, 0]
    assert (await site.trim())["trimmed"] == 3


async def test_trim_needs_no_file_of_records_that_are_trimmed_already(site: Site) -> None:
    await append_aged(site, 200, 3)
    await site.trim()
    site.files()[0].unlink()
    assert (await site.copy("--trim-older-than=1d"))["trimmed"] == 1


async def test_expiry_that_is_killed_at_any_step_leaves_no_loss(site: Site) -> None:
    catalog = Catalog(Folder(str(site.path)), "logs", 0)
    for step in itertools.count():
        await append_aged(site, 200, 201)
        await site.copy()
        with suppress(Killed), before_step(step, kill):
            before = NOW_MS - 100 * DAY_MS
            expiring.expire(catalog, before, expiring.ExpiryResult("logs"), is_dry_run=False)
            break
        await verify(site)
        await expire(site)
        assert not site.files()
    assert step > 3
    assert len(catalog.expiries()) == 2


async def test_expiry_does_not_trust_a_damaged_timestamp(site: Site) -> None:
    await append_aged(site, 20)
    await site.trim()
    edit_unchecked(site.path / COMMITS / "0/1.json", r'_timestamp":\d+', f'_timestamp":{OLD_MS}')
    assert "has newer records" in (await expire(site, code=1))["errors"][0]
    assert site.rows() == numbered([20])


async def test_no_flipped_bit_changes_what_a_commit_says(site: Site) -> None:
    await site.append("a")
    await site.copy()
    catalog = Catalog(Folder(str(site.path)), "logs", 0)
    head = catalog.head()
    for path in (site.path / COMMITS).rglob("*.json"):
        data = path.read_bytes()
        for at, byte in enumerate(data):
            path.write_bytes(data[:at] + bytes([byte ^ 1]) + data[at + 1 :])
            assert catalog.head() == head
            with suppress(HistoryError):
                assert catalog.commit(1) == head
        path.write_bytes(data)


@pytest.mark.parametrize("name", ["head.json", "0/1.json"])
async def test_damaged_end_without_a_checksum_skips_no_record(site: Site, name: str) -> None:
    await site.append(*"ab")
    await site.copy()
    edit_unchecked(site.path / COMMITS / name, '"end":2', '"end":3')
    await site.append(*"cd")
    assert (await site.trim())["trimmed"] == 4
    assert site.rows() == numbered("abcd")
    await verify(site)


async def test_hole_between_commits_fails_trim_verify_and_import(site: Site) -> None:
    for some in ("a", "bc"):
        await site.append(*some)
        await site.copy()
    edit_unchecked(site.path / COMMITS / "0/2.json", '"start":1', '"start":2')
    await site.trim(code=1)
    assert await site.start() == 0
    assert "starts at offset 2, expected 1" in await verify(site, 1)
    await site.cute("import", "logs", site.path, code=1)


@pytest.mark.parametrize("lost", [[0], [1], [0, 1]], ids=["oldest", "newest", "all"])
async def test_files_that_are_lost_with_their_commits(site: Site, lost: list[int]) -> None:
    for value in "ab":
        await site.append(value)
        await site.trim()
    files = site.files()
    (site.path / COMMITS / "head.json").unlink()
    for at in lost:
        files[at].unlink()
        (site.path / COMMITS / f"0/{at + 1}.json").unlink()
    assert f"commit {lost[0] + 1} of logs is missing" in await verify(site, 1)
    await site.cute("import", "logs", site.path, code=1)
    await site.append("x", stream="other")
    await site.copy("--trim-older-than=7d", pattern="*", code=lost[-1])
    assert not await site.log.read("other")
    await site.log.delete_group((await site.log.groups())[0].name)
    await site.append("y", stream="new")
    # Without notes, an emptied stream is recognized only if it starts where its copy ends.
    await site.copy(pattern="*", code=int(lost == [1]))
    await site.copy("--new-generation", pattern="*")


@pytest.mark.parametrize(
    ("state", "pattern", "group"),
    [("empty", "*", ""), ("empty", "new", "h"), ("older", "*", "h"), ("older", "new,quiet", "")],
)
async def test_nothing_is_trimmed_into_an_unmounted_or_outdated_location(
    site: Site, tmp_path: Path, state: str, pattern: str, group: str
) -> None:
    options = ("--trim-older-than=7d", f"--group={group}")
    for name in ("logs", "quiet"):
        await site.append("a", stream=name)
    await site.copy(*options, pattern="*")
    shutil.copytree(site.path, tmp_path / "older")
    (tmp_path / "empty").mkdir()
    await site.append("b")
    await site.copy(*options, pattern="*")
    site.path.rename(tmp_path / "volume")
    (tmp_path / state).rename(site.path)
    for name in ("new", "quiet"):
        await site.append("x", stream=name)
    for _ in range(2):
        assert "mount" in (await site.copy(*options, pattern=pattern, code=1))["errors"][0]
    assert [await values(site, name) for name in ("new", "quiet")] == ["x", "x"]
    assert not site.rows("new")


async def test_volume_that_is_unmounted_during_a_run(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await site.append("a")
    await site.copy()
    await site.append("x", stream="new")
    trim = trimming.trim

    async def unmounting(source: Any, *arguments: Any) -> trimming.TrimResult:
        done = await trim(source, *arguments)
        site.path.rename(tmp_path / source.name)
        return done

    monkeypatch.setattr(trimming, "trim", unmounting)
    await site.copy("--trim-older-than=7d", pattern="*", code=1)
    assert await values(site, "new") == "x"


async def test_copy_under_the_mount_point_is_reported_once_the_volume_is_back(
    site: Site, tmp_path: Path
) -> None:
    await site.append("a", stream="old")
    await site.copy(pattern="old")
    await site.log.delete_stream("old")  # the cluster now knows of no copy
    site.path.rename(tmp_path / "volume")
    await site.append("x")
    await site.trim()
    site.path.rename(tmp_path / "covered")
    (tmp_path / "volume").rename(site.path)
    assert "lacks commit 1" in (await site.trim(code=1))["errors"][0]
    shutil.copytree(tmp_path / "covered", site.path, dirs_exist_ok=True)
    await site.trim()
    await verify(site)
    assert (site.rows("old"), site.rows()) == (numbered("a"), numbered("x"))


async def test_two_locations_can_share_a_group_for_different_streams(site: Site) -> None:
    for name in ("logs", "orders") * 2:
        await site.append("a", stream=name)
        own = replace(site, path=site.path / name)
        assert (await own.copy("--trim-older-than=7d", "--group=h", pattern=name))["trimmed"] == 1


async def test_import_of_lost_records_replays_only_the_last_restores(
    site: Site, tmp_path: Path
) -> None:
    await site.log.create_stream("logs", partitions=2)
    await site.append(*"ab")
    await site.log.produce("logs@1", "c")
    await site.trim()
    words = ("import", "replay", site.path / "stream=logs")
    await site.log.create_stream("replay")
    assert "--new-generation" in (await site.cute(*words, "--lost", code=1)).stderr
    await site.cute("backup", "create", tmp_path / "1/backups")
    await site.append("x")
    await site.trim()
    async with restored(site, tmp_path / "1") as second:
        await second.append("d")
        assert not (await second.trim("--new-generation"))["gaps"]
        await second.cute("backup", "create", tmp_path / "2/backups")
        await second.cute(*words, "--lost")
        assert await values(second) == "x"
        assert "--generation 1" in (await second.cute(*words, "--generation=2")).stderr
        await second.log.produce("logs@1", "y")
        await second.trim()
    async with restored(site, tmp_path / "2") as third:
        await third.copy("--new-generation")
        await third.cute(*words, "--lost")
        assert await values(third) == "y"
        await third.cute(*words, "--lost", "--generation=1")
        assert await values(third) == "yxy"


async def test_run_copies_no_part_of_a_later_transaction(site: Site) -> None:
    names = ["a", "b", "logs"]
    for name in names:
        await site.append("1", stream=name)
    await site.log.alter_stream("logs", {"retention.ms": "1h"})
    for source in await copying.prepare_sources(site.log, "*", Folder(str(site.path)), "history"):
        await copying.copy(source, copying.CopyResult(source.name), lambda *_: None)
        await site.log.transact([TxAppend(name, ["2"]) for name in names])
    assert [len(site.rows(name)) for name in names] == [1, 1, 3]
    await site.copy("--group=history", pattern="*")
    assert [site.rows(name) for name in names] == [numbered("1222")] * 3


async def test_lost_records_are_recovered_once(site: Site, tmp_path: Path) -> None:
    await site.append("a")
    await site.cute("backup", "create", tmp_path / "backups")
    await site.append("x")
    await site.copy()
    async with restored(site, tmp_path) as new:
        await new.copy("--new-generation")
        for code in (0, 1):
            await new.cute("import", "logs", site.path, "--lost", code=code)
            await new.trim()
    page = (Path(__file__).parents[3] / "docs/runbooks/history.md").read_text()
    with duckdb.connect() as database:
        database.sql(f"CREATE VIEW files AS FROM '{site.path}/stream=*/*/*.parquet'")
        database.sql(re.findall(r"```sql(.*?)```", page, re.S)[0])
        assert database.sql("SELECT value FROM surviving ORDER BY 1").fetchall() == [("a",), ("x",)]


async def test_repeated_import_of_lost_events_accepts_later_events_of_their_keys(
    site: Site, tmp_path: Path
) -> None:
    await site.append("a")
    await site.cute("backup", "create", tmp_path / "backups")
    await site.append("x")
    await site.copy()
    async with restored(site, tmp_path) as new:
        await new.copy("--new-generation")
        for value in "bc":
            await new.cute("import", "logs", site.path, "--lost")
            await new.append(value)
        assert await values(new, "logs") == "axbc"


async def test_restore_that_brings_back_lost_records_replays_them_once(
    site: Site, tmp_path: Path
) -> None:
    for value in "ax":
        await site.append(value)
        await site.cute("backup", "create", tmp_path / value / "backups")
    await site.copy()
    for backup, value in ("ab", "xc"):
        async with restored(site, tmp_path / backup) as new:
            await new.append(value)
            await new.trim("--new-generation")
            replayed = await new.cute("read", "logs", "--history", site.path)
    assert replayed.stdout.split() == [b"a", b"x", b"c"]
    assert [generation for generation, _, value in site.rows() if value == "x"] == [1, 3]


async def test_restored_records_of_a_gap_are_neither_duplicated_nor_trimmed(
    site: Site, tmp_path: Path
) -> None:
    await site.append(*"ab")
    await site.cute("backup", "create", tmp_path / "backups")
    await site.log.trim("logs", 1)
    await site.append("x")
    await site.copy()
    async with restored(site, tmp_path) as new:
        await new.append("c")
        assert "lacks offsets 0 to 0" in (await new.trim("--new-generation"))["kept"]["reason"]
        assert (site.rows(), await new.start()) == ([(1, 1, "b"), (1, 2, "x"), (2, 2, "c")], 0)


async def test_reused_offset_is_noticed_although_its_file_has_expired(
    site: Site, tmp_path: Path
) -> None:
    await append_aged(site, 20)
    await site.copy()
    await site.cute("backup", "create", tmp_path / "backups")
    await site.append("x")
    await site.copy()
    await expire(site)
    async with restored(site, tmp_path) as new:
        await new.append("y")
        assert "offset 1 differs" in (await new.trim(code=1))["errors"][0]

"""Each release's backups and archives can be restored, even after this build writes there too.

The tests use only commands. The backups have empty newest segments, and all are two years old.
"""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from data_folders import archives, busy, level_8
from data_folders.backups import VERSIONS, facts, records_of

from cute_logger.client import AsyncClient
from cute_logger.replication import levels
from cute_logger.testing.cluster import CUTE, ProcessCluster, Site
from support.archives import following, until_archived
from support.builds import command_of
from support.command import cute_here
from support.data_folders import copied, facts_of
from support.extent import sampled
from support.releases import BY_VERSION, NEWEST

from ...node.conftest import leading, node_config

pytestmark = pytest.mark.slow

KEEP_ALL = "--keep=36500d"
each_release = pytest.mark.parametrize(
    "version", sampled(VERSIONS, ["0.2.0", "0.3.0", "0.4.0", "0.6.0", "0.7.0", "0.8.0", NEWEST])
)
newest_in_sample = pytest.mark.parametrize("version", sampled(VERSIONS, [NEWEST]))
each_archive = pytest.mark.parametrize("version", sampled(archives.VERSIONS, [NEWEST]))


@pytest.fixture
def kept(version: str, tmp_path: Path) -> Path:
    return copied(f"backups-{version}", tmp_path)


@pytest.fixture
def url(kept: Path) -> str:
    return str(kept / "backups")


@pytest.fixture
def said(version: str) -> Any:
    """The node's contents at the first and at the second backup."""
    return facts_of(f"backups-{version}")


async def backup(*words: str) -> Any:
    done = await cute_here("backup", *words, "--json")
    assert done.code == 0, done.stderr
    return json.loads(done.stdout)


@asynccontextmanager
async def restored(url: str, folder: Path, *options: str) -> AsyncIterator[AsyncClient]:
    config = node_config(folder)
    members = f"n1=127.0.0.1:{config.raft[1]}"
    await backup("restore", url, "--data", config.data, "--id=n1", "--cluster", members, *options)
    async with leading(config), AsyncClient([config.http_url]) as client:
        yield client


async def count_sound(url: str) -> int:
    """Verify beside an unrelated node. By default, the result goes to the nodes of `cute up`."""
    with TemporaryDirectory() as folder:
        async with leading(node_config(Path(folder))) as node:
            verified = await backup("verify", url, "--server", node.config.http_url)
    assert verified["damages"] == []
    return verified["sound"]


def make_old(url: str) -> None:
    """Backdate the files, because only old ones are pruned."""
    for path in Path(url).rglob("*"):
        os.utime(path, (0, 0))


async def add_to(url: str, node: Any, keep: str) -> Any:
    """Run each command that writes to a location;
    return the node's contents at the archive's end."""
    server = node.config.http_url
    async with AsyncClient([server]) as client:
        await busy.write(client, 20)
        await backup("create", url, "--server", server)
        with following(
            url, Path(url).with_name("log"), {"CUTE_SERVER": server}, keep, "--every=1s"
        ):
            await client.produce("orders", "before the last backup")
            await until_archived(Path(url), client)
            await backup("create", url, keep, "--server", server)
            await client.produce("orders", "only in the archive")
            await until_archived(Path(url), client)
        await count_sound(url)
        return await facts(client)


def idle_streams(said: Any) -> list[str]:
    return [name for name in ("vault", "large") if name in said[0]["records"]]


@each_release
async def test_backups_are_listed_verified_and_restored(
    url: str, said: Any, tmp_path: Path
) -> None:
    assert len((await backup("ls", url))["backups"]) == 2
    assert await count_sound(url) == 2
    async with restored(url, tmp_path / "new") as client:
        assert await facts(client) == said[1]
        for stream in idle_streams(said):
            end = said[1]["records"][stream][-1][0] + 1
            assert (await client.produce(stream, "next", key="new")).first_offset == end


@newest_in_sample
async def test_point_in_time_restore_continues_an_empty_segment(
    url: str, said: Any, tmp_path: Path
) -> None:
    async with restored(url, tmp_path / "new", "--until=orders:15", "--even-if-torn") as client:
        expected = said[1]["records"]
        assert await records_of(client, "orders") == expected["orders"][:15]
        # A stream that was compacted between the backups ends as in the first.
        assert await records_of(client, "vault") == said[0]["records"]["vault"]
        if "large" in expected:
            assert await records_of(client, "large") == expected["large"]


@each_release
async def test_single_streams_are_restored(url: str, said: Any, node: Any) -> None:
    async with AsyncClient([node.config.http_url]) as client:
        for stream in (*idle_streams(said), "unused"):
            await backup("restore-stream", url, stream, "--server", node.config.http_url)
            found, expected = await records_of(client, stream), said[1]["records"][stream]
            assert found == expected


@newest_in_sample
async def test_upgraded_cluster_adds_an_incremental_backup_and_prunes(
    kept: Path, url: str, said: Any, tmp_path: Path
) -> None:
    make_old(url)
    async with leading(node_config(kept)) as node, AsyncClient([node.config.http_url]) as client:
        for stream in idle_streams(said):
            await client.produce(stream, "after the upgrade", key="new")
        made = await backup("create", url, "--keep", "1d", "--server", node.config.http_url)
        expected = await facts(client)
    assert made["removed"] == 1
    assert made["sent_bytes"] < min(made["bytes"], 100_000)
    assert await count_sound(url) == 2
    async with restored(url, tmp_path / "new") as client:
        assert await facts(client) == expected


@pytest.mark.real
@newest_in_sample
async def test_backups_restore_after_this_build_has_added_to_their_location(
    kept: Path, url: str, said: Any, tmp_path: Path
) -> None:
    make_old(url)
    released = (await backup("ls", url))["backups"]
    async with leading(node_config(kept)) as node:
        at_end = await add_to(url, node, KEEP_ALL)
    listed = (await backup("ls", url))["backups"]
    assert listed[:2] == released
    assert {each["cluster_id"] for each in listed} == {released[0]["cluster_id"]}
    assert await count_sound(url) == len(listed) >= 4
    for each, expected in zip(released, said, strict=True):
        point = f"--until={each['timestamp'] + 1}"
        async with restored(url, tmp_path / each["time"], "--no-archive", point) as client:
            assert await facts(client) == expected
    async with restored(url, tmp_path / "new") as client:
        assert await facts(client) == at_end


@pytest.fixture
def archive(version: str, tmp_path: Path) -> str:
    """A location with a release's archive; the folder of its node is `n1` beside it."""
    copied(f"archive-{version}-node", tmp_path).rename(tmp_path / "n1")
    url = str(copied(f"archive-{version}", tmp_path))
    make_old(url)
    return url


@pytest.mark.real
@each_archive
async def test_archive_restores_before_and_after_this_build_has_continued_it(
    archive: str, version: str, tmp_path: Path
) -> None:
    async with restored(archive, tmp_path / "before") as client:
        assert await archives.facts(client) == facts_of(f"archive-{version}-node")
    (released,) = (await backup("ls", archive))["archive"]
    async with leading(node_config(tmp_path)) as node:
        at_end = await add_to(archive, node, KEEP_ALL)
    (continued,) = (await backup("ls", archive))["archive"]  # one period: no gap
    assert continued["first_index"] == released["first_index"]
    assert continued["last_index"] > released["last_index"]
    for until_ms, expected in facts_of(f"archive-{version}"):
        async with restored(archive, tmp_path / str(until_ms), f"--until={until_ms}") as client:
            assert await archives.facts(client) == expected | {"tokens": []}  # revoked later
    async with restored(archive, tmp_path / "new") as client:
        assert await facts(client) == at_end


@pytest.mark.real
@pytest.mark.beyond_sample
@each_archive
async def test_pruned_archive_restores_from_the_last_backup_of_the_release(
    archive: str, version: str, tmp_path: Path
) -> None:
    before = await backup("ls", archive)
    async with leading(node_config(tmp_path)) as node:
        at_end = await add_to(archive, node, "--keep=1d")
    assert (await backup("ls", archive))["backups"][0] == before["backups"][-1]
    point = f"--until-index={before['archive'][0]['last_index']}"
    async with restored(archive, tmp_path / "released", point) as client:
        assert await archives.facts(client) == facts_of(f"archive-{version}-node")
    async with restored(archive, tmp_path / "new") as client:
        assert await facts(client) == at_end


async def released_backup(*words: str) -> Any:
    """Run `cute backup` of the newest release."""
    command = [*command_of(BY_VERSION[NEWEST]), *CUTE, "backup", *words, "--json"]
    done = await asyncio.to_thread(subprocess.run, command, capture_output=True, timeout=120)
    assert done.returncode == 0, (done.stdout + done.stderr).decode()
    return json.loads(done.stdout)


@pytest.mark.real
async def test_newest_release_restores_a_backup_and_an_archive_of_this_build(
    start_node: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(levels, "NEWEST_LEVEL", BY_VERSION[NEWEST].level)
    node = await start_node()
    url = str(tmp_path / "backups")
    async with AsyncClient([node.config.http_url]) as client:
        for name in ("orders", "invoices", "unused"):
            await client.create_stream(name)
        await client.create_index("orders", "by-user", "header:user")
        for first in (0, 10):
            await busy.write(client, first)
        await level_8.mark_letters(client)
    expected = await add_to(url, node, KEEP_ALL)
    times = [each["time"] for each in (await backup("ls", url))["backups"]]
    assert [each["time"] for each in (await released_backup("ls", url))["backups"]] == times
    verified = await released_backup("verify", url, "--server", node.config.http_url)
    assert (verified["sound"], verified["damages"]) == (len(times), [])
    site = Site("127.0.0.1", tmp_path / "new", command_of(BY_VERSION[NEWEST]))
    old = ProcessCluster(tmp_path, 1, sites={"n1": site})
    target = f"--data={old.data_of('n1')}", "--id=n1", f"--cluster=n1=127.0.0.1:{old.raft['n1']}"
    await released_backup("restore", url, *target)
    old.start()
    try:
        await old.leader()
        async with AsyncClient(old.urls) as client:
            assert await facts(client) == expected
    finally:
        old.stop()

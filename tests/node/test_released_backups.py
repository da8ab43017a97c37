"""This build's commands on backups that each released build made, with empty newest segments."""

from __future__ import annotations

import json
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from data_folders.backups import BUILDS, facts, records_of

from cute_logger.client import AsyncClient
from cute_logger.node.backup import catalog
from cute_logger.node.backup.location import location_at
from support.command import cute_here
from support.data_folders import copied, facts_of

from .conftest import leading, node_config

pytestmark = pytest.mark.parametrize("version", BUILDS)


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


def idle_streams(said: Any) -> list[str]:
    return [name for name in ("vault", "large") if name in said[0]["records"]]


async def test_backups_are_listed_verified_and_restored(
    url: str, said: Any, tmp_path: Path
) -> None:
    location = location_at(url)
    for name in catalog.names_in(location):
        state = catalog.state_of(location, catalog.load(location, name))
        for stream in idle_streams(said):
            assert state.logs[state.machine.streams[stream].id].segments[-1][1] == 0
    assert len((await backup("ls", url))["backups"]) == 2
    assert await backup("verify", url) == {"sound": 2, "damages": []}
    async with restored(url, tmp_path / "new") as client:
        assert await facts(client) == said[1]
        for stream in idle_streams(said):
            end = said[1]["records"][stream][-1][0] + 1
            assert (await client.produce(stream, "next", key="new")).first_offset == end


async def test_point_in_time_restore_continues_an_empty_segment(
    url: str, said: Any, tmp_path: Path
) -> None:
    async with restored(url, tmp_path / "new", "--until", "orders:15") as client:
        expected = said[1]["records"]
        assert await records_of(client, "orders") == expected["orders"][:15]
        # A stream that was compacted between the backups ends as in the first.
        assert await records_of(client, "vault") == said[0]["records"]["vault"]
        if "large" in expected:
            assert await records_of(client, "large") == expected["large"]


async def test_single_streams_are_restored(url: str, said: Any, node: Any) -> None:
    async with AsyncClient([node.config.http_url]) as client:
        for stream in (*idle_streams(said), "unused"):
            await backup("restore-stream", url, stream, "--server", node.config.http_url)
            found, expected = await records_of(client, stream), said[1]["records"][stream]
            # The restored stream has new offsets, without the gaps that compaction left.
            assert [row[1:] for row in found] == [row[1:] for row in expected]


async def test_upgraded_cluster_adds_an_incremental_backup_and_prunes(
    kept: Path, url: str, said: Any, tmp_path: Path
) -> None:
    for path in (kept / "backups").rglob("*"):
        os.utime(path, (0, 0))  # only old files are pruned
    async with leading(node_config(kept)) as node, AsyncClient([node.config.http_url]) as client:
        for stream in idle_streams(said):
            await client.produce(stream, "after the upgrade", key="new")
        made = await backup("create", url, "--keep", "1d", "--server", node.config.http_url)
        expected = await facts(client)
    assert made["removed"] == 1
    assert made["sent_bytes"] < min(made["bytes"], 100_000)
    assert await backup("verify", url) == {"sound": 2, "damages": []}
    async with restored(url, tmp_path / "new") as client:
        assert await facts(client) == expected

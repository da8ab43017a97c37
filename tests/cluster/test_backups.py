"""All machines are lost, and a new cluster is restored from the backup."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from cute_logger.client import AsyncClient, Record
from cute_logger.client.api.backups import BackupCalls
from cute_logger.commands.backup import create
from cute_logger.commands.backup.catalog import load_manifest, manifest_names
from cute_logger.commands.backup.contents import check
from cute_logger.commands.backup.location import Folder
from cute_logger.commands.backup.progress import NO_PROGRESS
from cute_logger.testing.cluster import ProcessCluster
from support.command import cute
from support.processes import http

from .test_crashes import load_on

BATCHES = {"Accept": "application/vnd.cute.batch"}


async def stored(url: str, stream: str) -> bytes:
    """Return the stream's batches exactly as the node stores them."""
    data, offset = b"", 0
    async with aiohttp.ClientSession() as session:
        while True:
            query = f"offset={offset}&limit=10000&consistency=linearizable"
            address = f"{url}/v1/streams/{stream}/records?{query}"
            async with session.get(address, headers=BATCHES) as answer:
                assert answer.status == 200
                data += await answer.read()
                offset = int(answer.headers["Cute-Next-Offset"])
                if offset == int(answer.headers["Cute-High-Watermark"]):
                    return data


async def backed_up(cluster: ProcessCluster, place: Path) -> dict[str, int]:
    done = await cute("backup", "create", str(place), "--json", "--server", ",".join(cluster.urls))
    assert done.code == 0, done.stderr
    return json.loads(done.stdout)


async def newest(url: str, streams: Iterable[str]) -> dict[tuple[str, bytes], Record]:
    """Return the newest record of each key, which neither compaction nor retention removes here."""
    async with AsyncClient([url]) as client:
        return {
            (stream, record.key or b""): record
            for stream in streams
            async for record in client.read_iter(stream, consistency="linearizable")
        }


async def lose_all_and_restore(cluster: ProcessCluster, place: Path) -> None:
    cluster.kill()
    for name in cluster.http:
        shutil.rmtree(cluster.data_of(name))
    members = ",".join(f"{name}=127.0.0.1:{port}" for name, port in cluster.raft.items())
    words = ("--data", str(cluster.data_of("n1")), "--id", "n1", "--cluster", members)
    done = await cute("backup", "restore", str(place), *words)
    assert done.code == 0, done.stderr
    cluster.start()
    await cluster.leader()


async def test_backup_restores_a_cluster_after_all_machines_are_lost(
    cluster: ProcessCluster, tmp_path: Path
) -> None:
    await cluster.leader()
    place = tmp_path / "backups"
    async with AsyncClient(cluster.urls) as client:
        await client.create_stream("orders", {"retention.ms": "7d"})
        receipt = await client.produce("orders", ["a", "b", "c"], idempotency_key="once")
        await client.create_index("orders", "by-key", "key")
        await client.commit_offset("billing", "orders", 2)
        async with load_on(cluster):
            await backed_up(cluster, place)
        last = await backed_up(cluster, place)
    assert last["sent_bytes"] < last["bytes"]
    before = {stream: await stored(cluster.urls[0], stream) for stream in ("orders", "load")}

    await lose_all_and_restore(cluster, place)

    for url in cluster.urls:
        assert {stream: await stored(url, stream) for stream in before} == before
    async with AsyncClient(cluster.urls) as client:
        again = await client.produce("orders", ["a", "b", "c"], idempotency_key="once")
        assert again.duplicate
        assert again.first_offset == receipt.first_offset
        assert (await client.stream("orders")).config["retention.ms"] == 604_800_000
        assert [index.name for index in await client.indexes("orders")] == ["by-key"]
        assert (await client.committed_offset("billing", "orders")) == 2
        info = await client.cluster()
        assert info.cluster_id != last["cluster_id"]
    session = {"Cute-Cluster": str(last["cluster_id"])}
    status, _, _ = await http("GET", f"{cluster.urls[1]}/v1/streams/orders", headers=session)
    assert status == 410


@pytest.fixture
def cleaning(tmp_path: Path) -> Iterator[ProcessCluster]:
    """Nodes that compact, and remove files, as often as they can."""
    settings = ("--compaction-period=100ms", "--checkpoint-period=1s")
    processes = ProcessCluster(tmp_path, settings=settings)
    processes.start()
    yield processes
    processes.stop()


async def test_compaction_retention_and_deletion_continue_during_a_backup(
    cleaning: ProcessCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cleaning.leader()
    small = {"segment.bytes": "64KiB"}
    configs = {
        "state": {**small, "cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0.1"},
        "events": {**small, "retention.bytes": "512KiB"},
    }
    place = Folder(str(tmp_path / "backups"))
    checkpoint, begun, backups = BackupCalls.checkpoint, 0, 0
    is_over = asyncio.Event()  # a task that is cancelled may have an append under way

    async def counted(self: BackupCalls) -> bytes:
        nonlocal begun
        begun += 1
        state, end = await checkpoint(self), (await client.stream("events")).high_watermark
        is_first_attempt = begun == backups + 1 and not is_over.is_set()
        while is_first_attempt and (await client.stream("events")).log_start_offset < end:
            await asyncio.sleep(0.1)  # until retention has removed all that the state names
        return state

    async def work(client: AsyncClient) -> None:
        for number in itertools.takewhile(lambda _: not is_over.is_set(), itertools.count()):
            name = f"passing-{number}"
            await client.create_stream(name)
            for key in range(20):
                for stream in (*configs, name):
                    await client.produce(stream, Record(os.urandom(10_000), key=b"%d" % key))
                await asyncio.sleep(0.05)  # slower than it is copied
            await client.delete_stream(name)

    monkeypatch.setattr(BackupCalls, "checkpoint", counted)
    async with AsyncClient(cleaning.urls) as client:
        for stream, config in configs.items():
            await client.create_stream(stream, config)
        working = asyncio.create_task(work(client))
        async with asyncio.timeout(200):
            while not (await client.stream("events")).log_start_offset:
                await asyncio.sleep(0.1)
            while begun == backups:  # until files went under it
                await create.take(BackupCalls(client), place, NO_PROGRESS)
                backups += 1
            is_over.set()
            await working
        await create.take(BackupCalls(client), place, NO_PROGRESS)
    known: dict[str, Any] = {}
    for name in reversed(manifest_names(place)):
        check(place, load_manifest(place, name), NO_PROGRESS, known)
    before = await newest(cleaning.urls[0], configs)
    assert len(before) == 40
    await lose_all_and_restore(cleaning, Path(place.url))
    for url in cleaning.urls:
        assert await newest(url, configs) == before


async def test_a_half_restored_folder_does_not_start(tmp_path: Path) -> None:
    (tmp_path / "n1" / "restoring").mkdir(parents=True)
    (tmp_path / "n1" / "restoring" / "format").touch()
    words = ("--id", "n1", "--http", "127.0.0.1:9", "--raft", "127.0.0.1:1")
    done = await cute("node", *words, "--data", str(tmp_path / "n1"), "--cluster", "n1=127.0.0.1:1")
    assert done.code != 0
    assert "a restore did not finish" in done.stderr
    assert "did you mean" not in done.stderr

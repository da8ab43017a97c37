"""A projection rebuilt through history equals the live one, after trims, a restore and a kill."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import closing
from itertools import groupby, islice
from operator import attrgetter
from pathlib import Path
from random import Random

import pytest

from cute_logger import AsyncClient, Record, TxAppend
from cute_logger.history import HistoryClient
from cute_logger.testing.cluster import ProcessCluster
from support.command import cute_here
from support.extent import beyond_sample
from support.seaweed import seaweed
from support.seeds import seeds
from support.skips import require_programs

STREAMS = ["orders-eu", "orders-us", "orders-kept"]
OLD_MS = 1_700_000_000_000


@pytest.fixture(params=["folder", beyond_sample("seaweedfs")])
async def location(request, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[str]:
    if request.param == "folder":
        yield str(tmp_path / "history")
        return
    require_programs("weed")
    s3fs = pytest.importorskip("s3fs")
    async with seaweed(tmp_path, "weed") as variables:
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        s3fs.S3FileSystem.clear_instance_cache()
        yield "s3://bucket/history"
        s3fs.S3FileSystem.clear_instance_cache()


def projection(records: Iterable[Record]) -> list[list[Record]]:
    """Return the entries in their order, each with its streams in theirs."""
    entries = groupby(records, attrgetter("index"))
    return [sorted(entry, key=attrgetter("stream")) for _, entry in entries]


@pytest.mark.parametrize("seed", seeds(1))
async def test_rebuilt_projection_equals_the_live_one(
    location: str, seed: int, tmp_path: Path
) -> None:
    random, live, cursor = Random(seed), list[Record](), "0"

    async def run(*words: object) -> None:
        done = await cute_here(*map(str, words), CUTE_SERVER=",".join(cluster.urls))
        assert done.code == 0, done.stderr

    async def append() -> None:
        nonlocal cursor
        async with AsyncClient(cluster.urls) as log:
            for name in STREAMS:
                await log.create_stream(name)
            for _ in range(15):
                events = [
                    Record(random.randbytes(8), timestamp=OLD_MS + random.randrange(10**8))
                    for _ in range(3)
                ]
                await log.transact([TxAppend(random.choice(STREAMS), [each]) for each in events])
            async for page in log.read_log_pages("orders-*", cursor):
                live.extend(page.records)
                cursor = page.cursor

    async def trim(*flags: str) -> None:
        await run(
            "history", "copy", ",".join(STREAMS[:2]), location, "--trim-older-than=7d", *flags
        )

    async with ProcessCluster.running(tmp_path / "old", count=1) as cluster:
        await append()
        await trim()
        await append()
        await run("backup", "create", tmp_path / "backups")
        saved = [*live], cursor
        await append()  # only the history keeps these
        await trim()
    live, cursor = saved
    (tmp_path / "new").mkdir()
    cluster = ProcessCluster(tmp_path / "new")
    members = ",".join(f"{name}=127.0.0.1:{port}" for name, port in cluster.raft.items())
    await run(
        "backup",
        "restore",
        tmp_path / "backups",
        "--data",
        cluster.data_of("n1"),
        "--id",
        "n1",
        "--cluster",
        members,
    )
    try:
        cluster.start()
        await cluster.leader()
        await append()
        with (
            HistoryClient(location, cluster.urls) as log,
            closing(log.tail_log("orders-*")) as tail,
        ):
            rebuilt = await asyncio.to_thread(list, islice(tail, 20))
            await trim("--new-generation")
            cluster.kill(await cluster.leader())
            await append()
            await trim()
            await append()
            rebuilt += await asyncio.to_thread(list, islice(tail, len(live) - 20))
            assert log.stream("orders-eu").log_start_offset > 30
            assert len(live) == 225
            assert projection(rebuilt) == projection(live) == projection(log.read_log("orders-*"))
    finally:
        cluster.stop()

"""The runbook's ways out, if a forced recovery kept a damaged batch that blocks the new nodes."""

from __future__ import annotations

import asyncio
import json
import random
import shutil
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest

from cute_logger.client import AsyncClient, Record
from cute_logger.replication.levels import NEWEST_LEVEL
from cute_logger.testing.cluster import ProcessCluster
from support.command import cute_here
from support.processes import http
from support.runbooks import Runbook
from support.waiting import DEADLINE_S, until

from .test_doctor import finds

SETTINGS = {
    "plain": {},
    "compacted": {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0.01"},
    "immutable": {"immutable": True},
}
COUNT = 100
DAMAGED_OFFSET = 45
OTHERS = ("n2", "n3")


class Survivor:
    """A cluster that was recovered from n1, whose stream `orders` has a damaged byte."""

    def __init__(self, cluster: ProcessCluster, kind: str) -> None:
        self.cluster = cluster
        self.kind = kind
        self.backups = cluster.folder / "backups"
        self.members = ",".join(f"{name}=127.0.0.1:{port}" for name, port in cluster.raft.items())
        self.records: dict[int, str] = {}
        self.old_id = ""
        self.segment = Path()

    async def cute(self, *words: object, code: int = 0) -> str:
        done = await cute_here(*map(str, words), CUTE_SERVER=",".join(self.cluster.urls))
        assert done.code == code, done
        return done.stdout.decode()

    async def fill(self) -> None:
        values = random.Random(0)
        async with AsyncClient(self.cluster.urls) as client:

            async def has_level() -> bool:
                return (await client.cluster()).feature_level == NEWEST_LEVEL

            await until(has_level, "the newest feature level")
            await client.create_stream("orders", SETTINGS[self.kind] | {"segment.bytes": 16_384})
            for first in range(0, COUNT, 10):
                # Only the second batch repeats keys, so that compaction has one result.
                keys = range(max(first, 10), max(first, 10) + 10)
                batch = [Record(values.randbytes(500).hex(), key=str(key)) for key in keys]
                await client.produce("orders", batch)
            self.old_id = (await client.cluster()).cluster_id

        async def is_settled() -> bool:
            count = COUNT - 10 if self.kind == "compacted" else COUNT
            return all([len(await self.read(name)) == count for name in self.cluster.http])

        await until(is_settled, "all nodes to have the same records")
        self.records = await self.read("n1")
        await self.cute("backup", "create", self.backups)

    async def damage_and_recover(self) -> None:
        cluster, data = self.cluster, self.cluster.data_of("n1")
        await self.stop("n1", *OTHERS)
        value = self.records[DAMAGED_OFFSET].encode()
        (path,) = (each for each in data.glob("streams/*/*.log") if value in each.read_bytes())
        path.write_bytes(path.read_bytes().replace(value, bytes([value[0] ^ 1]) + value[1:]))
        self.segment = path.relative_to(data)

        here = {"CLUSTER_ID": self.old_id, "/mnt/backups": str(self.backups)}
        book = Runbook("majority-gone", cluster, here)
        await book.do(2)
        assert path.name in await book.do(code=1)
        await book.do()
        for name in OTHERS:
            cluster.data_of(name).rename(self.old_folder(name))
        cluster.start()

        async def is_diagnosed() -> bool:
            findings = (await finds(cluster, 2, "catch_up_blocked"))["findings"]
            return all(name in findings[0]["reason"] for name in OTHERS)

        await until(is_diagnosed, "doctor to name both blocked nodes")

    def old_folder(self, name: str) -> Path:
        return self.cluster.folder / f"old-{name}"

    async def stop(self, *names: str) -> None:
        self.cluster.signal(signal.SIGTERM, *names)
        for name in names:
            await asyncio.to_thread(self.cluster.processes[name].wait, DEADLINE_S)

    async def empty(self, *names: str) -> None:
        await self.stop(*names)
        for name in names:
            shutil.rmtree(self.cluster.data_of(name))

    async def read(self, name: str) -> dict[int, str]:
        """Return the values in one node's copy, by offset."""
        url = f"{self.cluster.url(name)}/v1/streams/orders/records"
        query = {"consistency": "linearizable", "limit": COUNT}
        async with aiohttp.request("GET", url, params=query, raise_for_status=True) as response:
            return {each["offset"]: each["value"] for each in (await response.json())["records"]}

    async def check_all_vote(self, first_offset: int = 0) -> None:
        async def all_vote() -> bool:
            async with AsyncClient(self.cluster.urls) as client:
                return [node.role for node in (await client.cluster()).nodes] == ["voter"] * 3

        await self.cluster.leader()
        await until(all_vote, "three voters")
        expected = [value for offset, value in self.records.items() if offset >= first_offset]
        for name in self.cluster.http:
            assert list((await self.read(name)).values()) == expected


@pytest.fixture(
    params=[
        pytest.param("plain", marks=pytest.mark.beyond_sample),
        pytest.param("compacted", marks=pytest.mark.beyond_sample),
        "immutable",
    ]
)
async def survivor(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Survivor]:
    async with ProcessCluster.running(tmp_path, "--checkpoint-period=1s") as cluster:
        survivor = Survivor(cluster, request.param)
        await survivor.fill()
        await survivor.damage_and_recover()
        yield survivor


async def test_the_segment_is_copied_from_an_old_folder(survivor: Survivor) -> None:
    status, probe, _ = await http("GET", f"{survivor.cluster.url('n1')}/readyz")
    assert (status, probe["reason"]) == (503, "awaiting_voters")
    assert [(each["stream"], each["offset"]) for each in probe["damaged"]] == [("orders", 40)]

    data = survivor.cluster.data_of("n1")
    await survivor.stop("n1")
    shutil.copyfile(survivor.old_folder("n2") / survivor.segment, data / survivor.segment)
    await survivor.cute("log", "verify", data)
    survivor.cluster.start("n1")
    await survivor.check_all_vote()


@pytest.mark.beyond_sample
async def test_an_old_node_rejoins(survivor: Survivor) -> None:
    cluster, data = survivor.cluster, survivor.cluster.data_of("n2")
    await survivor.empty("n2")
    shutil.copytree(survivor.old_folder("n2"), data)
    cluster.start("n2")
    await until(lambda: "fenced" in cluster.log_of("n2"), "n2 to be fenced")
    await survivor.stop("n2")
    await survivor.cute("recover", "rejoin", data, "--save", cluster.folder / "lost")
    cluster.start("n2")
    await survivor.check_all_vote()


@pytest.mark.beyond_sample
async def test_another_folder_is_recovered(survivor: Survivor) -> None:
    await survivor.empty("n1", *OTHERS)
    data = survivor.old_folder("n2").rename(survivor.cluster.data_of("n2"))
    options = ("--confirm", survivor.old_id, "--id", "n2", "--cluster", survivor.members)
    await survivor.cute("recover", "force", data, *options)
    survivor.cluster.start()
    await survivor.check_all_vote()


@pytest.mark.beyond_sample
async def test_the_cluster_is_restored(survivor: Survivor) -> None:
    await survivor.empty("n1", *OTHERS)
    await Runbook("all-lost", survivor.cluster, {"/mnt/backups": str(survivor.backups)}).do()
    survivor.cluster.start()
    await survivor.check_all_vote()


@pytest.mark.beyond_sample
async def test_the_stream_is_restored(survivor: Survivor) -> None:
    await survivor.cute("backup", "verify", survivor.backups, "--cluster-id", survivor.old_id)
    if survivor.kind == "immutable":
        await survivor.cute("stream", "rm", "orders", "--yes", code=1)
        return
    await survivor.cute("stream", "rm", "orders", "--yes")
    options = ("--cluster-id", survivor.old_id)
    await survivor.cute("backup", "restore-stream", survivor.backups, "orders", *options)
    await survivor.check_all_vote()


@pytest.mark.beyond_sample
async def test_the_readable_records_are_saved_and_the_segment_is_trimmed(
    survivor: Survivor,
) -> None:
    await survivor.stop("n1")
    data = survivor.cluster.data_of("n1")
    saved = await survivor.cute("log", "export", data, "--stream", "orders", code=1)
    survivor.cluster.start("n1")
    saved += await survivor.cute("read", "orders", "--json", "--from", 50, "--consistency=local")
    readable = [offset for offset in survivor.records if offset not in range(40, 50)]
    assert [json.loads(line)["offset"] for line in saved.splitlines()] == readable

    path = data / survivor.segment
    following = min(each for each in path.parent.glob("*.log") if each > path)
    offset = int(following.name[:20])
    if survivor.kind == "immutable":
        await survivor.cute("stream", "trim", "orders", "--before", offset, code=1)
        return
    await survivor.cute("stream", "trim", "orders", "--before", offset)
    await survivor.check_all_vote(offset)

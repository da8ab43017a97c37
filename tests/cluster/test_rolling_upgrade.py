"""A cluster of an earlier build is upgraded node by node under load, and can be rolled back."""

from __future__ import annotations

import asyncio
import json
import os
import signal
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import product
from pathlib import Path

import pytest

from cute_logger.client import AsyncClient, ConditionFailed, NoMatch, Record, TxAppend
from cute_logger.replication.levels import NEWEST_LEVEL, build_version
from cute_logger.testing.cluster import ProcessCluster
from support.builds import (
    LEVEL_1,
    LEVEL_5,
    RELEASE_0_7,
    RELEASE_0_8,
    command_of,
)
from support.extent import beyond_sample
from support.history import load_on, served_by
from support.kafka import batch, kafka, of, one
from support.releases import BY_VERSION, NEWEST, RELEASES, Release, release_cases, releases
from support.waiting import DEADLINE_S

SMALL_LOG = (
    *("--wal-retain-bytes", "0", "--wal-segment-bytes", "1MiB"),
    *("--checkpoint-bytes", "1MiB", "--checkpoint-period", "1s"),
)
"""Settings with which a node that misses a few megabytes needs a snapshot."""


class MixedCluster(ProcessCluster):
    """Nodes that run this build, or an earlier one."""

    def __init__(
        self, folder: Path, earlier: tuple[str, ...], settings: tuple[str, ...], size: int = 3
    ) -> None:
        super().__init__(folder, size, settings=settings)
        self._earlier = earlier

    def downgrade(self, *names: str) -> None:
        """Make the named nodes run the earlier build from their next start."""
        for name in names:
            self.sites[name] = replace(self.sites[name], prefix=self._earlier)

    def upgrade(self, name: str) -> None:
        self.sites[name] = replace(self.sites[name], prefix=())

    async def restart(self, name: str) -> None:
        """Stop the node gracefully and start it again; return once all nodes are ready."""
        self.signal(signal.SIGTERM, name)
        assert await asyncio.to_thread(self.processes[name].wait, DEADLINE_S) == 0
        self.start(name)
        await self.leader()


@pytest.fixture
def make(tmp_path: Path) -> Iterator[Callable[..., MixedCluster]]:
    made: list[MixedCluster] = []

    def of(
        *earlier: str, build: Release = LEVEL_1, settings: tuple[str, ...] = (), size: int = 3
    ) -> MixedCluster:
        """Start `size` nodes, of which those named run the earlier build."""
        made.append(MixedCluster(tmp_path, command_of(build), settings, size))
        made[-1].downgrade(*earlier)
        made[-1].start()
        return made[-1]

    yield of
    for cluster in made:
        cluster.stop()


async def level_of(url: str) -> int | None:
    """Return the feature level that a node reports; None if its build predates them."""
    async with AsyncClient([url]) as client:
        return (await client.cluster()).feature_level


async def versions(url: str) -> list[str | None]:
    """Return the versions of all nodes, as one node reports them."""
    async with AsyncClient([url]) as client:
        return [node.version for node in (await client.cluster()).nodes]


async def until_versions(cluster: ProcessCluster, wanted: str) -> None:
    async with asyncio.timeout(DEADLINE_S):
        while {each for url in cluster.urls for each in await versions(url)} != {wanted}:
            await asyncio.sleep(0.05)


async def until_level(cluster: ProcessCluster, wanted: int) -> None:
    async with asyncio.timeout(DEADLINE_S):
        while {await level_of(url) for url in cluster.urls} != {wanted}:
            await asyncio.sleep(0.05)


async def refusal_of_kafka_batch(cluster: MixedCluster, leader: str, stream: str) -> str:
    """Return the error that a Kafka client gets when it sends a batch."""
    async with AsyncClient(cluster.urls) as client:
        await client.transfer_leadership(leader)
    async with kafka(("127.0.0.1", cluster.http[leader])) as end:
        topics = of(stream, records=[batch(b"from a Kafka client")])
        told = await end.ask("Produce", acks=-1, timeout_ms=30_000, topics=topics)
        return str(one(told["topics"])["message"])


@pytest.mark.parametrize("build", release_cases(sample=[]))
async def test_rolling_upgrade_rollback_and_second_upgrade(
    make: Callable[..., MixedCluster], build: Release
) -> None:
    cluster = make("n1", "n2", "n3", build=build)
    await cluster.leader()
    async with load_on(cluster) as history:
        for step, name in [
            (cluster.upgrade, "n1"),
            (cluster.upgrade, "n2"),
            (cluster.downgrade, "n2"),
            (cluster.upgrade, "n2"),
            (cluster.upgrade, "n3"),
        ]:
            if name == "n3":
                assert await versions(cluster.url("n1")) == [build_version()] * 2 + [build.version]
            if name == "n3" and build == LEVEL_1:  # which could not read it
                told = await refusal_of_kafka_batch(cluster, "n2", history.stream)
                assert "older build" in told
            step(name)
            await cluster.restart(name)
            if name != "n3":
                assert await level_of(cluster.url(name)) in (None, build.level)
            await history.wait_acknowledged(len(history.acknowledged) + 50)
        await until_level(cluster, NEWEST_LEVEL)
        await until_versions(cluster, build_version())
    assert "refused a connection" not in cluster.log_of("n3"), "it was sent what it cannot read"


@pytest.mark.parametrize(
    "build",
    [
        release.case(is_sampled=release == RELEASE_0_7)
        for release in releases(since="0.4.0")
        if release.level < NEWEST_LEVEL or release == RELEASE_0_8
    ],
)
async def test_rollback_while_an_older_member_holds_the_level(
    make: Callable[..., MixedCluster], build: Release
) -> None:
    cluster = make("n3", build=build, settings=SMALL_LOG)
    await cluster.leader()
    async with load_on(cluster) as history, AsyncClient(cluster.urls) as client:
        await until_level(cluster, build.level)
        await client.transfer_leadership("n1")
        first = await client.produce("once", "a", create=True, idempotency_key="k")
        for name in ("n1", "n2"):
            await client.transfer_leadership(name)
            await history.wait_acknowledged(len(history.acknowledged) + 50)
            cluster.downgrade(name)
            await cluster.restart(name)
        await until_versions(cluster, build.version)
        await client.transfer_leadership("n1")
        await history.wait_acknowledged(len(history.acknowledged) + 50)
        again = await client.produce("once", "a", idempotency_key="k")
        assert (again.first_offset, again.duplicate) == (first.first_offset, True)


@pytest.mark.parametrize("size", [3, beyond_sample(5)])
async def test_whole_cluster_is_upgraded_and_rolled_back_under_load(
    make: Callable[..., MixedCluster], size: int
) -> None:
    """Each node is replaced while it leads. The rollback begins with a crash."""
    names = [f"n{number}" for number in range(1, size + 1)]
    cluster = make(*names, build=BY_VERSION[NEWEST], settings=SMALL_LOG, size=size)
    await cluster.leader()
    steps = [*product([cluster.upgrade, cluster.downgrade], names)]
    async with load_on(cluster) as history, AsyncClient(cluster.urls, timeout=DEADLINE_S) as client:
        await client.create_stream("step-0")
        for number, (change_build, name) in enumerate(steps):
            stream = f"step-{number + 1}"
            await client.transfer_leadership(name)
            async with AsyncClient(cluster.url(names[0]), timeout=DEADLINE_S) as through_first:
                await replace_stream(through_first, f"step-{number}", stream)
            change_build(name)
            if number == size:
                await until_versions(cluster, build_version())
                await replace_stream(client, stream, stream)
                cluster.kill(name)
                cluster.start(name)
                await cluster.leader()
            else:
                await cluster.restart(name)
            await history.wait_acknowledged(len(history.acknowledged) + 50)
            await check_replaced_stream(cluster.url(name), stream)
        await until_versions(cluster, NEWEST)


async def replace_stream(client: AsyncClient, old: str, stream: str) -> None:
    """Replace the stream `old` by one with a trim, an index, a commit and an idempotency key."""
    await client.delete_stream(old)
    await client.create_stream(stream)
    await client.create_index(stream, "by-key", "key")
    await client.produce(stream, "trimmed", key="k")
    await client.produce(stream, stream, key="k", idempotency_key=stream)
    await client.trim(stream, before=1)
    await client.commit_offset("g", stream, 2)


async def check_replaced_stream(url: str, stream: str) -> None:
    async with AsyncClient(url, timeout=DEADLINE_S) as client:
        page = await client.search_page(stream, "by-key", eq="k", consistency="linearizable")
        assert [(record.offset, record.value) for record in page.records] == [(1, stream.encode())]
        assert await client.committed_offset("g", stream) == 2
        assert (await client.produce(stream, stream, key="k", idempotency_key=stream)).duplicate


async def claim(client: AsyncClient, name: str) -> None:
    """Check that the string id `name` can be appended only once, and differs from that number."""
    record = Record(json.dumps({"id": name}).encode(), key=name.encode())
    with pytest.raises(ConditionFailed):
        await client.produce("ids", record, only_if=NoMatch("by-id", "7", -1))
    await client.produce("ids", record, only_if=NoMatch("by-id", name, -1))
    for index in ("by-id", "by-key"):
        taken = NoMatch(index, name, -1)
        with pytest.raises(ConditionFailed):
            await client.produce("ids", record, only_if=taken)
        with pytest.raises(ConditionFailed):
            await client.transact([TxAppend("ids", record, only_if=taken)])
    await client.produce("ids", [record, Record(b'{"id": %d}' % int(name))])
    for index in ("by-id", "by-key"):
        pages = client.search_pages("ids", index, eq=name, limit=1)
        assert [each.key async for page in pages for each in page.records] == [name.encode()] * 2


async def test_number_like_text_stays_text_on_both_builds(
    make: Callable[..., MixedCluster],
) -> None:
    """The earlier build does not accept a type in a query term."""
    cluster = make("n1", "n2", build=LEVEL_5)
    await cluster.leader()
    clients = {name: AsyncClient(cluster.url(name)) for name in ("n1", "n3")}
    await clients["n1"].create_stream("ids")
    await clients["n1"].create_index("ids", "by-id", "value:/id")
    await clients["n1"].create_index("ids", "by-key", "key")
    await clients["n1"].produce("ids", b'{"id": 7}')
    for number, leader in enumerate(["n1", "n3"]):
        await clients["n3"].transfer_leadership(leader)
        for at, client in enumerate(clients.values()):
            await claim(client, str(2 * number + at))
    for name in ("n1", "n2"):
        cluster.upgrade(name)
        await cluster.restart(name)
    await until_level(cluster, NEWEST_LEVEL)
    for at, client in enumerate(clients.values(), 4):
        await claim(client, str(at))
        await client.close()


@pytest.mark.parametrize(
    ("build", "leader", "behind"),
    [
        release.case(leader, behind, is_sampled=release.version == NEWEST)
        for release in RELEASES
        for leader, behind in [("n3", "n1"), ("n1", "n3")]
        if (release, leader) != (LEVEL_5, "n1")
    ],
)
async def test_a_snapshot_is_fetched_from_the_other_build(
    make: Callable[..., MixedCluster], build: Release, leader: str, behind: str
) -> None:
    cluster = make("n1", build=build, settings=SMALL_LOG)
    await cluster.leader()
    async with AsyncClient(cluster.urls) as client:
        await client.create_stream("load")
        await client.transfer_leadership(leader)
        cluster.kill(behind)
        for number in range(24):
            await client.produce("load", b"%d " % number + os.urandom(256 << 10))
    cluster.start(behind)
    await cluster.leader()
    assert "fetched a snapshot" in cluster.log_of(behind)
    served = [await served_by(url, "load") for url in cluster.urls]
    assert len(served[0]) == 24
    assert served[0] == served[1] == served[2]


async def test_an_earlier_build_is_refused_once_the_level_is_raised(
    make: Callable[..., MixedCluster],
) -> None:
    cluster = make()
    await cluster.leader()
    await until_level(cluster, NEWEST_LEVEL)
    cluster.downgrade("n1")
    cluster.signal(signal.SIGTERM, "n1")
    assert await asyncio.to_thread(cluster.processes["n1"].wait, DEADLINE_S) == 0
    cluster.start("n1")
    assert await asyncio.to_thread(cluster.processes["n1"].wait, DEADLINE_S) != 0
    assert "a section is not understood" in cluster.log_of("n1")
    cluster.upgrade("n1")
    cluster.start("n1")
    await cluster.leader()

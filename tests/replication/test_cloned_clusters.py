"""A copy of a cluster's folders that is started elsewhere does not disturb the original."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from support.ports import free_ports
from support.replicas import FAST, Cluster, MakeCluster
from support.rollbacks import disk_id_of
from support.waiting import until

pytestmark = pytest.mark.slow


def copy_of(cluster: Cluster, folder: Path) -> Cluster:
    """Return a cluster with a copy of the current folders, at other addresses."""
    copy = Cluster(folder, len(cluster.initial_members), cluster.limits, FAST)
    for name in cluster.initial_members:
        shutil.copytree(cluster.folder_of(name), copy.folder_of(name))
    return copy


@pytest.fixture
async def original(make_cluster: MakeCluster) -> Cluster:
    """A stopped cluster that has one record."""
    cluster = await make_cluster()
    await cluster.append(b"a")
    await cluster.stop()
    return cluster


async def test_restore_drill_is_independent_of_the_original_cluster(
    original: Cluster, tmp_path: Path
) -> None:
    copy = copy_of(original, tmp_path / "copy")
    await original.start()
    leader = await original.leader()
    term = leader.status.term
    await copy.start()
    try:
        assert await copy.append(b"drill", idempotency_key="drill")
        assert await original.append(b"b")
        assert await copy.values("n2") == [b"a", b"drill"]
        assert await original.values("n2") == [b"a", b"b"]
        assert (await original.leader()).status.term == term
        await original.stop("n1")
        await original.append(b"c")
        await original.start("n1")
        assert await original.values("n1") == [b"a", b"b", b"c"]
    finally:
        await copy.stop()


async def test_a_copy_that_dials_the_original_is_turned_away(
    original: Cluster, tmp_path: Path
) -> None:
    """The copy's settings list the original's addresses for the other nodes."""
    copy = copy_of(original, tmp_path / "copy")
    copy.addresses = {**original.addresses, "n1": ("127.0.0.1", free_ports(1)[0])}
    await original.start()
    term = (await original.leader()).status.term
    await copy.start("n1")
    twin = copy.running["n1"].status
    try:
        await until(
            lambda: all("another address" in reason for reason in twin.waits_for().values()),
            "the copy to be told",
        )
        assert set(twin.waits_for()) == {"n2", "n3"}
        await original.append(b"b")
        assert await original.values("n1") == [b"a", b"b"]
        assert (await original.leader()).status.term == term
    finally:
        await copy.stop()


async def test_node_with_a_respelled_address_is_not_a_copy(original: Cluster) -> None:
    """The addresses change from IP addresses to host names, one node at a time."""
    await original.start()
    for name in ("n3", "n2", "n1"):
        _, port = original.addresses[name]
        original.addresses[name] = ("localhost", port)
        await original.stop(name)
        await original.start(name)
        assert await original.append(b"under a name")
        assert not any(node.status.waits_for() for node in original.running.values())
    assert await original.values("n1") == [b"a", *[b"under a name"] * 3]


@pytest.mark.parametrize("is_overtaken", [False, True])
async def test_node_at_the_logged_address_displaces_its_copy(
    original: Cluster, tmp_path: Path, is_overtaken: bool
) -> None:
    """A copy connected first, while the original was down. It may have got further since."""
    copy = copy_of(original, tmp_path / "copy")
    copy.addresses = {**original.addresses, "n1": ("127.0.0.1", free_ports(1)[0])}
    await original.start("n2", "n3")
    await copy.start("n1")
    try:
        await until(lambda: copy.running["n1"].status.ready, "the copy to take part")
        if is_overtaken:
            index, disk_id = (
                copy.running["n1"].status.applied_index,
                disk_id_of(copy.folder_of("n1")),
            )
            for peer in ("n2", "n3"):
                marks = original.running[peer]._engine.core.members.marks
                await until(lambda marks=marks: marks.mark_of(disk_id).raft_index >= index)
        await original.start("n1")
        await until(lambda: not copy.running["n1"].status.ready, "the copy to be turned away")
        await original.append(b"b")
        assert await original.values("n1") == [b"a", b"b"]
    finally:
        await copy.stop()

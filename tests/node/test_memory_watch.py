"""A node notices a changed memory limit, and reports a lasting use of nearly all of it."""

from __future__ import annotations

import mmap
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from cute_logger.common.units import GiB, MiB
from cute_logger.replication import replica
from cute_logger.replication.engine.health import memory_watch
from cute_logger.replication.engine.health.memory_watch import LIMIT_CHECK_S, MemoryWatch
from cute_logger.replication.model.metrics import Counters
from cute_logger.replication.runtime.system_memory import anonymous_bytes

pytestmark = pytest.mark.slow


class Container:
    """The files that a process in a container sees, and the clock of their readings."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.now = 0.0
        (root / "proc/self").mkdir(parents=True)
        (root / "proc/self/cgroup").write_text("0::/\n")
        (root / "proc/self/mountinfo").write_text("30 24 0:26 / / rw - cgroup2 cgroup2 rw\n")
        self.resize(GiB)
        self.use(0)

    def resize(self, limit_bytes: int) -> None:
        (self.root / "memory.max").write_text(f"{limit_bytes}\n")
        self.now += LIMIT_CHECK_S

    def use(self, mib: int) -> None:
        text = f"RssAnon:\t {mib * 1024} kB\nRssFile:\t 9999999 kB\n"
        (self.root / "proc/self/status").write_text(text)


@pytest.fixture
def container(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Container:
    container = Container(tmp_path / "container")
    monkeypatch.setattr(memory_watch, "clock", SimpleNamespace(now=lambda: container.now))
    monkeypatch.setattr(replica, "MemoryWatch", partial(MemoryWatch, root=container.root))
    monkeypatch.setattr(replica, "CHECK_S", 0.05)
    return container


async def test_refusals_follow_a_limit_that_changes_in_place(container, node) -> None:
    for limit_bytes, status in ((MiB, 409), (GiB, 201)):
        container.resize(limit_bytes)
        await node.until(lambda size=limit_bytes: node.replica.status.limits()[-1].limit == size)
        await node.call("PUT", "/v1/streams/wide", status=status, json={"partitions": 40})


async def test_the_setting_overrides_a_changed_limit(container, start_node) -> None:
    node = await start_node(memory_limit=GiB)
    container.resize(MiB)
    await node.until(lambda: node.replica.measures.system_memory_bytes == MiB)
    await node.call("PUT", "/v1/streams/wide", status=201, json={"partitions": 40})


@pytest.mark.parametrize("name", ["memory.max", "proc/self/cgroup", "proc/self/mountinfo"])
def test_a_failed_read_keeps_the_limit(container, name: str) -> None:
    measures = Counters()
    watch = MemoryWatch(measures, lambda: None, container.root)
    watch.read_limit_now()
    (container.root / name).unlink()
    (container.root / name).mkdir()
    for _ in range(2):
        watch.read_limit_now()
        assert measures.system_memory_bytes == GiB

    (container.root / name).rmdir()
    watch.read_limit_now()
    assert measures.system_memory_bytes > GiB


@pytest.mark.parametrize("cluster", [{"memory_limit": 0}], indirect=True)
async def test_five_minutes_near_the_limit_are_a_finding(container, cluster) -> None:
    leader = cluster[0]

    async def reported(mib: int, high_s: int) -> list[str]:
        """Wait for these figures from all nodes, and return the nodes that have the finding."""

        def figures() -> set[tuple[int, int]]:
            nodes = leader.replica.status.cluster().nodes
            return {(node.anonymous_memory_bytes, node.memory_high_ms) for node in nodes}

        await leader.until(lambda: figures() == {(mib * MiB, high_s * 1000)})
        findings = (await leader.call("GET", "/v1/cluster", status=200))["findings"]
        return [finding["node"] for finding in findings if finding["code"] == "memory_high"]

    container.use(922)
    assert await reported(922, 0) == []
    container.now += 299
    assert await reported(922, 299) == []
    container.now += 1
    assert await reported(922, 300) == ["n1", "n2", "n3"]
    await leader.create("not-refused")
    container.use(921)
    assert await reported(921, 0) == []
    container.use(1000)
    assert await reported(1000, 0) == []


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports anonymous memory")
def test_the_real_process_reports_its_anonymous_memory() -> None:
    with mmap.mmap(-1, 32 * MiB, flags=mmap.MAP_PRIVATE) as block:
        before = anonymous_bytes()
        for position in range(0, len(block), mmap.PAGESIZE):
            block[position] = 1
        assert anonymous_bytes() > before + 16 * MiB

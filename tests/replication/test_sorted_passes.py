"""The leader's rules for a compaction pass that sorts its keys on disk, and for its files."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import subprocess
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from pathlib import Path

import pytest

from cute_logger.replication.config import Limits
from cute_logger.replication.model.types import Append
from cute_logger.replication.replica import Replica
from cute_logger.replication.state.commands import Command, CompactStream
from cute_logger.replication.streams.compaction import compactor, sort_policy
from cute_logger.replication.streams.compaction.merging import PassWork, Step
from cute_logger.replication.streams.disk import free_space
from cute_logger.replication.streams.disk.inodes import Inodes
from cute_logger.storage.batches.record import Record, encode_records
from support.replicas import PATIENT, Cluster, MakeCluster, append_of
from support.waiting import until

pytestmark = pytest.mark.slow

MiB = 1 << 20
KEYS_MAX = 20
KEYS = 100
LIMITS = Limits(
    compaction_period_s=0.05, compaction_bytes_per_s=1 << 30, compaction_keys_max=KEYS_MAX
)
COMPACT = {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0"}
GAVE_UP = "compaction of stream t gave up its sort on disk"


class Passes:
    """A record of the passes of the stream `t`, which can hold a sort once it has files."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.completed: list[str] = []
        """For each completed pass, `sorted` or `memory`."""
        self.segment_bytes = 0
        self.sort_bytes = 0
        self.hold_from_bytes: int | None = None
        """A sort makes no more progress once it has written this much."""
        self.is_holding = False
        self._sort_bytes_by_pass: dict[PassWork, int] = {}
        self._step = PassWork.step
        monkeypatch.setattr(PassWork, "step", lambda work: self._observe_step(work))

    def _observe_step(self, work: PassWork) -> Step | None:
        if work.plan.name != "t":
            return self._step(work)
        sort_bytes = self._sort_bytes_by_pass.get(work, 0)
        hold_from_bytes = self.hold_from_bytes
        if hold_from_bytes is not None and sort_bytes >= hold_from_bytes:
            self.is_holding = True
            return Step(0, sort_bytes=10 * MiB)  # the rate limit keeps this from spinning
        step = self._step(work)
        if step is not None:
            self.segment_bytes += step.size
            self.sort_bytes += step.sort_bytes
            self._sort_bytes_by_pass[work] = sort_bytes + step.sort_bytes
            if step.below is not None:
                self.completed.append("sorted" if sort_bytes else "memory")
        return step

    async def until_holding(self) -> None:
        await until(lambda: self.is_holding, "a sort with files")


@pytest.fixture
def passes(monkeypatch: pytest.MonkeyPatch) -> Passes:
    return Passes(monkeypatch)


def runs_folder(cluster: Cluster, node: Replica) -> Path:
    name = next(name for name, running in cluster.running.items() if running is node)
    return cluster.folder_of(name) / "indexes/compaction.runs"


async def load(leader: Replica, name: str = "t", keys: int = KEYS) -> None:
    """Write each key twice, with a segment for each quarter of the keys, and start compaction."""
    await leader.writes.create_stream(name, {"segment.bytes": 1}, timeout_s=60)
    for value in (b"old", b"new"):
        for quarter in range(4):
            records = [Record(value, b"%032d" % key) for key in range(quarter, keys, 4)]
            append = Append(name, encode_records(records), len(records), 100)
            await leader.writes.append(append, timeout_s=60)
    last = Append(name, encode_records([Record(b"last", b"last")]), 1, 100)
    await leader.writes.append(last, timeout_s=60)
    await leader.writes.alter_stream(name, COMPACT, timeout_s=60)


async def until_compacted(cluster: Cluster, name: str = "t", keys: int = KEYS) -> None:
    for node_id, node in cluster.running.items():
        machine = node._engine.machine
        await until(lambda m=machine: name in m.streams, "the stream")
        await until(lambda m=machine: m.streams[name].cleaned_until == 2 * keys, "the last pass")
        await until(lambda m=machine: not m.backlog.compactions, "its runs")
        assert await cluster.values(node_id, name) == [b"new"] * keys + [b"last"]
        assert not runs_folder(cluster, node).exists()


async def held_sort(make_cluster: MakeCluster, passes: Passes, count: int = 1) -> Cluster:
    """Return a cluster whose leader is in the middle of a sort."""
    passes.hold_from_bytes = 1
    cluster = await make_cluster(count, LIMITS)
    leader = await cluster.leader()
    await load(leader)
    await passes.until_holding()
    assert any(runs_folder(cluster, leader).iterdir())
    return cluster


@pytest.mark.quick
async def test_first_pass_works_in_memory_and_the_next_sorts_the_rest(
    make_cluster: MakeCluster, passes: Passes
) -> None:
    cluster = await make_cluster(3, LIMITS)
    await load(await cluster.leader())
    await until_compacted(cluster)
    assert passes.completed == ["memory", "sorted"]


async def test_pass_is_not_repeated_while_its_end_waits_for_the_commit(
    make_cluster: MakeCluster, passes: Passes, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = await make_cluster(1, LIMITS)
    leader = await cluster.leader()
    worker = leader._engine.background.compactor
    propose = worker._propose

    def propose_late(command: Command, size: int, done: Callable[[object], None]) -> None:
        is_end = isinstance(command, CompactStream) and command.run is None
        delay_s = 6 * LIMITS.compaction_period_s if is_end else 0
        asyncio.get_running_loop().call_later(delay_s, propose, command, size, done)

    monkeypatch.setattr(worker, "_propose", propose_late)
    await load(leader)
    await until_compacted(cluster)
    assert passes.completed == ["memory", "sorted"]


async def test_files_count_against_the_rate_limit_but_not_in_the_metric(
    make_cluster: MakeCluster, passes: Passes, monkeypatch: pytest.MonkeyPatch
) -> None:
    charged_bytes = 0.0

    def pause_until(self: compactor.Compactor, when: float) -> None:
        nonlocal charged_bytes
        charged_bytes += when - self._next_at
        self._wake()

    # At a byte per second and from a fixed time, a pause is as long as the step's charge.
    monkeypatch.setattr(compactor, "STEP_BYTES_MIN", 0)
    monkeypatch.setattr(compactor, "LATE_S_MAX", float("inf"))
    monkeypatch.setattr(compactor, "WAIT_S", 0.0)
    monkeypatch.setattr(compactor.Compactor, "_pause_until", pause_until)
    cluster = await make_cluster(1, replace(LIMITS, compaction_bytes_per_s=1))
    leader = await cluster.leader()
    await load(leader)
    await until_compacted(cluster)
    await until(lambda: not leader._engine.background.compactor.is_pass_running, "the end")
    assert passes.sort_bytes > 0
    assert leader.status.vitals().measures.compacted_bytes == passes.segment_bytes
    assert charged_bytes == passes.segment_bytes + passes.sort_bytes


async def test_each_new_leader_makes_progress_although_no_sort_is_completed(
    make_cluster: MakeCluster, passes: Passes
) -> None:
    cluster = await held_sort(make_cluster, passes, 2)
    for _ in range(2):  # the second time, the first leader returns
        leader = await cluster.leader()
        stream = leader._engine.machine.streams["t"]
        cleaned_until = stream.cleaned_until
        successor = next(name for name, node in cluster.running.items() if node is not leader)
        await leader.members.transfer_leadership(successor, timeout_s=60)
        await until(lambda s=stream, before=cleaned_until: s.cleaned_until > before, "progress")
        await until(lambda old=leader: not runs_folder(cluster, old).exists(), "the deletion")
        await until(runs_folder(cluster, cluster.running[successor]).exists, "the next sort")
    assert set(passes.completed) == {"memory"}
    passes.hold_from_bytes = None
    await until_compacted(cluster)


@pytest.mark.parametrize("polls_between", [True, False])
async def test_pass_of_an_earlier_term_permits_no_sort(
    make_cluster: MakeCluster, passes: Passes, polls_between: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = await make_cluster(2, LIMITS)
    leader = await cluster.leader()
    await load(leader, keys=8)
    await until_compacted(cluster, keys=8)
    with monkeypatch.context() as patch:
        if not polls_between:  # both transfers can take less than the period of polls
            patch.setattr(compactor.Compactor, "poll", lambda *_, **__: None)
        for _ in range(2):
            current = await cluster.leader()
            await current.members.transfer_leadership(None, timeout_s=60)
            await until(lambda old=current: not old.status.is_leader, "the transfer")
        assert await cluster.leader() is leader
        await leader.writes.alter_stream("t", {"cleanup.policy": "delete"}, timeout_s=60)
    records = [Record(b"v", b"%d" % key) for key in range(KEYS)]
    for _ in range(2):
        await leader.writes.append(Append("t", encode_records(records), KEYS, 100), timeout_s=60)
    # A pass that finds its segments unwritten is abandoned, which would also forbid a sort.
    await until(lambda: not leader._engine.machine.backlog.unwritten_bytes, "the segments")
    await leader.writes.alter_stream("t", COMPACT, timeout_s=60)
    await until(lambda: "sorted" in passes.completed, "a sorted pass")
    assert passes.completed == ["memory", "memory", "sorted"]


async def test_files_are_deleted_while_a_deposed_leader_can_run_no_step(
    make_cluster: MakeCluster, passes: Passes
) -> None:
    cluster = await held_sort(make_cluster, passes, 2)
    leader = await cluster.leader()
    leader._engine.background.compactor._next_at = float("inf")
    successor = next(name for name, node in cluster.running.items() if node is not leader)
    await leader.members.transfer_leadership(successor, timeout_s=60)
    await until(lambda: not runs_folder(cluster, leader).exists(), "the deletion")


async def test_files_are_deleted_with_their_stream(
    make_cluster: MakeCluster, passes: Passes
) -> None:
    cluster = await held_sort(make_cluster, passes)
    leader = await cluster.leader()
    await leader.writes.delete_stream("t", timeout_s=60)
    passes.hold_from_bytes = None
    await until(lambda: not runs_folder(cluster, leader).exists(), "the deletion")


async def test_files_are_deleted_at_a_stop_and_at_a_start(
    make_cluster: MakeCluster, passes: Passes, tmp_path: Path
) -> None:
    cluster = await held_sort(make_cluster, passes)
    leader = await cluster.leader()
    folder = runs_folder(cluster, leader)
    await leader.writes.alter_stream("t", {"cleanup.policy": "delete"}, timeout_s=60)
    shutil.copytree(folder, tmp_path / "copy")
    await cluster.stop()
    assert not folder.exists()
    shutil.copytree(tmp_path / "copy", folder)  # as after a kill
    await cluster.start()
    await until(lambda: not folder.exists(), "the deletion")


async def test_pass_in_memory_follows_each_error_in_the_files(
    make_cluster: MakeCluster, passes: Passes, caplog: pytest.LogCaptureFixture
) -> None:
    cluster = await held_sort(make_cluster, passes)
    leader = await cluster.leader()
    folder = runs_folder(cluster, leader)
    shutil.rmtree(folder)
    folder.symlink_to("missing")  # the folder can never be created again
    passes.hold_from_bytes = None
    await until_compacted(cluster)
    assert GAVE_UP in caplog.text
    assert set(passes.completed) == {"memory"}
    assert not leader.failed.done()
    assert not leader.status.vitals().measures.derived_work_errors["compaction"]


async def test_small_stream_is_compacted_in_memory_beside_a_sort(
    make_cluster: MakeCluster, passes: Passes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compactor, "LONG_PASS_S", 0.0)
    monkeypatch.setattr(compactor, "SMALL_PASS_DIVISOR", 2)
    cluster = await held_sort(make_cluster, passes)
    leader = await cluster.leader()
    files = sorted(runs_folder(cluster, leader).iterdir())
    await load(leader, "small", 24)
    small = leader._engine.machine.streams["small"]
    await until(lambda: small.cleaned_until == 48, "the small stream's passes")
    assert sorted(runs_folder(cluster, leader).iterdir()) == files
    passes.hold_from_bytes = None
    await until_compacted(cluster)
    await until_compacted(cluster, "small", 24)


@pytest.mark.parametrize("resource", ["bytes", "inodes"])
async def test_no_sort_begins_without_room(
    make_cluster: MakeCluster,
    passes: Passes,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    resource: str,
) -> None:
    if resource == "bytes":
        monkeypatch.setattr(sort_policy, "MARGIN_BYTES", 1 << 60)
    else:
        monkeypatch.setattr(Inodes, "is_near_reserve", lambda inodes: True)
    cluster = await make_cluster(1, LIMITS)
    await load(await cluster.leader())
    await until_compacted(cluster)
    assert passes.sort_bytes == 0
    assert GAVE_UP not in caplog.text


@pytest.fixture
async def small_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    """One node on a tmpfs, whose sorts leave 6 MiB free above a reserve of 16 MiB."""
    monkeypatch.setattr(free_space, "CHECK_S", 0.05)
    monkeypatch.setattr(sort_policy, "MARGIN_BYTES", 2 * MiB)
    limits = replace(
        LIMITS,
        compaction_keys_max=10_000,
        disk_reserve_bytes=16 * MiB,
        uncommitted_bytes=MiB,
        wal_segment_bytes=MiB,
    )
    cluster = Cluster(tmp_path, 1, limits, PATIENT)
    folder = cluster.folder_of("n1")
    folder.mkdir()
    if run("mount", "-t", "tmpfs", "-o", "size=60m,nr_inodes=100k", "tmpfs", folder):
        pytest.skip("cannot mount a tmpfs")
    with contextlib.ExitStack() as mounted:
        mounted.callback(run, "umount", "--lazy", folder)
        await cluster.start()
        try:
            yield cluster
        finally:
            await cluster.crash("n1")


def run(*command: object) -> int:
    return subprocess.run(list(map(str, command)), check=False, capture_output=True).returncode


def fill(folder: Path, left_bytes: int) -> None:
    with (folder / "other").open("ab") as file:
        size = shutil.disk_usage(folder).free - left_bytes
        os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, size)


@pytest.mark.real
async def test_sort_gives_way_to_appends_when_the_disk_fills(
    small_disk: Cluster, passes: Passes, caplog: pytest.LogCaptureFixture
) -> None:
    keys = 25_000
    passes.hold_from_bytes = MiB
    leader = await small_disk.leader()
    background = leader._engine.background
    await leader.writes.create_stream("s", {}, timeout_s=60)
    await load(leader, keys=keys)
    await passes.until_holding()

    fill(small_disk.folder_of("n1"), left_bytes=24 * MiB)
    await until(lambda: background.room_bytes < 5 * MiB, "the measurement")
    assert GAVE_UP not in caplog.text

    async def has_given_way() -> bool:
        await leader.writes.append(append_of(os.urandom(200_000)), timeout_s=60)  # never refused
        return not runs_folder(small_disk, leader).exists()

    await until(has_given_way, "the deletion of the files")
    assert f"{GAVE_UP}: the disk is low" in caplog.text
    passes.hold_from_bytes = None
    await until_compacted(small_disk, keys=keys)
    assert passes.completed[:2] == ["memory", "memory"]


@pytest.mark.real
async def test_node_survives_a_disk_that_fills_between_two_writes_of_a_sort(
    small_disk: Cluster,
    passes: Passes,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    keys = 20_000
    monkeypatch.setattr(compactor, "NO_ROOM_S", 0.1)
    passes.hold_from_bytes = 1
    leader = await small_disk.leader()
    await load(leader, keys=keys)
    await passes.until_holding()
    with monkeypatch.context() as unmeasured:
        unmeasured.setattr(free_space.Capacity, "poll", lambda self: None)
        await until(lambda: not leader._engine.background.capacity._is_measuring, "a measurement")
        fill(small_disk.folder_of("n1"), left_bytes=64 << 10)
        passes.hold_from_bytes = None
        await until(lambda: f"{GAVE_UP}: [Errno 28]" in caplog.text, "the failed write")
        (small_disk.folder_of("n1") / "other").unlink()
    await until_compacted(small_disk, keys=keys)
    assert not leader.failed.done()

"""Leftover copies of records on a node either expire or are reported by `cute doctor`."""

from __future__ import annotations

import asyncio
import shutil
from dataclasses import asdict
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

from cute_logger.client.models.cluster import cluster_from
from cute_logger.commands.health.diagnosis import diagnose
from cute_logger.commands.health.survey import Survey
from cute_logger.replication.engine.recovery import forced_recovery
from cute_logger.replication.engine.recovery.forced_recovery import Recovery, force
from cute_logger.replication.engine.upkeep import leftovers
from cute_logger.replication.replica import Replica
from cute_logger.replication.runtime.runtime import Jobs
from cute_logger.storage.filesystem import OS_FILES
from cute_logger.storage.folder.data_folder import set_aside
from support.in_turn import InTurn
from support.replicas import Cluster, MakeCluster
from support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
def soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leftovers, "KEEP_S", 0.05)


async def recovered(make_cluster: MakeCluster) -> tuple[Cluster, Path]:
    """Return a stopped cluster of one node after a forced recovery, and the copy that it made."""
    cluster = await make_cluster(1)
    await cluster.append(b"secret")
    old_id = (await cluster.leader()).status.cluster_id
    await cluster.stop()
    done = force(str(cluster.folder_of("n1")), "n1", cluster.addresses, old_id or "")
    return cluster, cluster.folder_of("n1") / done.kept_in


def findings_of(node: Replica) -> list[str]:
    info = cluster_from(msgspec.to_builtins(asdict(node.status.cluster())))
    return [each.reason for each in diagnose(Survey({"n1": info}, {})) if each.code == "old_copy"]


async def test_copy_of_a_forced_recovery_is_removed_after_a_day(make_cluster: MakeCluster) -> None:
    cluster, copy = await recovered(make_cluster)
    by_hand = copy.with_name("replaced-by-hand")
    by_hand.mkdir()
    await cluster.start()
    await cluster.append(b"next")
    assert any(b"secret" in path.read_bytes() for path in (copy / "wal").iterdir())
    engine = cluster.running["n1"]._engine
    engine.background.leftovers.poll(leftovers.clock.now() + 86_400, is_fetching=False)
    await until(lambda: not copy.exists(), "the copy's removal")
    assert by_hand.exists()
    await cluster.stop()
    await cluster.start()
    assert await cluster.values("n1") == [b"secret", b"next"]


async def test_copy_from_before_0_4_0_stays_and_doctor_names_it(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def as_in_0_3_0(done: Recovery) -> dict[str, object]:
        return {name: value for name, value in asdict(done).items() if name != "committed_index"}

    with monkeypatch.context() as patch:
        patch.setattr(forced_recovery, "asdict", as_in_0_3_0)
        cluster, old = await recovered(make_cluster)
    monkeypatch.setattr(leftovers, "LIST_S", 0.05)
    await cluster.start()
    node = await cluster.leader()
    (reason,) = await until(lambda: findings_of(node), "a finding")
    assert str(old) in reason
    cluster_id = node.status.cluster_id or ""
    await cluster.stop()
    new = old.with_name(force(str(old.parent), "n1", cluster.addresses, cluster_id).kept_in)
    await cluster.start()
    node = await cluster.leader()
    node._engine.background.leftovers.poll(leftovers.clock.now() + 86_400, is_fetching=False)
    await until(lambda: not new.exists(), "the removal of the newer copy")
    assert await until(lambda: findings_of(node), "the finding") == [reason]
    assert any(b"secret" in path.read_bytes() for path in (old / "wal").iterdir())
    shutil.rmtree(old)
    await until(lambda: not findings_of(node), "the end of the finding")


@pytest.mark.usefixtures("soon")
async def test_doctor_names_a_copy_that_cannot_be_removed(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, copy = await recovered(make_cluster)

    def refuse(_: object, path: str) -> None:
        raise PermissionError(13, "Permission denied", path)

    with monkeypatch.context() as patch:
        patch.setattr(type(OS_FILES), "remove_folder", refuse)
        await cluster.start()
        node = await cluster.leader()
        (reason,) = await until(lambda: findings_of(node), "a finding")
        assert str(copy) in reason
        assert "Permission denied" in reason
        await cluster.append(b"still serving")
    await until(lambda: not findings_of(node), "the end of the finding")
    assert not copy.exists()


@pytest.mark.usefixtures("soon")
async def test_damaged_files_stay_until_repaired_and_doctor_names_them(
    make_cluster: MakeCluster,
) -> None:
    cluster = await make_cluster()
    await cluster.append(b"only copy")
    await cluster.stop()
    folder = cluster.folder_of("n1")
    set_aside(str(folder), "n1")
    await cluster.start("n1")
    (reason,) = await until(lambda: findings_of(cluster.running["n1"]), "a finding")
    assert f"{folder}/*.damaged" in reason
    assert (folder / "wal.damaged").exists()
    await cluster.start("n2", "n3")
    await until(lambda: not findings_of(cluster.running["n1"]), "the repair")
    await until(lambda: not [*folder.glob("*.damaged")], "the removal of the damaged files")


async def test_abandoned_snapshot_is_removed_a_day_after_the_last_fetch(
    make_cluster: MakeCluster,
) -> None:
    cluster = await make_cluster(1)
    await cluster.append(b"kept")
    await cluster.stop()
    folder = cluster.folder_of("n1")
    (stream,) = (folder / "streams").iterdir()
    deleted = folder / "streams" / f"{99:010d}"
    deleted.mkdir()
    left = [folder / "checkpoint.fetching", stream / f"{0:020d}-{0:020d}.piece"]
    left.append(deleted / f"{0:020d}.log")
    for path in left:
        path.write_bytes(b"secret")
    await cluster.start()
    sweeper = (await cluster.leader())._engine.background.leftovers
    now = leftovers.clock.now()
    sweeper.poll(now + 86_400, is_fetching=True)
    sweeper.poll(now + 86_401, is_fetching=False)
    await cluster.append(b"later")
    await asyncio.sleep(0.05)
    assert all(path.exists() for path in left)
    sweeper.poll(now + 2 * 86_401, is_fetching=False)
    await until(lambda: not any(path.exists() for path in left), "the removal")
    await cluster.stop()
    await cluster.start()
    assert await cluster.values("n1") == [b"kept", b"later"]


async def test_stray_file_among_the_streams_does_not_stop_the_node(
    make_cluster: MakeCluster,
) -> None:
    cluster, copy = await recovered(make_cluster)
    await cluster.start()
    node = await cluster.leader()
    streams = cluster.folder_of("n1") / "streams"
    ignored, stray = streams / ".DS_Store", streams / "0000000999"  # named like a stream's folder
    ignored.touch()
    stray.touch()
    node._engine.background.leftovers.poll(leftovers.clock.now() + 86_400, is_fetching=False)
    await until(lambda: node.failed.done() or findings_of(node), "the attempt")
    assert not node.failed.done()
    assert str(stray) in findings_of(node)[0]
    assert ignored.exists()
    assert not copy.exists()


class Sweep:
    """The daily removal in a folder with many leftovers, whose jobs the test runs one by one."""

    def __init__(self, node: Replica, folder: Path, *, has_pieces: bool) -> None:
        self.folders = [folder / "streams" / f"{number:010d}" for number in range(100, 450)]
        self.pieces = [each / f"{0:020d}-{0:020d}.piece" for each in self.folders if has_pieces]
        for each in self.folders:
            each.mkdir()
        for each in self.pieces:
            each.touch()
        self.runtime = InTurn()
        self.sweeper = node._engine.background.leftovers
        self.sweeper._jobs = Jobs(self.runtime, lambda step, *args: step(*args))
        self.files = self.sweeper._files = Mock(wraps=self.sweeper._files)
        self.files.sync_folder = Mock()  # the test blocks the node's loop
        self.sweeper.poll(leftovers.clock.now() + 86_400, is_fetching=False)

    def remaining(self) -> list[Path]:
        return [path for path in self.folders + self.pieces if path.exists()]

    def run_until_first_removal(self) -> None:
        everything = self.remaining()
        while self.remaining() == everything:
            assert self.runtime.run_job()
        assert self.remaining()


@pytest.fixture(params=[False, True], ids=["folders", "pieces"])
async def sweep(make_cluster: MakeCluster, request: pytest.FixtureRequest) -> Sweep:
    cluster = await make_cluster(1)
    return Sweep(await cluster.leader(), cluster.folder_of("n1"), has_pieces=request.param)


async def test_removal_works_in_bounded_steps(sweep: Sweep) -> None:
    while sweep.runtime.run_job():
        assert sweep.files.listdir.call_count < 300
        assert sweep.files.remove.call_count + sweep.files.remove_folder.call_count <= 64
        sweep.files.reset_mock()
    assert not sweep.remaining()


async def test_live_streams_are_visited_in_bounded_steps(sweep: Sweep) -> None:
    logs = sweep.sweeper._stream_files = Mock()  # it has a log for every folder
    while sweep.runtime.run_job():
        assert logs.log.call_count < 300
        logs.reset_mock()
    assert sweep.remaining() == sweep.folders


@pytest.mark.parametrize("name", ["checkpoint.fetching", "checkpoint.fetched"])
async def test_removal_ends_when_a_fetch_begins(sweep: Sweep, name: str) -> None:
    sweep.run_until_first_removal()
    fetched = sweep.folders[0].parents[1] / name
    fetched.touch()
    needed = sweep.remaining()
    sweep.runtime.run_jobs()
    assert sweep.remaining() == needed
    assert fetched.exists()


async def test_folders_may_vanish_between_the_steps_of_a_removal(sweep: Sweep) -> None:
    sweep.run_until_first_removal()
    for folder in sweep.folders[::2]:
        shutil.rmtree(folder, ignore_errors=True)
    sweep.runtime.run_jobs()
    assert not sweep.remaining()
    assert not sweep.sweeper.overdue

"""No folder is ahead if the most advanced one lacks committed entries of another."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest

from cute_logger.replication.config import ReplicaConfig
from cute_logger.replication.engine.recovery.fenced_folder import rejoin
from cute_logger.replication.engine.recovery.forced_recovery import NotConfirmed, force
from cute_logger.replication.engine.recovery.startup import open_folder
from cute_logger.replication.errors import NoLeader, NotLeader, OutcomeUnknown
from cute_logger.replication.streams.inspection.comparison import compare
from cute_logger.replication.streams.inspection.survey import checkpointed_state, survey
from cute_logger.storage.filesystem import OS_FILES
from cute_logger.storage.inspection.stopped_folder import StoppedFolder
from cute_logger.storage.wal.wal import Wal
from support.command import cute_here
from support.replicas import FAST, Cluster, MakeCluster, append_of
from support.waiting import until

from .test_forced_recovery import look_at

pytestmark = pytest.mark.slow

SETTLE_S = 5
"""Simulated time in which a node writes its commit marks and its streams' files."""


def compared(*paths: Path) -> tuple[list[str], dict[tuple[str, str], list[str]]]:
    """Return the names of the folders that are ahead, and the streams of each divergence."""
    with ExitStack() as opened:
        found = compare([opened.enter_context(StoppedFolder.open(str(each))) for each in paths])
    diverged = {(Path(e.path).name, Path(e.lacking).name): e.streams for e in found.diverged}
    return [Path(each).name for each in found.ahead], diverged


async def append(cluster: Cluster, value: bytes, count: int) -> None:
    for _ in range(count):
        await cluster.append(value)
    for name in cluster.running:
        await cluster.values(name)


async def end(cluster: Cluster, *, crashes: bool) -> None:
    """End all nodes; a stop writes a checkpoint, and a crash does not."""
    await asyncio.sleep(SETTLE_S)
    for name in list(cluster.running):
        await (cluster.crash if crashes else cluster.stop)(name)


async def roll_back(cluster: Cluster, count: int, *, crashes: bool = False) -> Path:
    """Append `count` records, and return all disks to before that; return n1's newer folder."""
    await append(cluster, b"first", 3)
    await cluster.stop()
    for name in cluster.addresses:
        shutil.copytree(cluster.folder_of(name), cluster.folder_of(f"{name}-snapshot"))
    await cluster.start()
    await append(cluster, b"second", count)
    await end(cluster, crashes=crashes)
    intact = cluster.folder_of("n1").rename(cluster.folder_of("intact"))
    for name in cluster.addresses:
        shutil.rmtree(cluster.folder_of(name), ignore_errors=True)
        cluster.folder_of(f"{name}-snapshot").rename(cluster.folder_of(name))
    return intact


async def hold_elections(cluster: Cluster) -> None:
    """Start the nodes in a term above that of the intact folder."""
    for _ in range(3):
        await cluster.start()
        await cluster.leader()
        await cluster.stop()
    await cluster.start()


def drop_log(folder: Path) -> None:
    """Leave a stopped node only its checkpoint, as after a snapshot."""
    with StoppedFolder.open(str(folder)) as stopped:
        machine, _ = checkpointed_state(stopped)
    index, term = machine.applied_index, machine.applied_term
    shutil.rmtree(folder / "wal")
    (folder / "log-end").unlink()
    Wal.open(str(folder / "wal"), after=index, after_term=term).close()


def truncate_to_checkpoint(folder: Path) -> None:
    """Remove the batches that a node has written after its checkpoint, as its start does."""
    open_folder(ReplicaConfig("n1", str(folder), ("", 0), {}), OS_FILES).close()


BOTH_WAYS = [], {("intact", "n1"): ["s"], ("n1", "intact"): ["s"]}


async def test_rolled_back_folder_is_only_behind_until_it_is_written(
    make_cluster: MakeCluster,
) -> None:
    cluster = await make_cluster(timing=FAST)
    intact = await roll_back(cluster, 5)
    assert compared(cluster.folder_of("n1"), intact) == (["intact"], {})
    await hold_elections(cluster)
    await cluster.leader()
    await cluster.stop()
    found = compared(cluster.folder_of("n1"), intact)
    assert found == ([], {("intact", "n1"): ["s"], ("n1", "intact"): []})


@pytest.mark.parametrize("evidence", ["checkpoint", "mark", "batches", "sole voter"])
async def test_each_evidence_of_a_commit_suffices(make_cluster: MakeCluster, evidence: str) -> None:
    cluster = await make_cluster(1 if evidence == "sole voter" else 3, timing=FAST)
    intact = await roll_back(cluster, 5, crashes=evidence != "checkpoint")
    if evidence != "batches":
        truncate_to_checkpoint(intact)
    if evidence != "mark":
        (intact / "commits").unlink()
    await hold_elections(cluster)
    await append(cluster, b"third", 10)
    await cluster.stop()
    assert compared(cluster.folder_of("n1"), intact) == BOTH_WAYS


async def test_histories_with_the_same_terms_differ(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster(1, timing=FAST)
    intact = await roll_back(cluster, 5)
    await cluster.start()
    await append(cluster, b"third", 10)
    await cluster.stop()
    with StoppedFolder.open(str(intact)) as one:
        assert survey(one).last_term == look_at(cluster, "n1").last_term
    assert compared(cluster.folder_of("n1"), intact) == BOTH_WAYS
    drop_log(cluster.folder_of("n1"))
    assert compared(cluster.folder_of("n1"), intact) == BOTH_WAYS


@pytest.mark.parametrize("is_trimmed", [False, True], ids=["kept", "trimmed"])
async def test_streams_show_what_has_left_the_logs(
    make_cluster: MakeCluster, is_trimmed: bool
) -> None:
    cluster = await make_cluster(timing=FAST)
    intact = await roll_back(cluster, 5)
    older = shutil.copytree(cluster.folder_of("n1"), cluster.folder_of("older"))
    await hold_elections(cluster)
    await append(cluster, b"third", 30)
    if is_trimmed:
        await (await cluster.leader()).writes.trim("s", 20, timeout_s=60)
        await cluster.values("n1")
    await cluster.stop()
    for folder in intact, older, cluster.folder_of("n1"):
        drop_log(folder)
    assert compared(cluster.folder_of("n1"), intact) == BOTH_WAYS
    assert compared(cluster.folder_of("n1"), older) == (["n1"], {})


@pytest.mark.parametrize("has_log", [True, False], ids=["log", "no-log"])
async def test_uncommitted_entries_are_no_divergence(
    make_cluster: MakeCluster, has_log: bool
) -> None:
    cluster = await make_cluster(timing=FAST)
    await append(cluster, b"first", 3)
    leader = await cluster.leader()
    deposed = leader.status.leader_id or ""
    others = [name for name in cluster.addresses if name != deposed]
    await cluster.stop(*others)
    with pytest.raises((OutcomeUnknown, NoLeader, NotLeader)):
        await leader.writes.append(append_of(b"never acknowledged"), timeout_s=1)
    await end(cluster, crashes=True)
    assert look_at(cluster, deposed).streams["s"].records == 4
    await cluster.start(*others)
    await append(cluster, b"second", 5)
    await cluster.stop()
    best = cluster.folder_of(others[0])
    if not has_log:
        drop_log(best)
    assert compared(cluster.folder_of(deposed), best) == ([best.name], {})


async def recover_and_fence(cluster: Cluster, survivor: str, fenced: str) -> str:
    """Recover from one stopped node, let that fence another, and return the latter's folder."""
    old = look_at(cluster, survivor).cluster_id or ""
    force(str(cluster.folder_of(survivor)), survivor, {survivor: cluster.addresses[survivor]}, old)
    await cluster.start(survivor, fenced)
    await until(lambda: cluster.running[fenced].status.fenced_by, "a fence")
    await cluster.stop()
    return str(cluster.folder_of(fenced))


@pytest.mark.parametrize("crashes", [False, True], ids=["checkpoint", "mark"])
@pytest.mark.parametrize("count", [2, 40], ids=["shorter", "longer"])
async def test_rejoin_does_not_save_a_part_of_a_diverged_folder(
    make_cluster: MakeCluster, tmp_path: Path, crashes: bool, count: int
) -> None:
    cluster = await make_cluster(timing=FAST)
    intact = await roll_back(cluster, 20, crashes=crashes)
    await hold_elections(cluster)
    await append(cluster, b"third", count)
    await cluster.stop()
    shutil.rmtree(cluster.folder_of("n1"))
    intact.rename(cluster.folder_of("n1"))
    folder, saved = await recover_and_fence(cluster, "n2", "n1"), tmp_path / "saved"
    for command in (
        ("recover", "rejoin", folder, "--save", str(saved)),
        ("log", "export", folder, "--stream", "s", "--unshared"),
    ):
        refused = await cute_here(*command)
        assert (refused.code, "has diverged" in refused.stderr) == (1, True)
    assert not saved.exists()
    exported = await cute_here("log", "export", folder, "--stream", "s")
    assert exported.stdout.count(b"second") == 20
    assert (await cute_here("recover", "rejoin", folder, "--discard")).code == 0


async def test_folder_that_has_missed_elections_rejoins(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster(timing=FAST)
    await append(cluster, b"first", 3)
    await cluster.stop()
    for _ in range(3):
        await cluster.start("n2", "n3")
        await append(cluster, b"second", 2)
        await cluster.stop()
    assert not rejoin(await recover_and_fence(cluster, "n2", "n1")).discarded


async def test_uncommitted_entries_are_no_divergence_after_a_refused_rejoin(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    cluster = await make_cluster(timing=FAST)
    await append(cluster, b"first", 3)
    leader = await cluster.leader()
    others = [name for name in cluster.addresses if name != leader.id]
    await cluster.stop(*others)
    for _ in range(6):
        with pytest.raises((OutcomeUnknown, NoLeader, NotLeader)):
            await leader.writes.append(append_of(b"never acknowledged"), timeout_s=0.01)
    await end(cluster, crashes=True)
    await cluster.start(*others)
    await append(cluster, b"second", 1)
    await cluster.stop()
    best = shutil.copytree(cluster.folder_of(others[0]), cluster.folder_of("best"))
    folder = await recover_and_fence(cluster, others[0], leader.id)
    with pytest.raises(NotConfirmed, match="missing from the new cluster"):
        rejoin(folder)
    assert compared(Path(folder), best) == (["best"], {})
    assert (await cute_here("recover", "rejoin", folder, "--save", f"{tmp_path}/saved")).code == 0

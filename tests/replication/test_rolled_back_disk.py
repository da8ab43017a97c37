"""A node keeps committed records that the other nodes lost when a disk was rolled back."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from cute_logger.replication.raft.fatal import CommitConflict
from support.replicas import MakeCluster
from support.waiting import until

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("was_stopped", [True, False], ids=["stopped", "cut off"])
async def test_node_with_the_only_copy_exits_and_keeps_it(
    make_cluster: MakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, was_stopped: bool
) -> None:
    cluster = await make_cluster()
    leader = await cluster.leader()
    intact = leader.status.leader_id
    restored, down = sorted(cluster.running.keys() - {intact})
    await cluster.stop(restored)
    shutil.copytree(cluster.folder_of(restored), tmp_path / "snapshot")
    await cluster.start(restored)
    await cluster.leader()
    await cluster.stop(down)
    for _ in range(10):
        await cluster.append(b"acknowledged")
    await cluster.stop(restored)
    shutil.rmtree(cluster.folder_of(restored))
    (tmp_path / "snapshot").rename(cluster.folder_of(restored))

    with monkeypatch.context() as patch:
        if was_stopped:
            await cluster.stop(intact)
        else:
            patch.setattr(leader._engine.core, "receive", lambda peer, message: None)
            patch.setattr(leader._engine.core.gate, "post", lambda peer, message: True)
        await cluster.start(restored, down)
        await until(lambda: cluster.running[down].status.ready, "a leader without the records")
    if was_stopped:
        await cluster.start(intact)

    async def check_exit() -> None:
        node = cluster.running[intact]
        await until(node.failed.done, "the exit")
        assert isinstance(node.failed.result(), CommitConflict)
        assert node._engine.machine.streams["s"].next_offset == 10
        await cluster.crash(intact)

    await check_exit()
    await cluster.start(intact)  # as a service manager does
    await check_exit()

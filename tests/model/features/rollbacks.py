"""One node's disk goes back. The node notices that and rejoins, so the model does not change."""

from __future__ import annotations

import shutil
from functools import partial

from support.rollbacks import cut_last_write, disk_id_of, flip_last_write, stored_marks

from ..model import expect, require
from ..run import Run, eventually, operation
from .appends import fill_segments


@operation(weight=0.3)
async def roll_back_one_disk(run: Run) -> None:
    """Restart a node from a snapshot of its folder, or without the last write to its log."""
    node = run.node()
    damage = run.random.choice([None, None, cut_last_write, flip_last_write])
    run.note(f"{node}, {damage.__name__ if damage else 'snapshot'}")
    folder, snapshot = run.cluster.data_of(node), run.folder / f"step-{len(run.steps)}"
    await eventually(partial(_expect_all_vote, run))
    if damage is None:
        await _kill(run, node)
        shutil.copytree(folder, snapshot)
        run.cluster.start(node)
        await run.leader()
    await fill_segments(run)
    await eventually(partial(_expect_marks, run, node, await run.applied_index()))
    await _kill(run, node)
    disk_id = disk_id_of(folder)
    if damage is None:
        shutil.rmtree(folder)
        snapshot.rename(folder)
    else:
        damage(folder)
    run.cluster.start(node)
    await eventually(partial(_expect_rejoined, run, node))
    require(disk_id_of(folder) != disk_id, f"{node} has kept its disk id")
    await run.leader()
    await eventually(partial(_expect_all_vote, run))


async def _kill(run: Run, node: str) -> None:
    await run.read_metrics(node)
    run.kill(node)


async def _expect_marks(run: Run, node: str, index: int) -> None:
    """Check that both peers have stored that the node's disk has the entry `index`."""
    disk_id = disk_id_of(run.cluster.data_of(node))
    for peer in run.cluster.http.keys() - {node}:
        mark = stored_marks(run.cluster.data_of(peer)).mark_of(disk_id)
        require(mark.raft_index >= index, f"{peer} knows only {mark}")


async def _expect_all_vote(run: Run) -> None:
    members = (await run.log.cluster()).nodes
    expect("roles", [member.role for member in members], ["voter"] * len(run.cluster.http))


async def _expect_rejoined(run: Run, node: str) -> None:
    members = {member.id: member for member in (await run.log.cluster()).nodes}
    expect(f"{node} has rejoined", members[node].has_rejoined, True)

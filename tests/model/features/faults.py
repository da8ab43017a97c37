"""Restarts, failovers, slow leaders and lost disks, none of which changes the model."""

from __future__ import annotations

import asyncio
import shutil
import signal
from contextlib import suppress

from cute_logger.client import OutcomeUnknown
from cute_logger.storage.folder.node_mark import decode_mark

from ..model import expect
from ..run import OPERATIONS, Run, operation
from .appends import fill_segments
from .streams import trim

STOPPED_S, RUNNING_S = 0.2, 0.02
"""A slow leader's cycle. It stops for less than an election timeout, so its followers stay."""
SLOW_S = 15


@operation()
async def kill_node(run: Run) -> None:
    """Kill a node, continue without it, and restart it, sometimes with an empty disk."""
    node, loses_disk = run.node(), run.random.random() < 0.4
    run.note(f"{node}{', empty disk' * loses_disk}")
    await run.read_metrics(node)
    run.kill(node)
    await fill_segments(run)
    await trim(run)
    if loses_disk:
        shutil.rmtree(run.cluster.data_of(node))
    run.cluster.start(node)
    await run.leader()


@operation(weight=0.5)
async def restart_all(run: Run) -> None:
    await run.read_metrics(*run.cluster.http)
    if run.random.random() < 0.5:
        run.note("cleanly")
        run.cluster.stop()
    run.kill(*run.cluster.http)
    run.cluster.start()
    await run.leader()


@operation(weight=0.2)
async def delete_write_ahead_logs(run: Run) -> None:
    """Delete the log of every running node, go on, and restart all: none may lose its data."""
    cluster = run.cluster
    identities = {node: cluster.data_of(node) / "node" for node in cluster.http}

    def disk_ids() -> dict[str, str]:
        return {node: decode_mark(path.read_bytes()).disk_id for node, path in identities.items()}

    await run.leader()
    before = disk_ids()
    for node in cluster.http:
        for path in cluster.data_of(node).glob("wal/*.wal"):
            path.unlink(missing_ok=True)
    await fill_segments(run)
    await run.read_metrics(*cluster.http)
    cluster.stop()
    run.kill(*cluster.http)
    cluster.start()
    await run.leader()
    expect("disk ids after the deletion of the logs", disk_ids(), before)


@operation()
async def transfer_leadership(run: Run) -> None:
    with suppress(OutcomeUnknown):  # on a busy machine another node may win
        await run.log.transfer_leadership(run.node())
    await run.leader()


@operation(weight=0.3)
async def slow_leader(run: Run) -> None:
    """Give the leader a tenth of its time, and run other operations until it is replaced."""
    leader = await run.leader()
    run.note(leader)
    retried = sorted(name for name, each in OPERATIONS.items() if each.is_retried)
    async with asyncio.TaskGroup() as tasks:
        throttling = tasks.create_task(_throttle(run, leader))
        while not throttling.done():
            name = run.random.choice(retried)
            run.steps.append(f"  {name}")  # operations derive unique names from the step count
            await OPERATIONS[name].act(run)
            if await run.leader() != leader:
                run.counts["slow leaders replaced"] += 1
                throttling.cancel()
                break
    await run.leader()


async def _throttle(run: Run, node: str) -> None:
    for _ in range(int(SLOW_S / (STOPPED_S + RUNNING_S))):
        run.cluster.signal(signal.SIGSTOP, node)
        try:
            await asyncio.sleep(STOPPED_S)
        finally:
            run.cluster.signal(signal.SIGCONT, node)
        await asyncio.sleep(RUNNING_S)


@operation(weight=0.2)
async def fail_back(run: Run) -> None:
    """Make one node the only voter, as a site failover does, then make all nodes voters again."""
    cluster, node = run.cluster, run.node()
    run.note(node)
    members = {name: f"{name}={cluster.sites[name].host}:{at}" for name, at in cluster.raft.items()}
    await run.cute("cluster", "failback", members[node])
    await fill_segments(run)
    await run.cute("cluster", "failback", ",".join(members.values()))
    await run.leader()

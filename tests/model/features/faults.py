"""Restarts, failovers and lost disks, none of which changes the model."""

from __future__ import annotations

import shutil
from contextlib import suppress

from cute_logger.client import OutcomeUnknown

from ..run import Run, operation
from .appends import fill_segments
from .streams import trim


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


@operation()
async def transfer_leadership(run: Run) -> None:
    with suppress(OutcomeUnknown):  # on a busy machine another node may win
        await run.log.transfer_leadership(run.node())
    await run.leader()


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

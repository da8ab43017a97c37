"""Read the nodes' checkpoint metrics and open file counts, for the scaling benchmarks."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping

from benchmarks.tools.systems import CuteSystem, metrics_of

CHECKPOINT_WITHIN_S = 30.0


async def checkpoints(cluster: CuteSystem) -> dict[str, tuple[float, float]]:
    """Return each node's number of checkpoints, and the duration of its last one in seconds."""
    found = {}
    for name, node in cluster.nodes.items():
        metrics = await metrics_of(node)
        found[name] = metrics["cute_checkpoints_total"], metrics.get("cute_checkpoint_seconds", 0.0)
    return found


async def longest_checkpoint_s(
    cluster: CuteSystem, since: Mapping[str, tuple[float, float]]
) -> float:
    """Wait until every node has taken another checkpoint; return the longest one's seconds.

    `since` is an earlier result of `checkpoints`.
    """
    async with asyncio.timeout(CHECKPOINT_WITHIN_S):
        while True:
            now = await checkpoints(cluster)
            if all(now[name][0] > since[name][0] for name in now):
                return max(seconds for _, seconds in now.values())
            await asyncio.sleep(0.05)


def open_files(cluster: CuteSystem) -> int:
    """Return the highest number of open files and sockets on any node."""
    return max(len(os.listdir(f"/proc/{pid}/fd")) for pid in cluster.pids)

"""Waiting for the background work of replicas in this process."""

from __future__ import annotations

import math
from functools import partial

from cute_logger.replication.replica import Replica

from .waiting import until


async def until_measured(*replicas: Replica) -> None:
    """Wait until each replica acts on a measurement of its disk, and has those of the others.

    A replica can lead before that. It then accepts appends on a full disk, and its status has gaps.
    """
    await until(lambda: all(map(_is_measured, replicas)), "the first measurement of the disks")
    names = [replica._engine.core.node_id for replica in replicas]
    for replica in replicas:
        replica._engine.background.reports.poll_soon()
    for replica in replicas:
        await until(partial(_knows_disks, replica, names), "the first reports")


async def until_settled(replica: Replica, *streams: str) -> None:
    """Wait until all applied records are in their segments, and in the indexes of `streams`."""

    def is_settled() -> bool:
        indexes = [index for stream in streams for index in replica.indexes.of_stream(stream)]
        is_indexed = all(index.state == "ready" and not index.lag for index in indexes)
        return is_indexed and not replica._engine.machine.backlog.unwritten_bytes

    await until(is_settled, "segments and indexes to be written")


def _is_measured(replica: Replica) -> bool:
    background = replica._engine.background
    return background.capacity.disk_bytes is not None and background.room_bytes < math.inf


def _knows_disks(replica: Replica, names: list[str]) -> bool:
    reports = replica._engine.background.reports
    return all(reports.health_of(name).disk_bytes is not None for name in names)

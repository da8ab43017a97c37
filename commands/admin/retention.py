"""The records that new settings allow a stream to remove, estimated through a client."""

from __future__ import annotations

import time
from math import inf
from typing import TYPE_CHECKING

from ...client.errors import OffsetTrimmed
from ...common.partitions import public_name
from ...node.removal_estimates import estimate
from ...replication.state.settings import POLICY, RETENTION
from .losses import Removal

if TYPE_CHECKING:
    from ...client import AsyncClient, StreamInfo
    from ...replication.model.types import StreamConfig


def affects_retention(changes: StreamConfig) -> bool:
    return any(name in changes for name in (POLICY, *RETENTION))


async def estimate_removal(
    client: AsyncClient, partition: StreamInfo, changes: StreamConfig
) -> Removal:
    """Return the records beyond the limits that `changes` lower; all if they enable compaction."""

    async def append_time(offset: int) -> float:
        name = public_name(partition.name)
        try:
            page = await client.read_page(name, offset, limit=1, append_time=True)
        except OffsetTrimmed:
            return 0
        return (page.records[0].append_time or 0) if page.records else inf

    return Removal(partition, *await estimate(partition, changes, append_time, time.time() * 1000))

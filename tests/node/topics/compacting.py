"""Compaction of a stream on demand."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from cute_logger.client import AsyncClient
from support.waiting import until

from .helpers import keys_in

COMPACTED = {
    "cleanup.policy": "compact",
    "delete.retention.ms": 0,
    "min.compaction.lag.ms": "1d",
}
"""Settings with which only `compact` compacts a stream."""

Fill = Callable[[AsyncClient, str, str], Awaitable[object]]
"""A function that appends a value to a partition, given its name and a key that belongs there."""


async def _fill(log: AsyncClient, partition: str, key: str) -> None:
    await log.produce(partition, "filler", key=key)


async def compact(leader, log: AsyncClient, name: str, fill: Fill = _fill) -> None:
    """Compact all records, and remove the tombstones that may go. That needs a second pass."""
    machine, partitions = leader.replica._engine.machine, leader.replica.topics.partitions(name)

    def is_done() -> bool:
        is_clean = all(each.cleaned_until == each.next_offset for each in partitions)
        return is_clean and not machine.backlog.compactions

    leader.replica._config.limits.compaction_period_s = 0.2
    await log.alter_stream(name, {"min.compaction.lag.ms": 0, "max.compaction.lag.ms": 100})
    await until(is_done, "the first pass")
    for number in range(len(partitions)):
        keys = (key for key in keys_in(number, len(partitions)) if len(key) > len("key-99"))
        await fill(log, f"{name}@{number}", next(keys))
    await until(is_done, "the second pass")
    await log.alter_stream(name, {"min.compaction.lag.ms": "1d"})

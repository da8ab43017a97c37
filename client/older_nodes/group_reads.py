"""A group's start in the global order on nodes of 0.17.0, which refuse the parameter `group`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable

from ..aio.concurrency import for_each
from ..errors import InvalidRequest
from ..record import Record

_TIME_MIN = 10**11
"""Earliest time in ms that a node does not take for seconds."""


def refuses_group(refusal: InvalidRequest) -> bool:
    return refusal.facts.get("field") == "group"


async def index_by_time(
    index_before: Callable[[int], Awaitable[int]],
    applied: int,
    partitions: Iterable[str],
    next_record: Callable[[str], Awaitable[Record | None]],
) -> int:
    """Return a Raft index before each partition's `next_record`, and at most `applied`.

    It is exact if the timestamps ascend; otherwise the consumer rereads committed records.
    `index_before` returns the Raft index before the first record at or after a time.
    """
    times: list[int] = []

    async def note_time(partition: str) -> None:
        if (record := await next_record(partition)) is not None:
            times.append(record.timestamp)

    await for_each(partitions, note_time)
    if not times:
        return applied
    if min(times) < _TIME_MIN:
        return 0
    return min(applied, await index_before(min(times)))

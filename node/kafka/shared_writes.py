"""Concurrent handling of a request's items, so that their writes share entries and fsyncs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Hashable, Iterable, Iterator
from typing import Final, NamedTuple

from ...replication.api.action_records import unstored_record
from ...replication.errors import ReplicationError, UnknownGroup, UnknownStream
from ...replication.runtime.steps import in_steps, next_step
from ..requests.problems import Problem
from .calls import Call
from .protocol.errors import Refusal
from .protocol.fields import Values

ROUND_PARTITIONS: Final = 250
"""Most partitions that the items of one round change; an entry is applied without a pause."""
_ITEMS_PER_STEP: Final = 16
"""Items that start in one iteration of the event loop, so that Raft runs in between."""


class Target(NamedTuple):
    """The topic, partition or group that an item changes."""

    key: Hashable
    partitions: int = 1
    """The cost of applying the change, as a number of partitions."""


def existing_topic(call: Call, topic: Values) -> Target:
    """Return the target of a change to all partitions of a topic."""
    try:
        name = call.name_of(topic)
        return Target(name, call.broker.topics.count(name))
    except Problem, Refusal, ReplicationError:  # the change itself reports the error
        return Target(object())


async def refuse_if_missing(call: Call, find: Callable[[], object]) -> None:
    """Raise the error of `find` for an item that does not exist, if it should not be proposed.

    Each such item would take an entry of its own, with a copy of the audit record. After a stall,
    it would be refused as late, which clients tolerate less than a missing item.
    """
    is_ordinary = unstored_record() is None and not call.write.has_waited_in_stall()
    if is_ordinary or not call.broker.is_leading:
        return
    try:
        find()
    except UnknownStream, UnknownGroup:
        await call.broker.context.live_replica().reads.barrier(timeout_s=call.timeout_s)
        find()


async def write_together[T, R](
    items: Iterable[T],
    write: Callable[[T], Coroutine[None, None, R]],
    target_of: Callable[[T], Target],
) -> list[R]:
    """Return the result of `write` for each item; it should return its errors, not raise them.

    The items start in order, in rounds. An item sees the effect of earlier ones with its target.
    """
    results: list[R] = []
    remaining = iter(items)
    # An audit record is as large as the request, so only one item at a time carries it.
    if unstored_record() is not None:
        for item in remaining:
            results.append(await write(item))
            if unstored_record() is None:
                break
            await next_step()
    for concurrent in _rounds(remaining, target_of):
        if results:
            await next_step()
        tasks: list[asyncio.Task[R]] = []
        async with asyncio.TaskGroup() as group:
            async for step in in_steps(concurrent, _ITEMS_PER_STEP):
                tasks += [group.create_task(write(item)) for item in step]
        results += [task.result() for task in tasks]
    return results


def _rounds[T](items: Iterable[T], target_of: Callable[[T], Target]) -> Iterator[list[T]]:
    by_key: dict[Hashable, T] = {}
    total = 0
    for item in items:
        target = target_of(item)
        partitions = max(1, target.partitions)
        if target.key in by_key or (by_key and total + partitions > ROUND_PARTITIONS):
            yield list(by_key.values())
            by_key.clear()
            total = 0
        by_key[target.key] = item
        total += partitions
    if by_key:
        yield list(by_key.values())

"""Concurrent handling of a request's items, so that their writes share entries and fsyncs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Hashable, Iterable, Iterator
from typing import Final, NamedTuple, TypeVar

from ...replication.errors import ReplicationError
from ...replication.runtime.steps import in_steps, next_step
from ..requests.problems import Problem
from .calls import Call
from .protocol.errors import Refusal
from .protocol.fields import Values

T = TypeVar("T")
R = TypeVar("R")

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
    except (Problem, Refusal, ReplicationError):  # the change itself reports the error
        return Target(object())


async def write_together(
    items: Iterable[T],
    write: Callable[[T], Coroutine[None, None, R]],
    target_of: Callable[[T], Target],
) -> list[R]:
    """Return the result of `write` for each item; it should return its errors, not raise them.

    The items start in order, in rounds. An item sees the effect of earlier ones with its target.
    """
    results: list[R] = []
    for concurrent in _rounds(items, target_of):
        if results:
            await next_step()
        tasks: list[asyncio.Task[R]] = []
        async with asyncio.TaskGroup() as group:
            async for step in in_steps(concurrent, _ITEMS_PER_STEP):
                tasks += [group.create_task(write(item)) for item in step]
        results += [task.result() for task in tasks]
    return results


def _rounds(items: Iterable[T], target_of: Callable[[T], Target]) -> Iterator[list[T]]:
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

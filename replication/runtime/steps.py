"""Long work on the event loop, in bounded steps.

`asyncio.sleep(0)` bounds one task, but forty such tasks all advance in the same iteration. Tasks
that pause here share one queue, of which each iteration resumes one. Steps are counted in items,
not in time, so a simulation stays deterministic. A step should take a few milliseconds.

Entries are applied between steps. So iterate over a copy of a table's keys, and look each key up
when its step comes: that visits everything that exists throughout the work.
"""

from __future__ import annotations

import asyncio
import heapq
from collections import deque
from collections.abc import AsyncIterator, Iterable, Iterator
from itertools import islice
from typing import Final

_SORTED_PER_STEP: Final = 5_000

_paused: dict[asyncio.AbstractEventLoop, deque[asyncio.Future[None]]] = {}
"""One future for each paused task, by event loop. A loop without such tasks has no entry."""


async def next_step() -> None:
    """Pause until an iteration of the event loop in which no other paused task resumes."""
    loop = asyncio.get_running_loop()
    if loop not in _paused:
        _paused[loop] = deque()
        loop.call_soon(_resume_one, loop)
    resumed = loop.create_future()
    _paused[loop].append(resumed)
    await resumed


def _resume_one(loop: asyncio.AbstractEventLoop) -> None:
    queue = _paused[loop]
    resumed = queue.popleft()
    if not resumed.cancelled():
        resumed.set_result(None)
    if queue:
        loop.call_soon(_resume_one, loop)
    else:
        del _paused[loop]


async def in_steps[T](items: Iterable[T], size: int) -> AsyncIterator[list[T]]:
    """Yield `items` in lists of up to `size`, and pause after each full list.

    Fewer than `size` items cause no pause. A list is taken from `items` in the step that yields it,
    so the results of a generator are current. Items that a generator skips are not counted.
    """
    remaining = iter(items)
    while step := list(islice(remaining, size)):
        is_full = len(step) == size
        yield step
        if is_full:
            await next_step()


async def sorted_in_steps(names: Iterable[str]) -> Iterator[str]:
    """Sort runs of `names` in steps; return an iterator that merges them as it is read."""
    return heapq.merge(*[sorted(run) async for run in in_steps(names, _SORTED_PER_STEP)])

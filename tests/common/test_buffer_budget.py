"""Tasks get the bytes of a `BufferBudget` in turn."""

from __future__ import annotations

import asyncio

from cute_logger.common.buffer_budget import BufferBudget


async def test_large_size_is_not_overtaken_by_small_ones_that_come_back() -> None:
    budget, turns = BufferBudget(10), []

    async def repeat(size: int, times: int) -> None:
        for _ in range(times):
            async with budget.hold(size):
                turns.append(size)
                await asyncio.sleep(0)

    await asyncio.gather(repeat(3, 20), repeat(3, 20), repeat(99, 1))
    assert turns.index(99) == 2


async def test_cancelled_task_takes_nothing_and_lets_the_next_one_pass() -> None:
    budget = BufferBudget(10)
    await budget.take(6)
    cancelled, behind = asyncio.create_task(budget.take(10)), asyncio.create_task(budget.take(4))
    await asyncio.sleep(0)
    assert not behind.done()
    cancelled.cancel()
    await behind
    budget.give_back(6)
    budget.give_back(4)
    await budget.take(10)

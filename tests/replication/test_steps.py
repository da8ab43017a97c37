"""Long work on the event loop runs one step in an iteration, however many tasks do it."""

import asyncio

from cute_logger.replication.runtime.steps import in_steps, next_step


async def test_steps_cover_all_items_in_order():
    assert [step async for step in in_steps(range(5), 2)] == [[0, 1], [2, 3], [4]]
    assert [step async for step in in_steps([], 2)] == []


async def test_short_work_does_not_pause():
    ran = []
    asyncio.get_running_loop().call_soon(ran.append, "other")
    assert [step async for step in in_steps("ab", 3)] == [["a", "b"]]
    assert not ran


async def test_an_iteration_resumes_one_task_and_tasks_alternate():
    iteration = 0
    resumed = {}

    async def work(name):
        for _ in range(3):
            await next_step()
            resumed[iteration] = name

    tasks = asyncio.gather(*map(work, "abcd"))
    while not tasks.done():
        iteration += 1
        await asyncio.sleep(0)
    assert "".join(resumed.values()) == "abcd" * 3


async def test_a_cancelled_task_does_not_stop_the_others():
    first, second = (asyncio.create_task(next_step()) for _ in range(2))
    await asyncio.sleep(0)
    first.cancel()
    await asyncio.wait_for(second, 30)
    assert first.cancelled()

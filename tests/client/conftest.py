"""Fixtures for scripted nodes."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Iterator

import pytest

from support.scripted_node import ScriptedNode


@pytest.fixture
async def node() -> AsyncIterator[ScriptedNode]:
    scripted = ScriptedNode()
    await scripted.start()
    yield scripted
    await scripted.stop()


@pytest.fixture
async def second_node() -> AsyncIterator[ScriptedNode]:
    scripted = ScriptedNode()
    await scripted.start()
    yield scripted
    await scripted.stop()


@pytest.fixture
def remote() -> Iterator[ScriptedNode]:
    """A scripted node that runs on a separate thread."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    scripted = ScriptedNode()
    asyncio.run_coroutine_threadsafe(scripted.start(), loop).result(60)
    yield scripted
    asyncio.run_coroutine_threadsafe(_end(scripted), loop).result(60)
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()


async def _end(scripted: ScriptedNode) -> None:
    """Stop the node, and cancel its tasks that would wait forever."""
    for _ in range(5):
        await asyncio.sleep(0)  # connections that wait to be taken would never be closed
    await scripted.stop()
    left = asyncio.all_tasks() - {asyncio.current_task()}
    for task in left:
        task.cancel()
    await asyncio.gather(*left, return_exceptions=True)

"""Fixtures for scripted nodes and the client's threads."""

from __future__ import annotations

import asyncio
import threading
import time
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


@pytest.fixture
def slowly_ending_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Delay each helper thread after its work, as the scheduler of a busy machine may."""
    run = threading.Thread.run

    def run_and_linger(thread: threading.Thread) -> None:
        run(thread)
        if thread.name == "cute-client-helper":
            time.sleep(0.2)

    monkeypatch.setattr(threading.Thread, "run", run_and_linger)


async def _end(scripted: ScriptedNode) -> None:
    """Stop the node, and cancel its tasks that would wait forever."""
    for _ in range(5):
        await asyncio.sleep(0)  # connections that wait to be taken would never be closed
    await scripted.stop()
    left = asyncio.all_tasks() - {asyncio.current_task()}
    for task in left:
        task.cancel()
    await asyncio.gather(*left, return_exceptions=True)

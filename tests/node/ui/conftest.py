"""Fixtures for real nodes, and their web UI in a real browser.

The tests of a file share a browser, and so an event loop: each file has `pytestmark = ONE_LOOP`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from cute_logger.testing.cluster import ProcessCluster
from support.browser import chromium, missing
from support.processes import PATIENT
from support.waiting import DEADLINE_S

NETWORK = "Failed to load resource"
"""Chromium's message when a node is unreachable or refuses a request; the UI reports that too."""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ProcessCluster]:
    """Three running nodes, and a node n4 that can be started to join them."""
    processes = ProcessCluster(tmp_path, 4, PATIENT)
    processes.initial_members = ["n1", "n2", "n3"]
    processes.start(*processes.initial_members)
    yield processes
    processes.kill(*processes.processes)


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    """Three nodes shared by a file's non-destructive tests; each test uses its own streams."""
    processes = ProcessCluster(tmp_path_factory.mktemp("shared"), settings=PATIENT)
    processes.start()
    yield processes
    processes.kill(*processes.processes)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser() -> AsyncIterator[Any]:
    if reason := missing():
        pytest.skip(reason)
    async with chromium() as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def visit(browser: Any) -> AsyncIterator[Callable[..., Awaitable[Any]]]:
    """A function that opens a URL in a tab. Fails the test on any page
    error or policy violation."""
    wrong: list[str] = []

    async def visit(url: str, **options: Any) -> Any:
        context = await browser.new_context(**{"reduced_motion": "reduce"} | options)
        tab = await context.new_page()
        tab.set_default_timeout(DEADLINE_S * 1000)
        tab.on("pageerror", lambda error: wrong.append(str(error)))
        tab.on("dialog", lambda dialog: wrong.append(f"a dialog: {dialog.message}"))
        tab.on(
            "console",
            lambda message: (
                wrong.append(message.text)
                if message.type == "error" and NETWORK not in message.text
                else None
            ),
        )
        await tab.goto(url)
        return tab

    yield visit
    for context in browser.contexts:
        await context.close()
    assert not wrong

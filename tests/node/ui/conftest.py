"""Fixtures for real nodes, and their web UI in a real browser.

The tests of a file share a browser, and so an event loop: each file has `pytestmark = ONE_LOOP`.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from cute_logger.client import AsyncClient
from cute_logger.testing.cluster import ProcessCluster
from support.browser import chromium, missing, wait_for_addresses
from support.processes import PATIENT
from support.waiting import DEADLINE_S

NETWORK = "Failed to load resource"
"""Chromium's message when a node is unreachable or refuses a request; the UI reports that too."""
UNKNOWN_ORIGIN = re.compile(
    r"(?P<node>http://[^/]+)/v1/.*(?:No 'Access-Control-Allow-Origin'|Content Security Policy)"
)
"""Chromium's messages when a node does not know the page's origin, or the page the node's."""


def is_unexpected(message: Any, starting: Collection[str]) -> bool:
    if message.type != "error" or NETWORK in message.text:
        return False
    blocked = UNKNOWN_ORIGIN.search(message.text)
    return blocked is None or blocked["node"] not in starting


def started(processes: ProcessCluster) -> Iterator[ProcessCluster]:
    processes.start(*processes.initial_members)
    try:
        wait_for_addresses(processes)
        yield processes
    finally:
        processes.kill(*processes.processes)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ProcessCluster]:
    """Three running nodes, and a node n4 that can be started to join them."""
    processes = ProcessCluster(tmp_path, 4, PATIENT)
    processes.initial_members = ["n1", "n2", "n3"]
    yield from started(processes)


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    """Three nodes shared by a file's non-destructive tests; each test uses its own streams."""
    yield from started(ProcessCluster(tmp_path_factory.mktemp("shared"), settings=PATIENT))


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def url(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[str]:
    """The URL of a single node that a file's tests share."""
    async with ProcessCluster.running(tmp_path_factory.mktemp("node"), count=1) as nodes:
        yield nodes.url("n1")


@pytest_asyncio.fixture(loop_scope="module")
async def log(url: str) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(url) as client:
        yield client


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser() -> AsyncIterator[Any]:
    if reason := missing():
        pytest.skip(reason)
    async with chromium() as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def visit(browser: Any) -> AsyncIterator[Callable[..., Awaitable[Any]]]:
    """A function that opens a URL in a tab. Fails the test on any page error or policy violation.

    `starting` has the URLs of nodes that may start after the page's load. Nodes learn each other's
    origins when they connect, so the browser may block requests to these, and to no others.
    """
    wrong: list[str] = []

    async def visit(url: str, starting: Collection[str] = (), **options: Any) -> Any:
        context = await browser.new_context(**{"reduced_motion": "reduce"} | options)
        tab = await context.new_page()
        tab.set_default_timeout(DEADLINE_S * 1000)
        tab.on("pageerror", lambda error: wrong.append(str(error)))
        tab.on("dialog", lambda dialog: wrong.append(f"a dialog: {dialog.message}"))
        tab.on(
            "console",
            lambda message: (
                wrong.append(message.text) if is_unexpected(message, starting) else None
            ),
        )
        await tab.goto(url)
        return tab

    yield visit
    for context in browser.contexts:
        await context.close()
    assert not wrong

"""The Chromium that is installed on this machine."""

from __future__ import annotations

import json
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from urllib.request import urlopen

import pytest

from cute_logger.testing.cluster import ProcessCluster

from .programs import why_missing
from .urls import closing_refusals
from .waiting import DEADLINE_S, until_blocking

PROGRAM = shutil.which("chromium-headless-shell") or shutil.which("chromium")
"""The headless shell is the same engine without the browser's UI, at a third of the CPU time."""
ONE_LOOP = pytest.mark.asyncio(loop_scope="module")
"""The marker for a file whose tests share a browser, and therefore one event loop."""
TEXTS = "[...document.querySelectorAll(selector)].map((each) => each.textContent.trim())"


def missing() -> str | None:
    """Return the reason why browser tests cannot run here, or None."""
    try:
        import playwright  # noqa: F401
    except ImportError:
        return "playwright is not installed"
    return why_missing(PROGRAM or "chromium")


@asynccontextmanager
async def chromium(*options: str) -> AsyncIterator[Any]:
    """Yield a running Playwright browser, started with these command-line options."""
    from playwright.async_api import async_playwright

    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(
            executable_path=PROGRAM,
            # Root has no sandbox. Emulating a GPU takes more CPU time than drawing without one.
            args=["--no-sandbox", "--disable-gpu", *options],
        )
        yield browser
        await browser.close()


def healthy_verdict(tab: Any, title: str, count: int = 3) -> Any:
    """Locate the verdict `title`, or one on `count` nodes that only finds this machine slow."""
    others = "[data-finding]:not([data-finding^=slow_])"
    slow = f".verdict:has([data-finding]):not(:has({others}))"
    followers = f".picture .following > li:nth-child({count - 1}):last-child"
    return tab.get_by_text(title).or_(tab.locator(f"{slow} + {followers}"))


async def shows(tab: Any, selector: str, texts: list[str]) -> None:
    """Wait until the elements have exactly these texts."""
    same = f"([selector, texts]) => JSON.stringify({TEXTS}) === JSON.stringify(texts)"
    try:
        await tab.wait_for_function(same, arg=[selector, texts])
    except Exception as error:
        found = await tab.evaluate(f"(selector) => {TEXTS}", selector)
        raise AssertionError(f"{selector}: expected {texts}, got {found}") from error


def wait_for_addresses(cluster: ProcessCluster) -> None:
    """Wait until the started nodes know each other's URLs, so that a page may call all of them."""

    def knows_all(name: str) -> bool:
        try:
            with (
                closing_refusals(),
                urlopen(f"{cluster.url(name)}/v1/cluster", timeout=DEADLINE_S) as response,
            ):
                nodes = json.load(response)["nodes"]
        except OSError:
            return False
        return {node["id"] for node in nodes if node["http"]} == set(cluster.processes)

    until_blocking(lambda: all(map(knows_all, cluster.processes)))
